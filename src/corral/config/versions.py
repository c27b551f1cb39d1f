"""An earlier version of the configuration, as the quorum record stores it and as corrald reports it."""

import msgspec


class Revision(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """One version of the configuration. `text` has no secrets."""

    version: int
    wall_seconds: int
    author: str
    summary: str
    text: str


class PastVersion(msgspec.Struct, frozen=True):
    """One entry of the history. `at` is in seconds since 1970, or 0. `text` has no secrets."""

    version: int
    at: int
    author: str
    summary: str
    text: str
