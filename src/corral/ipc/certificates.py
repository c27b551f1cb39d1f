"""The questions about the certificate of a node (docs/internals/format/certificates.md). Times are seconds since
1970."""

from typing import Final

import msgspec

from corral.ipc.answers import Question


class AuthorityState(msgspec.Struct, frozen=True):
    name: str
    ends: int
    certificate: bytes  # as DER


class CertificateState(msgspec.Struct, frozen=True, kw_only=True):
    """The certificate and the trust with which a node makes its next connections."""

    serial: str
    begins: int
    ends: int
    authority: str  # the name of the authority that has signed it
    trusted: list[AuthorityState]
    revoked_before: list[tuple[int, int]]  # pairs of a node and a time
    version: int  # of the configuration from which the trust was copied
    directory: str
    problem: str = ""  # why the files or the configuration are not followed
    now: int = 0  # on the clock of that node


CERTIFICATE: Final = Question[CertificateState]("cert.state", CertificateState)
REQUEST: Final = Question[bytes]("cert.request", bytes)
INSTALL: Final = Question[CertificateState]("cert.install", CertificateState)
