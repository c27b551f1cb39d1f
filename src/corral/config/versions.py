"""An earlier version of the configuration, as the quorum record stores it and as corrald reports it."""

import msgspec


class Revision(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """One version of the configuration."""

    version: int  # its number
    wall_seconds: int  # the time of the change, in seconds since 1970
    author: str  # the user that has made the change
    summary: str  # a description of the change
    text: str  # that version as TOML, without secrets


class PastVersion(msgspec.Struct, frozen=True):
    """One entry of the history. `at` is in seconds since 1970, or 0. `text` has no secrets."""

    version: int
    at: int
    author: str
    summary: str
    text: str
