"""Replays recorded runs of the Linux kernel's DLM on this engine (docs/internals/design/dlm-oracle.md describes the
format).

The runs were recorded through libdlm. The behaviour of the layers between a program and the kernel's lock manager is
therefore modelled here, in `_Run` and `_Held`, and not in the engine:
- A lock is identified by the kernel's number for it, the lowest that was free. If a program calls a lock that has
  ended, the call applies to the lock that has its number now, and the program receives that lock's events from then on.
- A lock has a value block in the kernel only after a request or conversion with VALBLK. The lock manager knows the
  block only after one that it did not refuse; before that VALBLK at unlock has no effect.
- A conversion without VALBLK passes a block of zeros to the kernel, an unlock without it an uninitialized block. The
  kernel copies the block before it checks the call, so a refused call changes the block as well.
- An unlock also has the value flags of the lock's last request, because the kernel ORs them, and the flags of a cancel.
  An unlock with CANCEL is a cancel.
- A plain unlock ends a lock that still waits, if the kernel itself masters the resource.
- The program's block changes with a grant, unless the grant writes the resource's value.

Linux does not report that a value is invalid when it was never written. The engine does, and the replay drops that
flag.

Linux loses the mode of a lock that is granted from the convert queue in the mode it already had (that page explains why
corral does not). A run in which this happens is compared up to that step: it *parts*.
"""

import json
from collections.abc import Iterator, Sequence
from itertools import count
from typing import Any, Final, NamedTuple, Protocol, final

from corral.api.dlm import (
    ALTMODE,
    CANCEL,
    CONVERT,
    DEMOTED,
    ECANCEL,
    EUNLOCK,
    FORCEUNLOCK,
    IV,
    IVVALBLK,
    MODE_NAMES,
    NL,
    ORPHAN,
    VALBLK,
    VALNOTVALID,
    Completion,
    Request,
)
from corral.dlm.events import Blocked, Done, Submit
from corral.dlm.modes import (
    EAGAIN,
    EDEADLK,
    EINVAL,
    ENOENT,
    ETIMEDOUT,
    FLAGS_ALL,
    READ,
    UNLOCK_FLAGS,
    VALUE_TRANSFER,
    WRITE,
)
from corral.dlm.resource import LockEntry
from corral.dlm.solo import solo

UNDEFINED: Final = "<undefined>"
CLIENT: Final = 1

_HEEDED: Final = FLAGS_ALL & ~FORCEUNLOCK  # flags of a request or conversion; the kernel ignores all others
_MODES: Final = {name: mode for mode, name in enumerate(MODE_NAMES)}
# Statuses that come with the completion; any other is the result of the call.
_STATUS: Final[dict[int, int | str]] = {
    0: 0,
    ECANCEL: 65537,
    EUNLOCK: 65538,
    EAGAIN: "EAGAIN",
    EDEADLK: "EDEADLK",
    ETIMEDOUT: "ETIMEDOUT",
}


class Malformed(ValueError):
    """A recording has an error in its format; the message names the place."""


class Mismatch(NamedTuple):
    seed: int
    step: int
    operation: Any
    expected: Any
    got: Any

    def __str__(self) -> str:
        operation, expected, got = (json.dumps(part) for part in self[2:])
        return f"run {self.seed} step {self.step} {operation}: expected {expected}, got {got}"


class Parting(NamedTuple):
    seed: int
    step: int

    def __str__(self) -> str:
        return (
            f"run {self.seed} is compared up to step {self.step}, where Linux forgets the mode of a lock it has granted"
        )


class Replayed(NamedTuple):
    mismatches: list[Mismatch]  # the first one is the most useful: later ones may follow from it
    parting: Parting | None


class ReplayedLocks(Protocol):
    """The lockspace that plays a run, or all members of one. Locks are identified by their handles."""

    value_size: int
    nodes: int  # lock n of a run belongs to node n modulo their number

    def submit(self, handle: int, cookie: int, request: Request) -> Sequence[object]:
        """Returns the events up to the moment when nothing more happens."""

    def find(self, handle: int) -> LockEntry | None: ...

    def written(self, resource: bytes) -> bool:
        """Returns whether the master of a resource has a value of it."""


@final
class _Alone:
    def __init__(self) -> None:
        self.engine = solo(0, "replay")
        self.value_size = self.engine.value_size
        self.nodes = 1

    def submit(self, handle: int, cookie: int, request: Request) -> Sequence[object]:
        self.engine.step(0, Submit(CLIENT, ((handle, cookie, request),)))
        return self.engine.ready().emit

    def find(self, handle: int) -> LockEntry | None:
        return self.engine.space.find(CLIENT << 32 | handle)

    def written(self, resource: bytes) -> bool:
        found = self.engine.space.resources.get(resource)
        return found is not None and found.value is not None


