"""The identity of a node in its certificate, and the certificate that a node uses for connections.

A node's certificate carries one subjectAltName, the URI `corral://CLUSTER/node/N` (CLUSTER percent-encoded). It
contains no address, so a node may move. This module is separate from `pki`, because `pki` needs a large library, and a
process that uses only local sockets does not.
"""

import ssl
from pathlib import Path
from typing import Any, Final, NamedTuple, final
from urllib.parse import quote, unquote

from corral.base.errors import ConfigurationError
from corral.base.ids import NODE_MAX, NodeId
from corral.base.limits import FILE_MAX
from corral.real.pki.trust import CertificateFiles, Stamp, Trust

SCHEME: Final = "corral"
FLIGHTS: Final = 4  # of a handshake, with room to spare
REVOKED: Final = "its certificate is revoked"


def node_uri(cluster: str, node: NodeId) -> str:
    return f"{SCHEME}://{quote(cluster, safe='')}/node/{node}"


def parse_node_uri(uri: str) -> tuple[str, NodeId] | None:
    """The cluster and the node that a URI names; None for any other URI."""
    prefix = f"{SCHEME}://"
    if not uri.startswith(prefix):
        return None
    parts = uri[len(prefix) :].split("/")
    if len(parts) != 3 or parts[1] != "node" or not (parts[2].isascii() and parts[2].isdigit()) or len(parts[2]) > 4:
        return None
    node = int(parts[2])
    if not 1 <= node <= NODE_MAX:
        return None
    return unquote(parts[0]), node


def names_of(certificate: dict[str, Any]) -> tuple[str, NodeId] | None:
    """Cluster and node of a peer's verified certificate (as `ssl.getpeercert()` returns it);
    None if it names no node."""
    found = [
        names
        for kind, value in certificate.get("subjectAltName", ())
        if kind == "URI" and (names := parse_node_uri(value)) is not None
    ]
    return found[0] if len(found) == 1 else None  # a certificate with two identities is refused


class Contexts(NamedTuple):
    """The result of one reading of a node's files. `own` and `authorities` have the form of `ssl.getpeercert()`."""

    cluster: str
    server: ssl.SSLContext
    client: ssl.SSLContext
    trust: Trust
    own: dict[str, Any]
    authorities: list[dict[str, Any]]

    @property
    def issuer(self) -> dict[str, Any]:
        """Returns the authority that has signed the node's certificate."""
        issuers = [each for each in self.authorities if each["subject"] == self.own["issuer"]]
        return max(issuers, key=lambda each: ssl.cert_time_to_seconds(each["notAfter"]))

    @property
    def issuer_der(self) -> bytes:
        return self.client.get_ca_certs(binary_form=True)[self.authorities.index(self.issuer)]

    def refusal(self, node: NodeId, certificate: dict[str, Any]) -> str:
        """Returns why a certificate that TLS has verified, perhaps long ago, is not trusted now; "" if it is trusted.
        The name identifies its authority, because corral never gives two authorities of a cluster the same name."""
        if all(each["subject"] != certificate["issuer"] for each in self.authorities):
            return "the authority of its certificate is no longer trusted"
        return REVOKED if self.trust.revokes(node, ssl.cert_time_to_seconds(certificate["notBefore"])) else ""


@final
class NodeCertificate:
    """The certificate of this node and the checks for the certificates of its peers. Made by `load_certificate`; all
    connections share them. `stamp` is that of the files before they were read."""

    __slots__ = ("_stamp", "cluster", "contexts", "files", "node", "problem")

    def __init__(self, files: CertificateFiles, stamp: Stamp, contexts: Contexts) -> None:
        self.cluster: Final = contexts.cluster
        self.node: Final = files.node
        self.files: Final = files
        self.contexts = contexts
        self.problem = ""  # This is the reason why the present files are not in use.
        self._stamp = stamp

    @property
    def server_context(self) -> ssl.SSLContext:
        return self.contexts.server

    @property
    def client_context(self) -> ssl.SSLContext:
        return self.contexts.client

    def refresh(self) -> None:
        """Reads the files again if they have changed. While they cannot be used, the earlier ones stay in use, and
        each call tries again, because the cause may be a lack of descriptors or a wrong clock."""
        stamp = self.files.stamp()
        if stamp == self._stamp:
            self.problem = ""
            return
        try:
            contexts = read_contexts(self.files)
            if contexts.cluster != self.cluster:
                raise ConfigurationError(f"they belong to the cluster {contexts.cluster!r}")
        except ConfigurationError as error:
            self.problem = f"the certificate files of node {self.node} in {self.files.directory} are not used: {error}"
        else:
            self.contexts, self._stamp, self.problem = contexts, stamp, ""


