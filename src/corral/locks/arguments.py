"""Checks the arguments of lock requests. Each raises TypeError or ValueError with the name of the argument, before the
request has any effect."""

from typing import Any, Final

from corral.api.dlm import EX
from corral.base.arguments import check_seconds
from corral.base.ids import NAME_MAX
from corral.base.time import Seconds, from_seconds

MODES: Final = "corral.NL, CR, CW, PR, PW or EX"
KINDS: Final = {"op": str, "resource": bytes, "mode": int, "flags": int, "lock": int, "owner": int, "timeout_ns": int}
TIMEOUT_MAX: Final = 1e9  # seconds; a longer timeout is useless and would not fit into a message


def check_types(request: Any) -> None:
    """Raises TypeError for a value that the lock manager could not decode, because it would treat that as a malformed
    message. (The parameter is not declared as a Request, because compiled code would trust the declaration, and accept
    True as a number.)"""
    if not (
        type(request.resource) is bytes
        and type(request.mode) is int
        and type(request.flags) is int
        and type(request.lock) is int
        and type(request.owner) is int
        and type(request.timeout_ns) is int
        and type(request.op) is str
        and (request.value is None or type(request.value) is bytes)
        and request.range is None
    ):
        for name, kind in KINDS.items():
            _check_type(request, name, getattr(request, name), kind)
        if request.value is not None:
            _check_type(request, "value", request.value, bytes)
        if request.range is not None:
            if not isinstance(request.range, (tuple, list)) or len(request.range) != 2:
                raise TypeError(f"{request.op}: range is (first, last), not {request.range!r}")
            for end in request.range:
                _check_type(request, "an end of range", end, int)


def _check_type(request: Any, name: str, found: object, kind: type) -> None:
    if not isinstance(found, kind) or isinstance(found, bool):
        raise TypeError(f"{request.op}: {name} is {kind.__name__}, not {type(found).__name__}: {found!r}")


def check_mode(mode: int) -> None:
    if type(mode) is not int and (isinstance(mode, bool) or not isinstance(mode, int)):
        raise TypeError(f"a lock mode is {MODES}, not {mode!r}")
    if not 0 <= mode <= EX:
        raise ValueError(f"a lock mode is {MODES}, not {mode}")


def check_key(resource: bytes | str, mode: int) -> None:
    if not isinstance(resource, (bytes, str)):
        raise TypeError(f"a lock name is str or bytes, not {type(resource).__name__}")
    check_mode(mode)
    length = len(resource.encode() if isinstance(resource, str) else resource)
    if not 0 < length <= NAME_MAX:
        raise ValueError(f"a lock name is 1 to {NAME_MAX} bytes, not {length}")


def to_timeout_ns(timeout: Seconds | None) -> int:
    """0 stands for no timeout."""
    if timeout is None:
        return 0
    check_seconds(timeout)
    return max(from_seconds(min(timeout, TIMEOUT_MAX)), 1)  # the rest of a deadline may be shorter than a nanosecond
