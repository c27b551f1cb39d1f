"""The identity of a node in its certificate, and the certificate that a node uses for connections.

A node's certificate carries one subjectAltName, the URI `corral://CLUSTER/node/N` (CLUSTER percent-encoded). It
contains no address, so a node may move. This module is separate from `pki`, because `pki` needs a large library, and a
process that uses only local sockets does not.
"""

import ssl
from pathlib import Path
from typing import Any, Final, final
from urllib.parse import quote, unquote

from corral.base.ids import NODE_MAX, NodeId

SCHEME: Final = "corral"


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


@final
class NodeCertificate:
    """The certificate of this node and the checks for the certificates of its peers. Made by `load_certificate`; all
    connections share them."""

    __slots__ = ("client_context", "cluster", "node", "server_context")

    def __init__(
        self, cluster: str, node: NodeId, server_context: ssl.SSLContext, client_context: ssl.SSLContext
    ) -> None:
        self.cluster: Final = cluster
        self.node: Final = node
        self.server_context: Final = server_context
        self.client_context: Final = client_context


def context(side: int, ca: Path, certificate: Path, key: Path) -> ssl.SSLContext:
    """Returns a context for TLS 1.3 in which both sides must show a certificate of the CA. Raises OSError if a file is
    missing or cannot be used."""
    made = ssl.SSLContext(side)
    made.minimum_version = ssl.TLSVersion.TLSv1_3
    made.check_hostname = False  # TLS checks host names; corral checks cluster and node after the handshake
    made.verify_mode = ssl.CERT_REQUIRED
    if side == ssl.PROTOCOL_TLS_SERVER:
        made.num_tickets = 0  # no resumption, because every connection must show its certificate
    made.load_verify_locations(ca)
    made.load_cert_chain(certificate, key)
    return made
