"""Tokens with which a new node joins: the questions to corrald, its record of a token, and the beginning of the new
node's connection (docs/internals/format/certificates.md)."""

from typing import Annotated, Final

import msgspec

from corral.base.limits import NODE_NAME_MAX
from corral.ipc.answers import Question

NUMBER_BYTES: Final = 8
LIFE_MAX_S: Final = 7 * 24 * 3600

# The new node sends CALL and the number of its token in hexadecimal. corrald answers with one of the other three.
CALL: Final = b"corral join 1 "
KNOWN: Final = b"+"
UNKNOWN: Final = b"-"
BUSY: Final = b"?"


class Invitation(msgspec.Struct, frozen=True, kw_only=True):
    """The arguments of `join.invite`. `number` names the token and is no secret. `digest` is the SHA-256 of its secret.
    `details` describes the new node."""

    number: Annotated[bytes, msgspec.Meta(min_length=NUMBER_BYTES, max_length=NUMBER_BYTES)]
    digest: Annotated[bytes, msgspec.Meta(min_length=32, max_length=32)]
    name: Annotated[str, msgspec.Meta(min_length=1, max_length=NODE_NAME_MAX)]
    seconds: Annotated[int, msgspec.Meta(ge=1, le=LIFE_MAX_S)]
    details: bytes


class Invited(msgspec.Struct, frozen=True):
    """The address at which the new node calls, and the authority (DER) of the certificate that it finds there."""

    address: str
    authority: bytes
    expires: int  # seconds since 1970


class StoredInvitation(msgspec.Struct, frozen=True):
    """The content of the file of a token. The first use sets `key`, the public key of the new node. The other fields
    are set before the configuration changes, so that this host can repeat an interrupted join."""

    invitation: Invitation
    expires: int
    key: bytes = b""
    node: int = 0
    authority: bytes = b""  # as DER
    certificate: bytes = b""  # as PEM


INVITE: Final = Question[Invited]("join.invite", Invited)
WITHDRAW: Final = Question[int]("join.withdraw", int)
