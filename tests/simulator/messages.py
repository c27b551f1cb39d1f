"""Writes messages for a trace: kind and fields, such as `Request lock=3.2 operation=1 name=orders mode=PR`.

Fields that are empty or zero are omitted. Long values are cut. Tests write the messages between their engines in the
same way.
"""

from collections.abc import Callable, Iterable, Iterator
from errno import errorcode
from typing import Any, Final

import msgspec

import corral.api.dlm as locks
from corral.api.group import GroupMember
from corral.base.errors import PeerError
from corral.base.ids import NodeIncarnation
from corral.base.view import Round, Slotted, View
from corral.cman import recovery_wire
from corral.cman import wire as cman_wire
from corral.comm import seal
from corral.dlm import wire as dlm_wire
from corral.fence import wire as fence_wire
from corral.group import wire as group_wire
from corral.ipc import control as ipc_wire
from corral.ipc import events as event_wire
from corral.ipc import groups as group_ipc
from corral.node.answers import relaywire
from corral.wire import frame

MESSAGES_MAX: Final = 8  # of one entry of a trace
ITEMS_MAX: Final = 6  # of a sequence in a message
BYTES_MAX: Final = 12
NESTED_MAX: Final = 60  # characters of a structure in a message

# --- one message -----------------------------------------------------------------------------------------------------


def written(message: Any) -> str:
    """Kind and fields."""
    return f"{type(message).__name__} {fields(message)}".rstrip()


def fields(struct: Any) -> str:
    writers = _LOCKING if type(struct).__module__ in _ABOUT_LOCKS else {}
    shown = []
    for name in struct.__struct_fields__:
        value = getattr(struct, name)
        if name in writers and isinstance(value, int):
            text = writers[name](value)
        elif not value or (isinstance(value, bytes) and not value.strip(b"\0")):
            text = ""
        else:
            text = brief(value)
        if text:
            shown.append(f"{name}={text}")
    return " ".join(shown)


def brief(value: Any) -> str:
    """A value in a few characters."""
    if isinstance(value, NodeIncarnation):
        return f"{value.node}.{value.incarnation}"
    if isinstance(value, GroupMember):
        return f"{value.node}/{value.number}"
    if isinstance(value, Slotted):
        return f"{value.member}@{value.slot}"
    if isinstance(value, Round):
        failed = f" failed {brief(value.failed)}" if value.failed else ""
        return f"{value.id} of {value.group} {brief(value.members)}{failed}"
    if isinstance(value, View):
        return f"{value.id}{nodes_of(value)}"
    if isinstance(value, bytes):
        head, more = value[:BYTES_MAX], "..." if len(value) > BYTES_MAX else ""
        return (head.decode() if head.isascii() and head.decode().isprintable() else head.hex()) + more
    if isinstance(value, msgspec.Struct):
        inner = fields(value)
        return f"({inner})" if len(inner) <= NESTED_MAX else f"({inner[:NESTED_MAX]}...)"
    if isinstance(value, tuple | list | frozenset) and type(value).__str__ is object.__str__:
        items = sorted(value) if isinstance(value, frozenset) else value
        more = ",..." if len(items) > ITEMS_MAX else ""
        return "{" + ",".join(brief(item) for item in items[:ITEMS_MAX]) + more + "}"
    return str(value)


def nodes_of(view: View) -> str:
    return "{" + ",".join(str(node) for node in view.nodes) + "}"


# --- numbers of the lock manager -------------------------------------------------------------------------------------


def _pair(value: int) -> str:
    """A lock is a client and its handle, a token a round and a count."""
    return f"{value >> 32}.{value & 0xFFFFFFFF}" if value else ""


def _mode(value: int) -> str:
    return locks.MODE_NAMES[value] if 0 <= value < len(locks.MODE_NAMES) else ""


def _status(value: int) -> str:
    known = {0: "granted", locks.ECANCEL: "ECANCEL", locks.EUNLOCK: "EUNLOCK"}
    return known.get(value) or errorcode.get(-value, str(value))


_ABOUT_LOCKS: Final = ("corral.dlm.wire", "corral.api.dlm")
_LOCKING: Final[dict[str, Callable[[int], str]]] = {
    **dict.fromkeys(("lock", "token", "floor"), _pair),
    **dict.fromkeys(("mode", "granted", "requested"), _mode),
    "flags": lambda value: hex(value) if value else "",
    "status": _status,
}

# --- the bytes between two processes ---------------------------------------------------------------------------------

Decode = Callable[[memoryview | bytes], Any]

_FRAMES: Final = {
    frame.ACK: "ack",
    frame.HELLO: "Hello",
    frame.WELCOME: "Welcome",
    frame.REFUSE: "Refuse",
    frame.CLOSE: "Close",
}
_PORTS: Final[dict[int, Decode]] = {
    frame.PORT_CMAN: cman_wire.MESSAGES.decode,
    frame.PORT_RECOVERY: recovery_wire.CODEC.decode,
    frame.PORT_FENCE: fence_wire.CODEC.decode,
    frame.PORT_GROUP: group_wire.CODEC.decode,
    frame.PORT_PRESENCE: cman_wire.NODE_STATES.decode,
    frame.PORT_RELAY: relaywire.CODEC.decode,
}
_LOCAL: Final[tuple[Decode, ...]] = (  # each set has its own tags
    ipc_wire.TO_CORRALD.decode,
    ipc_wire.FROM_CORRALD.decode,
    ipc_wire.TO_LOCK_SERVICE.decode,
    ipc_wire.FROM_LOCK_SERVICE.decode,
    group_ipc.TO_GROUPS.decode,
    group_ipc.FROM_GROUPS.decode,
    event_wire.TO_EVENTS.decode,
    event_wire.FROM_EVENTS.decode,
)


def messages(payloads: Iterable[bytes]) -> str:
    """The messages in these payloads, in order. Bytes that are no message of corral are omitted."""
    found = [text for payload in payloads for text in _messages(payload)]
    more = f"; and {len(found) - MESSAGES_MAX} more" if len(found) > MESSAGES_MAX else ""
    return "; ".join(found[:MESSAGES_MAX]) + more


def _messages(payload: bytes) -> Iterator[str]:
    try:
        sent = frame.parse(payload)
    except PeerError:
        yield from _without_frame(payload)
        return
    if sent.kind != frame.DATA:
        yield _FRAMES[sent.kind]
    elif sent.port < frame.GROUP_PORT_MIN:
        yield _decoded(sent.body, _PORTS.get(sent.port)) or f"a message for port {sent.port}"
    else:  # a service group: among them only lockspaces send messages
        found = _decode(sent.body, dlm_wire.BATCHES.decode)
        yield from [written(message) for message in found or ()] or [f"a message for port {sent.port}"]


def _without_frame(payload: bytes) -> Iterator[str]:
    """Datagrams are sealed heartbeats. The connections within a machine carry messages without a header."""
    try:
        seal.parse(payload)
    except PeerError:
        yield from filter(None, (_decoded(payload, decode) for decode in _LOCAL))
        return
    yield _decoded(seal.payload_of(payload), cman_wire.HEARTBEATS.decode) or "a datagram"


def _decoded(body: memoryview | bytes, decode: Decode | None) -> str:
    message = _decode(body, decode)
    return "" if message is None else written(message)


def _decode(body: memoryview | bytes, decode: Decode | None) -> Any:
    if decode is None:
        return None
    try:
        return decode(body)
    except PeerError:
        return None