class _Call(NamedTuple):
    """An operation of a recording."""

    kind: str
    name: int
    flags: int
    mode: int = NL
    resource: int = 0
    value: str | None = None


def _call(operation: object) -> _Call | None:
    """Parse an operation. None: it is invalid."""
    match operation:
        case ["lock", int(name), int(resource), str(mode), int(flags)] if mode in _MODES:
            return _Call("lock", name, flags, _MODES[mode], resource)
        case ["convert", int(name), str(mode), int(flags), str() | None as value] if mode in _MODES:
            return _Call("convert", name, flags, _MODES[mode], value=value)
        case ["unlock", int(name), int(flags), str() | None as value]:
            return _Call("cancel" if flags & CANCEL else "unlock", name, flags, value=value)
        case ["cancel", int(name)]:
            return _Call("cancel", name, CANCEL)
    return None


@final
class _Held:
    """One lock as the kernel's device stores it."""

    def __init__(self, name: int, flags: int) -> None:
        self.completes = name  # the program's lock that receives completions: the one of the last call
        self.blocks = name  # the program's lock that receives blocking callbacks
        self.flags = flags  # of the last request or conversion the kernel accepted
        self.block: str | None = "" if flags & VALBLK else None  # the kernel's copy of the program's block
        self.known = self.block is not None  # to the kernel's lock manager
        self.mode = IV  # as of the last completion

    def called(self, call: _Call, text: str) -> None:
        """Apply the changes of a call before the kernel checks it. `text` is in the program's block."""
        self.completes = call.name
        if call.kind == "cancel":
            return
        if call.kind == "convert":
            self.blocks = call.name
        if call.flags & VALBLK and (call.kind == "convert" or self.block is not None):
            self.block = text
        elif self.block is not None:
            self.block = "" if call.kind == "convert" else UNDEFINED

    def accepted(self, call: _Call, busy: bool) -> None:
        """Store the flags of a call that was not refused. `busy`: there was an operation to cancel."""
        if call.kind == "convert":
            self.flags = call.flags
            self.known = self.block is not None
        elif call.kind == "cancel" and busy:
            self.flags |= call.flags

    def completed(self, completion: Completion) -> str | None:
        """Returns the new content of the program's block, or None if it stays."""
        before, self.mode = self.mode, completion.mode
        if completion.status:
            return None
        if self.flags & VALBLK:
            self.block = _text(completion.value)
        return None if VALUE_TRANSFER[before + 1][completion.mode] == WRITE else self.block


@final
class _Run:
    def __init__(self, locks: ReplayedLocks) -> None:
        self.locks = locks
        self.numbers: dict[int, int] = {}  # the kernel's numbers, by the program's names; kept when a lock has ended
        self.texts: dict[int, str] = {}  # the program's blocks
        self.held: dict[int, _Held] = {}  # by the kernel's numbers, which are the handles here
        self.parted = False

    def step(self, cookie: int, call: _Call) -> list[Any]:
        """One call and the events that followed, in the form of the recording."""
        if call.kind == "lock":
            if call.flags & (CONVERT | ORPHAN):
                return [ENOENT]  # there is no lock to convert, and there are no orphans
            number = self._create(call)
        else:
            if call.value is not None:
                self.texts[call.name] = call.value
            number = self.numbers.get(call.name, 0)
            if not number:
                # The request was refused; libdlm refuses an unlock.
                return [ENOENT if call.kind == "convert" else EINVAL]
            if number not in self.held:
                return [ENOENT]
            self.held[number].called(call, self.texts[call.name])
        busy = {at: lock.granted for at in self.held if (lock := self.locks.find(at)) is not None and lock.pending}
        request = self._request(call, number, number in busy)
        done = self.locks.submit(number, cookie, request)
        self.parted = any(_keeps_its_mode(event, busy) for event in done)
        result = self._result(cookie, done)
        if result == 0:
            self.held[number].accepted(call, number in busy)
        elif call.kind == "lock":
            del self.held[number]
            self.numbers[call.name] = 0
        events = [self._event(event) for event in done if _is_recorded(event, call, number, cookie)]
        return [result, *events]

    def _create(self, call: _Call) -> int:
        """A new lock has the lowest number that is free on its node."""
        nodes = self.locks.nodes
        number = next(number for number in count(call.name % nodes + 1, nodes) if number not in self.held)
        self.held[number] = _Held(call.name, call.flags)
        self.numbers[call.name] = number
        self.texts[call.name] = ""
        return number

    def _request(self, call: _Call, number: int, busy: bool) -> Request:
        if call.kind == "lock":
            return Request("lock", b"resource %d" % call.resource, call.mode, call.flags & _HEEDED)
        if call.kind == "cancel":
            return Request("cancel", flags=call.flags)
        held = self.held[number]
        value = (held.block or "").encode()
        lock = self.locks.find(number)
        if lock is not None and busy and lock.flags & VALBLK and held.block is not None:
            # The waiting operation writes the block as it is then.
            lock.value = value.ljust(self.locks.value_size, b"\0")
        if call.kind == "convert":
            return Request("convert", mode=call.mode, flags=call.flags & _HEEDED, value=value)
        flags = call.flags
        if not flags & ~UNLOCK_FLAGS:
            flags |= held.flags & (VALBLK | IVVALBLK)
            if not held.known:
                flags &= ~VALBLK
            if busy:
                flags |= FORCEUNLOCK
        return Request("unlock", flags=flags, value=value)

    def _result(self, cookie: int, done: Sequence[object]) -> int:
        """The result of the call: the statuses that have no completion."""
        for event in done:
            if isinstance(event, Done) and event.cookie == cookie and event.completion.status not in _STATUS:
                return event.completion.status
        return 0

    def _event(self, event: object) -> list[Any]:
        if isinstance(event, Blocked):
            return [self.held[event.handle].blocks, "bast"]
        assert isinstance(event, Done)
        completion = event.completion
        held = self.held[event.handle]
        flags = completion.flags
        reads = completion.status == 0 and VALUE_TRANSFER[held.mode + 1][completion.mode] == READ
        if reads and flags & VALNOTVALID and not self._written(event.handle):
            flags &= ~VALNOTVALID
        text = held.completed(completion)
        if text is not None:
            self.texts[held.completes] = text
        if completion.mode == IV:
            del self.held[event.handle]  # the lock has ended, so its number is free
        return [held.completes, "ast", _STATUS[completion.status], flags, self.texts[held.completes]]

    def _written(self, handle: int) -> bool:
        lock = self.locks.find(handle)
        return lock is None or self.locks.written(lock.resource.name)


