"""Interprets the arguments of `open`: the modes of Python's own `open`, and the flags of `os.open`."""

import codecs
import os
from operator import index
from typing import Final, NamedTuple

_FLAGS: Final = {
    "r": os.O_RDONLY,
    "w": os.O_WRONLY | os.O_CREAT | os.O_TRUNC,
    "a": os.O_WRONLY | os.O_CREAT | os.O_APPEND,
    "x": os.O_WRONLY | os.O_CREAT | os.O_EXCL,
}
_MODES: Final = {os.O_RDONLY: "r", os.O_WRONLY: "w", os.O_RDWR: "r+"}
PERMISSIONS: Final = 0o644  # the default for a new file


class Form(NamedTuple):
    mode: str
    flags: int
    permissions: int
    binary: bool
    encoding: str = "utf-8"
    errors: str = "strict"
    newline: str | None = None


def form(
    flags: int | str,
    mode: int | str,
    encoding: str | None = None,
    errors: str | None = None,
    newline: str | None = None,
) -> Form:
    """Checks and combines the arguments of `open`. `flags` is a mode such as "w", or flags of `os.open`. `mode` has the
    permissions of a new file, or a mode when it is given by that name. Raises TypeError, ValueError, and LookupError
    for an unknown encoding."""
    if isinstance(mode, str):
        if flags != os.O_RDONLY:
            raise TypeError("open() takes one mode")
        flags, mode = mode, PERMISSIONS
    mode = index(mode)
    if isinstance(flags, str):
        # Probably a number for buffering, which is the second argument of Python's own `open`.
        if not 0 <= mode <= 0o7777 or not mode & 0o600:
            raise ValueError(f"after the mode come the permissions of a new file, such as 0o600, not {mode}")
        text, flags = flags, flags_of(flags)
    else:
        flags = index(flags)
        text = _MODES.get(flags & os.O_ACCMODE, "r")
    binary = "b" in text
    if binary and (encoding, errors, newline) != (None, None, None):
        raise ValueError("a binary file has no encoding, errors or newline")
    if newline not in (None, "", "\n", "\r", "\r\n"):
        raise ValueError(f"newline is None, '', '\\n', '\\r' or '\\r\\n', not {newline!r}")
    encoding, errors = encoding or "utf-8", errors or "strict"
    "".encode(encoding)
    codecs.lookup_error(errors)
    return Form(text, flags, mode, binary, encoding, errors, newline)


def flags_of(mode: str) -> int:
    """The flags of `os.open` for a mode of Python's own `open`."""
    kinds = [letter for letter in mode if letter in _FLAGS]
    if len(kinds) != 1 or not set(mode) <= {*_FLAGS, *"+bt"} or len(set(mode)) < len(mode) or {*"bt"} <= set(mode):
        raise ValueError(f"mode is one of r, w, a and x, with + for both ways and b for bytes, not {mode!r}")
    flags = _FLAGS[kinds[0]]
    return flags & ~os.O_ACCMODE | os.O_RDWR if "+" in mode else flags
