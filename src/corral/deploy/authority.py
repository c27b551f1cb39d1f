"""Makes the certificate authority of a cluster, and the certificates of its nodes.

One directory holds `ca.crt`, `ca.key`, `node-N.crt`, `node-N.key`. A node needs ca.crt and its own pair; ca.key stays
where certificates are made. real/identity.py describes the content of a node's certificate. Keys are EC P-256 in files
of mode 0600.
"""

import datetime
import os
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.asymmetric.types import CertificatePublicKeyTypes
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from corral.base.errors import ConfigurationError
from corral.base.ids import NAME_MAX, NODE_MAX, NodeId
from corral.base.text import quoted
from corral.real.identity import node_uri
from corral.real.pki import cluster_of, read_certificate, read_key

CA_YEARS: Final = 20
NODE_YEARS: Final = 10
BACKDATE: Final = datetime.timedelta(days=2)  # a node whose clock is slightly behind must accept a new certificate


def create_authority(directory: str | Path, cluster: str) -> None:
    """Writes ca.crt and ca.key. Raises ConfigurationError when one of them already exists."""
    check_cluster_name(cluster)
    home = Path(directory)
    home.mkdir(mode=0o700, parents=True, exist_ok=True)
    for name in ("ca.key", "ca.crt"):
        if (home / name).exists():
            raise ConfigurationError(
                f"{home / name} exists already: this directory has a certificate authority; use it, or move "
                "ca.crt and ca.key elsewhere (every node then needs a new certificate)"
            )
    key = ec.generate_private_key(ec.SECP256R1())
    subject = _subject(cluster, "corral cluster CA")
    builder = (
        _builder(subject, subject, key.public_key(), CA_YEARS)
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(_key_usage(authority=True), critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
    )
    certificate = builder.sign(key, hashes.SHA256())
    _write(home / "ca.key", _key_bytes(key), 0o600)
    _write(home / "ca.crt", certificate.public_bytes(serialization.Encoding.PEM), 0o644)


def create_node(directory: str | Path, node: NodeId, *, replace: bool = False) -> None:
    """Writes node-N.crt and node-N.key, signed by the directory's CA for the CA's cluster."""
    home = Path(directory)
    if not 1 <= node <= NODE_MAX:
        raise ConfigurationError(f"node id {node} is not between 1 and {NODE_MAX}")
    authority, ca_key = _read_authority(home)
    if not replace:
        for path in (home / f"node-{node}.key", home / f"node-{node}.crt"):
            if path.exists():
                raise ConfigurationError(f"{path} exists already: use it, or move it elsewhere to make a new one")
    cluster = cluster_of(authority, home / "ca.crt")
    key = ec.generate_private_key(ec.SECP256R1())
    usages = [ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH]
    builder = (
        _builder(_subject(cluster, f"node {node}"), authority.subject, key.public_key(), NODE_YEARS)
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(_key_usage(authority=False), critical=True)
        .add_extension(x509.ExtendedKeyUsage(usages), critical=False)
        .add_extension(
            x509.SubjectAlternativeName([x509.UniformResourceIdentifier(node_uri(cluster, node))]), critical=False
        )
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
        .add_extension(
            x509.AuthorityKeyIdentifier.from_issuer_public_key(ca_key.public_key()),
            critical=False,
        )
    )
    certificate = builder.sign(ca_key, hashes.SHA256())
    _write(home / f"node-{node}.key", _key_bytes(key), 0o600)
    _write(home / f"node-{node}.crt", certificate.public_bytes(serialization.Encoding.PEM), 0o644)


def renew(home: Path, nodes: Iterable[NodeId]) -> None:
    """Signs the certificates of the authority and of these nodes again, with the same keys and new dates. Raises
    ConfigurationError before it writes, if one is missing or is of another authority."""
    authority, ca_key = _read_authority(home)
    paths = {home / "ca.crt": CA_YEARS} | {home / f"node-{node}.crt": NODE_YEARS for node in nodes}
    renewed = {}
    for path, years in paths.items():
        old = read_certificate(path, "a certificate of the cluster")
        try:
            old.verify_directly_issued_by(authority)
        except (ValueError, TypeError, InvalidSignature):
            raise ConfigurationError(f"{path} was not signed by this CA: restore it from its node") from None
        builder = _builder(old.subject, old.issuer, old.public_key(), years)
        for extension in old.extensions:
            builder = builder.add_extension(extension.value, extension.critical)
        renewed[path] = builder.sign(ca_key, hashes.SHA256())
    for path, certificate in renewed.items():
        _write(path, certificate.public_bytes(serialization.Encoding.PEM), 0o644)


def _read_authority(home: Path) -> tuple[x509.Certificate, ec.EllipticCurvePrivateKey]:
    authority = read_certificate(home / "ca.crt", "the certificate of the cluster's CA")
    ca_key = read_key(home / "ca.key", "the key of the cluster's CA")
    if ca_key.public_key() != authority.public_key():
        raise ConfigurationError(
            f"{home / 'ca.key'} is not the key of {home / 'ca.crt'}: restore the pair from a backup"
        )
    return authority, ca_key


def check_cluster_name(cluster: str) -> None:
    if not cluster or not cluster.isprintable() or len(cluster.encode()) > NAME_MAX:
        raise ConfigurationError(f"cluster name {quoted(cluster)} must be 1 to {NAME_MAX} bytes of printable text")


def _subject(cluster: str, common_name: str) -> x509.Name:
    return x509.Name(
        [
            x509.NameAttribute(NameOID.ORGANIZATION_NAME, cluster),
            x509.NameAttribute(NameOID.COMMON_NAME, common_name),
        ]
    )


def _builder(
    subject: x509.Name, issuer: x509.Name, key: CertificatePublicKeyTypes, years: int
) -> x509.CertificateBuilder:
    now = datetime.datetime.now(datetime.UTC)
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key)
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - BACKDATE)
        .not_valid_after(now + datetime.timedelta(days=365 * years))
    )


def _key_usage(*, authority: bool) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=not authority,
        key_cert_sign=authority,
        crl_sign=authority,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        encipher_only=False,
        decipher_only=False,
    )


def _key_bytes(key: ec.EllipticCurvePrivateKey) -> bytes:
    return key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )


def _write(path: Path, content: bytes, mode: int) -> None:
    """Writes a file that other users can never read, not even for a moment, and that is never incomplete."""
    temporary = path.with_name(path.name + ".new")
    temporary.unlink(missing_ok=True)
    fd = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, mode)
    try:
        os.fchmod(fd, mode)
        os.write(fd, content)
        os.fsync(fd)
    finally:
        os.close(fd)
    temporary.rename(path)