def read_contexts(files: CertificateFiles) -> Contexts:
    """Reads the files of a node, also during the replacement of its pair. Raises ConfigurationError with a short
    reason; `pki` finds a better one."""
    trust = files.read_trust()
    try:
        return contexts_of(files, trust, files.certificate, files.key)
    except ConfigurationError:
        pass
    try:
        return contexts_of(files, trust, files.next_certificate, files.key)
    except ConfigurationError:  # The replacement may have ended meanwhile.
        return contexts_of(files, trust, files.certificate, files.key)


def contexts_of(files: CertificateFiles, trust: Trust, certificate: Path, key: Path) -> Contexts:
    """Returns the contexts for a pair, after a handshake in memory has shown that a node with this trust accepts it.
    Raises ConfigurationError."""
    try:
        read = (certificate, key) if trust.authorities else (files.authority, certificate, key)
        if any(file.stat().st_size > FILE_MAX for file in read):
            raise ConfigurationError(f"a file has more than {FILE_MAX} bytes")
        if key.stat().st_mode & 0o077:
            raise ConfigurationError(f"{key} is open to others")
        authorities = b"".join(trust.authorities) or files.authority
        server = context(ssl.PROTOCOL_TLS_SERVER, authorities, certificate, key)
        client = context(ssl.PROTOCOL_TLS_CLIENT, authorities, certificate, key)
        own = _greet(client, server)
    except ssl.SSLCertVerificationError as error:
        raise ConfigurationError(f"the certificate is not trusted ({error.verify_message})") from None
    except OSError as error:  # includes every error of TLS
        raise ConfigurationError(str(error)) from None
    trusted: list[Any] = client.get_ca_certs()
    clusters = {part_of(authority["subject"], "organizationName") for authority in trusted}
    names = names_of(own)
    if names is None or clusters != {names[0]} or names[1] != files.node:
        raise ConfigurationError(f"the certificate does not name node {files.node} of the cluster of its authorities")
    contexts = Contexts(names[0], server, client, trust, own, trusted)
    if refusal := contexts.refusal(files.node, own):
        raise ConfigurationError(refusal)
    return contexts


def part_of(name: Any, kind: str) -> str:
    """Returns a part of a subject or an issuer of `ssl.getpeercert()`; "" unless it has exactly one of this kind."""
    values = [value for part in name for each, value in part if each == kind]
    return str(values[0]) if len(values) == 1 else ""


def context(side: int, authorities: Path | bytes, certificate: Path, key: Path) -> ssl.SSLContext:
    """Returns a context for TLS 1.3 in which both sides must show a certificate of one of the authorities, which are a
    file or DER. Raises OSError if a file is missing or cannot be used."""
    made = ssl.SSLContext(side)
    made.minimum_version = ssl.TLSVersion.TLSv1_3
    made.check_hostname = False  # TLS checks host names; corral checks cluster and node after the handshake
    made.verify_mode = ssl.CERT_REQUIRED
    if side == ssl.PROTOCOL_TLS_SERVER:
        made.num_tickets = 0  # no resumption, because every connection must show its certificate
    if isinstance(authorities, bytes):
        made.load_verify_locations(cadata=authorities)
    else:
        made.load_verify_locations(authorities)
    made.load_cert_chain(certificate, key, password="")  # Without a password, OpenSSL would ask at the terminal.
    return made


def _greet(client: ssl.SSLContext, server: ssl.SSLContext) -> dict[str, Any]:
    """The certificate that the client receives, after both sides have checked each other's certificates."""
    there, back = ssl.MemoryBIO(), ssl.MemoryBIO()
    sides = client.wrap_bio(back, there, server_side=False), server.wrap_bio(there, back, server_side=True)
    waiting = set(sides)
    for _ in range(FLIGHTS):
        for side in sides:
            try:
                side.do_handshake()
                waiting.discard(side)
            except ssl.SSLWantReadError:
                continue
        if not waiting:
            return sides[0].getpeercert() or {}
    return {}
