"""Finishes the objects that write to a file of corral, before their filesystem is closed.

A text file, a gzip file or a `ZipFile` keeps data until it is closed, and its finalizer writes that data. Python runs
the last finalizers after it has stopped all threads, when corral cannot write any more. No file knows its wrappers, so
this module finds them through the references that the cycle collector sees, and finishes them earlier.
"""

import asyncio
import ctypes
import gc
import io
from collections.abc import Collection, Iterable
from contextlib import ExitStack
from types import AsyncGeneratorType, CoroutineType, FrameType, FunctionType, GeneratorType, ModuleType
from typing import Any, Final, final

# A reference through code does not make an owner: nearly every object reaches all others that way.
CODE: Final = (
    *(type, ModuleType, FunctionType, FrameType, GeneratorType, CoroutineType, AsyncGeneratorType),
    *(asyncio.Future, asyncio.AbstractEventLoop),
)

# It runs `__del__` and marks the object, so that Python does not run `__del__` again.
_call_finalizer: Final = ctypes.PYFUNCTYPE(None, ctypes.py_object)(("PyObject_CallFinalizer", ctypes.pythonapi))

Edges = dict[int, list[int]]  # by `id`


@final
class Owners:
    """The objects with a finalizer that refer to one of `targets`, directly or through other objects. `kind` limits
    them to the instances of one class."""

    def __init__(self, targets: Collection[object], kind: type = object) -> None:
        objects = gc.get_objects()
        kinds = {one for one in set(map(type, objects)) if _has_finalizer(one) and issubclass(one, kind)}
        self._found = {id(one): one for one in objects if type(one) in kinds}
        if kind is object:  # the finalizer of a generator runs its `finally` blocks
            self._found |= {id(one): one for one in objects if type(one) is GeneratorType and one.gi_suspended}
        self._referrers: Edges = {}
        seen = {**self._found, **{id(target): target for target in targets}}  # it keeps each `id` in use
        for target in targets:
            self._found.pop(id(target), None)
        pending = list(self._found.values())
        while pending:
            referrer = pending.pop()
            for one in filter(gc.is_tracked, gc.get_referents(referrer)):
                if not issubclass(type(one), CODE):
                    self._referrers.setdefault(id(one), []).append(id(referrer))
                    if id(one) not in seen:
                        seen[id(one)] = one
                        pending.append(one)

    def of(self, targets: Iterable[object]) -> list[object]:
        """The owners of these targets. Each comes before the objects that it uses. Of two objects that refer to each
        other, the one that is nearer to a target comes first, as a gzip file does before its own buffer."""
        nearest_first = _reached(map(id, targets), self._referrers)
        referents: Edges = {}
        for used in nearest_first:
            for user in self._referrers.get(used, ()):
                referents.setdefault(user, []).append(used)
        owners = [one for one in nearest_first if one in self._found]
        owners.sort(key=lambda owner: -len(_reached([owner], referents)))
        return [self._found[owner] for owner in owners]


def finish(owners: list[object]) -> None:
    """Closes the files among `owners`, and runs the finalizers of the others. Raises the last error after all steps."""
    with ExitStack() as stack:
        for owner in reversed(owners):
            stack.callback(_close if issubclass(type(owner), io.IOBase) else _call_finalizer, owner)


def _close(file: Any) -> None:
    try:
        closed = file.closed
    except ValueError:  # a wrapper that was detached from its file
        return
    if not closed:
        file.close()


def _has_finalizer(kind: type) -> bool:
    return not issubclass(kind, CODE) and any("__del__" in vars(base) for base in kind.__mro__)


def _reached(starts: Iterable[int], edges: Edges) -> list[int]:
    """All nodes on the paths from `starts`, the nearest first."""
    found = list(starts)
    seen = set(found)
    for node in found:
        for other in edges.get(node, ()):
            if other not in seen:
                seen.add(other)
                found.append(other)
    return found
