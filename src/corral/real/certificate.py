"""Loads the certificate of this node for its connections.

A handshake of TLS shows whether certificate and key are in order, so this module makes one in memory. Only if that
fails, it loads `pki` with its large library, which finds out what is wrong. So each mount, lock service and program
starts faster and needs less memory.
"""

import ssl
from pathlib import Path
from typing import Any, Final

from corral.base.errors import ConfigurationError
from corral.base.ids import NodeId
from corral.base.limits import FILE_MAX
from corral.real.identity import NodeCertificate, context, names_of

FLIGHTS: Final = 4  # of a handshake, with room to spare


def load_certificate(directory: str | Path, node: NodeId) -> NodeCertificate:
    """Reads and checks ca.crt, node-N.crt and node-N.key. Raises ConfigurationError with file, reason and next step."""
    home = Path(directory)
    try:
        found = _load(home, node)
    except OSError:  # includes every error of TLS
        found = None
    if found is None:
        from corral.real import pki

        return pki.load(home, node)
    return found


def _load(home: Path, node: NodeId) -> NodeCertificate | None:
    """Loads the certificate of a node. Returns None if it belongs to another node, if a file is too long, or if others
    can read its key."""
    ca, certificate, key = home / "ca.crt", home / f"node-{node}.crt", home / f"node-{node}.key"
    if any(file.stat().st_size > FILE_MAX for file in (ca, certificate, key)):
        return None
    server = context(ssl.PROTOCOL_TLS_SERVER, ca, certificate, key)
    client = context(ssl.PROTOCOL_TLS_CLIENT, ca, certificate, key)
    subjects: list[Any] = [authority["subject"] for authority in client.get_ca_certs()]
    clusters = [value for subject in subjects for part in subject for name, value in part if name == "organizationName"]
    if len(clusters) != 1 or key.stat().st_mode & 0o077 or names_of(_greet(client, server)) != (clusters[0], node):
        return None
    return NodeCertificate(clusters[0], node, server, client)


def ends_of(certificate: NodeCertificate) -> tuple[int, int]:
    """Returns the end of a loaded certificate and the end of its authority's certificate, in seconds since 1970."""
    client = certificate.client_context
    authorities: list[Any] = client.get_ca_certs()
    try:
        own = _greet(client, certificate.server_context)["notAfter"]
    except (OSError, KeyError) as error:
        raise ConfigurationError(f"the certificate of this node cannot be used: {error}; make a new one") from None
    return int(ssl.cert_time_to_seconds(own)), max(int(ssl.cert_time_to_seconds(ca["notAfter"])) for ca in authorities)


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
