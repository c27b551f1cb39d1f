"""The checker of GUEST-10. It collects the changes that each request makes in libvirt, in the records and in files.

An error is a refusal unless a call on libvirt or on a datastore has failed during that request. Nor is that of a move
whose service has hung, or whose guest has restarted on another host. A move or a restore may find its obstacle after
its first write, so a record counts as changed only if that write is not taken back.
"""

from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field

import msgspec

from corral.guests.pure import verbs
from corral.guests.pure.records import Guest

LOOKS = verbs.Find, verbs.Check, verbs.Preview, verbs.Identify
IN_STEPS = verbs.Move, verbs.Rollback


@dataclass
class Effects:
    """`fields` has the first and the last value of each field of a record that the request has changed."""

    changes: list = field(default_factory=list)
    fields: dict = field(default_factory=dict)
    writes: int = 0
    has_failure: bool = False


_of_request = ContextVar("effects", default=None)


def note(change):
    if change and (effects := _of_request.get()):
        effects.changes.append(change)


def note_record(uuid, old, new):
    if effects := _of_request.get():
        for name in (each for each in Guest.__struct_fields__ if each != "version"):
            if (before := getattr(old, name, None)) != (after := getattr(new, name, None)):
                effects.fields[uuid, name] = effects.fields.get((uuid, name), (before,))[0], after
        effects.writes += 1


def note_failure():
    if effects := _of_request.get():
        effects.has_failure = True


@contextmanager
def watched(change, failures=BaseException):
    """Notes a change if the block succeeds, and otherwise a failure."""
    try:
        yield
    except failures:
        note_failure()
        raise
    note(change)


def _homes(records):
    """A text stands for a damaged record."""
    return [each if isinstance(each, str) else each.home for each in records.values()]


async def checked(answer, data, host):
    """Lets the service of a host answer a request. Call it in a task of its own."""
    request = msgspec.json.decode(data, type=verbs.AnyRequest)
    _of_request.set(effects := Effects())
    records = host.world.records
    before = _homes(records), host.service_hangs
    error = msgspec.json.decode(reply := await answer(data), type=verbs.Reply).error
    is_look = isinstance(request, LOOKS) or (type(request) is verbs.Schedule and not request.force)
    has_failed = effects.has_failure or error.startswith("a datastore fails")
    has_failed |= isinstance(request, verbs.Move) and before != (_homes(records), host.service_hangs)
    if is_look or (error and not has_failed):
        changes = [*effects.changes]
        for (uuid, name), (old, new) in effects.fields.items():
            if old != new == getattr(records.get(uuid), name, None):
                changes.append(f"{name} of {uuid} stays changed")
        changes += ["a record is written"] if effects.writes and not isinstance(request, IN_STEPS) else []
        assert not changes, f"GUEST-10: {request} has the result {error!r}, and {changes[0]}"
    return reply