def _is_recorded(event: object, call: _Call, number: int, cookie: int) -> bool:
    """Does the program receive this event after its call of lock `number`?"""
    if not isinstance(event, Done):
        return isinstance(event, Blocked)
    if event.completion.status not in _STATUS:
        return False  # this is the result of the call
    if event.cookie == cookie:
        return call.kind != "cancel"  # the cancel is only under way; the cancelled operation has its own completion
    # The kernel does not report an operation that an unlock overtook.
    return call.kind != "unlock" or event.handle != number


def _keeps_its_mode(event: object, converting: dict[int, int]) -> bool:
    """Is this a grant from the convert queue in the mode that the lock had? `converting`: modes by handle."""
    if not isinstance(event, Done) or event.completion.status:
        return False
    flags, mode = event.completion.flags, event.completion.mode
    return bool(flags & ALTMODE) and not flags & DEMOTED and converting.get(event.handle) == mode


def _text(value: bytes) -> str:
    return value.split(b"\0", 1)[0].decode(errors="replace")


def equal(expected: Sequence[Any], got: Sequence[Any]) -> bool:
    """True if the results are equal, and the events equal as multisets. An undefined value equals any."""
    if expected[0] != got[0] or len(expected) != len(got):
        return False
    for left, right in zip(sorted(expected[1:], key=_key), sorted(got[1:], key=_key), strict=True):
        if left[:4] != right[:4]:
            return False
        if len(left) > 4 and left[4] != right[4] and UNDEFINED not in (left[4], right[4]):
            return False
    return True


def _key(event: Sequence[Any]) -> str:
    return repr(list(event[:4]))


def replay(run: object, locks: ReplayedLocks | None = None) -> Replayed:
    """Play one run of a recording on a new lockspace, or on `locks`. Continues after a mismatch, ends where it parts.

    Raises Malformed.
    """
    match run:
        case {"seed": seed, "steps": [*steps]}:
            pass
        case _:
            raise Malformed("a run is an object with seed and steps")
    player = _Run(locks or _Alone())
    mismatches: list[Mismatch] = []
    for number, step in enumerate(steps):
        match step:
            case [operation, [int(), *events] as expected] if all(isinstance(event, list) for event in events):
                call = _call(operation)
            case _:
                raise Malformed(f"run {seed} step {number} is not an operation with its result and events")
        if call is None:
            raise Malformed(f"run {seed} step {number}: {json.dumps(operation)} is no operation")
        got = player.step(number + 1, call)  # not 0, because such a completion would not be reported
        if player.parted:
            return Replayed(mismatches, Parting(seed, number))
        if not equal(expected, got):
            mismatches.append(Mismatch(seed, number, operation, expected, got))
    return Replayed(mismatches, None)


def runs(text: str) -> Iterator[Any]:
    """The runs of a recording, one per line. Raises Malformed."""
    for number, line in enumerate(text.split("\n"), 1):
        if line.strip():
            try:
                yield json.loads(line)
            except (ValueError, RecursionError) as error:
                raise Malformed(f"line {number} is not JSON: {error}") from None
