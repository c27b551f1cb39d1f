"""Loads the certificate of this node for its connections.

A handshake of TLS shows whether certificate and key are in order, so `identity` makes one in memory. Only if that
fails, this module loads `pki` with its large library, which finds out what is wrong. So each mount, lock service and
program starts faster and needs less memory.
"""

import ssl
from pathlib import Path

from corral.base.errors import ConfigurationError
from corral.base.ids import NodeId
from corral.real.pki.identity import NodeCertificate, read_contexts
from corral.real.pki.trust import CertificateFiles


def load_certificate(directory: str | Path, node: NodeId) -> NodeCertificate:
    """Reads and checks the files of a node (`trust.py`). Raises ConfigurationError with file, reason and next step."""
    files = CertificateFiles(Path(directory).absolute(), node)
    try:
        return NodeCertificate(files, files.stamp(), read_contexts(files))
    except ConfigurationError:
        from corral.real.pki import files as pki

        return pki.load(directory, node)


def ends_of(certificate: NodeCertificate) -> tuple[int, int]:
    """Returns the end of a loaded certificate and the end of its authority's certificate, in seconds since 1970."""
    own, issuer = certificate.contexts.own, certificate.contexts.issuer
    return int(ssl.cert_time_to_seconds(own["notAfter"])), int(ssl.cert_time_to_seconds(issuer["notAfter"]))
