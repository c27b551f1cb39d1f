"""The table of the objects that corral hands to programs, and a way to make every call of each of them.

`programs/test_edges.py` compares the table with the public modules, and tries the calls at the edges of a program's
life.
"""

import asyncio
import inspect
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from types import SimpleNamespace
from typing import Any

import corral
from corral import recipes, sync
from corral.base.ids import MemberId
from corral.client.events import Channel, Subscription
from corral.client.groups.group import Group
from corral.client.ports.port import Port
from corral.client.space import ConnectedSpace
from corral.cluster import LocalCluster
from corral.files.streams import finished
from corral.locks.space import HeldLock
from corral.recipes import blocking
from corral.testing.service import Recorder


async def got(result: Any) -> Any:
    return await result if inspect.isawaitable(result) else result


async def opened(recipe: Any) -> Any:
    await got(recipe.open())
    return recipe


async def element(place: Any) -> Any:
    queue = await opened(place.recipes.Queue(place.space, "elements", transient=True))
    await got(queue.put(b"one"))
    return await got(queue.take())


async def job(place: Any) -> Any:
    jobs = await got(place.recipes.Jobs.open(place.cluster, f"{place.space.name}-taken", transient=True))
    await got(jobs.put("one"))
    return await got(jobs.take())


async def subscription(place: Any) -> Any:
    return (await got(place.cluster.channel("news"))).subscribe()


def recipe(name: str, *arguments: Any) -> Callable[[Any], Any]:
    def make(place: Any) -> Any:
        made = getattr(place.recipes, name)(place.space, name, *arguments)
        return opened(made) if hasattr(made, "open") else made

    return make


RECIPES = {
    **{name: recipe(name) for name in ("Mutex", "ReadWriteLock", "Register", "Counter", "Election", "Queue")},
    "Semaphore": recipe("Semaphore", 2),
    "DoubleBarrier": recipe("DoubleBarrier", 1),
    "RateLimit": recipe("RateLimit", 100, 1),
    "Permit": lambda place: place.recipes.Semaphore(place.space, "permits", 1).acquire(),
    "Leadership": lambda place: place.recipes.Election(place.space, "leader").stand(),
    "Element": element,
    "SharedDict": lambda place: place.recipes.SharedDict.open(place.cluster, place.space.name),
    "Jobs": lambda place: place.recipes.Jobs.open(place.cluster, place.space.name),
    "Job": job,
}

# The class for asyncio, the class for threads, and how a program gets an object.
TABLE: list[tuple[type, type, Callable[[Any], Any]]] = [
    (HeldLock, sync.Held, lambda place: place.space.lock("held")),
    (Group, sync.Group, lambda place: place.cluster.group("team")),
    (Channel, sync.Channel, lambda place: place.cluster.channel("news")),
    (Subscription, sync.Subscription, subscription),
    (Port, sync.Port, lambda place: place.cluster.port("mail")),
    *((getattr(recipes, name), getattr(blocking, name), make) for name, make in RECIPES.items()),
    (corral.File, sync.File, lambda place: place.files.open("file", "w+b")),
    (corral.Files, sync.Files, lambda place: place.files),
    (ConnectedSpace, sync.Space, lambda place: place.space),
    (corral.Cluster, sync.Cluster, lambda place: place.cluster),
    (LocalCluster, sync.Cluster, lambda place: place.local),
]

# These classes for asyncio have further methods for corral itself. A program uses those of the class for threads.
PARTLY_PUBLIC = {HeldLock: sync.Held, Group: sync.Group, Subscription: sync.Subscription, ConnectedSpace: sync.Space}
FOR_CORRAL = {"guarded", "told", "read_value", "update_value", "changed", "check", "newer", "carry_through", "call"}
CLOSERS = {"close", "aclose", "stop", "Group.leave"}
RELEASES = {"unlock", "resign", "give_back"}

NOBODY = corral.Peer(MemberId(99, 1, 1), 0, 0)

# By the name of a parameter.
ARGUMENTS = {
    **dict.fromkeys(("name", "resource", "topic", "path", "path1", "source", "target", "existing", "key"), "other"),
    **dict.fromkeys(("new", "path2"), "new"),
    **dict.fromkeys(("rpath", "lpath"), "/missing"),
    "permissions": corral.Permissions.parse(0, 0, 0o600, None),
    **dict.fromkeys(("data", "value", "old", "job", "group_id", "member_id"), b"data"),
    **dict.fromkeys(("size", "offset", "uid", "gid", "atime_ns", "mtime_ns", "id", "number", "mode"), 1),
    "lines": [b"line"],
    "change": bytes,
    "what": "cman.status",
    "capabilities": {},
    "to": NOBODY,
    "request": corral.PortMessage(b"", NOBODY, True, 1),
    "handler": Recorder(),
    "node": 99,
}

CLEAR: tuple[type[Exception], ...] = (corral.ClusterError, OSError, ValueError, StopAsyncIteration, StopIteration)


async def asynchronous_objects(socket: str, device: str, space: str) -> list[Any]:
    cluster = await corral.connect(socket)
    local = await corral.local().__aenter__()
    files = await corral.open_filesystem(device, socket)
    lockspace = await cluster.lockspace(space, value_size=256)
    place = SimpleNamespace(cluster=cluster, local=local, files=files, space=lockspace, recipes=recipes)
    objects = [await got(make(place)) for _, _, make in TABLE]
    assert [type(one) for one in objects] == [kind for kind, _, _ in TABLE]
    return objects


def blocking_objects(socket: str, device: str, space: str) -> list[Any]:
    """Also those of tooz and fsspec, and a kept lock."""
    from tooz.coordination import get_coordinator

    from corral.integrations.fsspec import CorralFileSystem

    cluster = sync.connect(socket)
    lockspace = cluster.lockspace(space, value_size=256)
    files = sync.open_filesystem(device, socket)
    place = SimpleNamespace(cluster=cluster, local=sync.local(), files=files, space=lockspace, recipes=blocking)
    objects = [finished(got(make(place))) for _, _, make in TABLE]
    assert [type(one) for one in objects] == [kind for _, kind, _ in TABLE]
    coordinator: Any = get_coordinator(f"corral://{socket}?namespace=tooz-{space}", b"member")
    coordinator.start()
    coordinator.join_group_create(b"team")
    coordinator.watch_elected_as_leader(b"team", lambda _: None)
    coordinator.run_watchers()
    lock = coordinator.get_lock(b"lock")
    assert lock.acquire()
    fsspec = CorralFileSystem(device, socket)
    return [lockspace.lock("kept", keep=True), lock, fsspec.open("buffered", "w+b").raw, *objects, coordinator, fsspec]


def methods(kind: type) -> list[str]:
    """The methods that corral has written for programs; the closing one comes last."""
    found = {
        name
        for base in kind.__mro__
        if base.__module__.startswith("corral")
        for name, member in vars(base).items()
        if inspect.isfunction(member) and (not name.startswith("_") or name in ("__iter__", "__anext__"))
    }
    if kind in PARTLY_PUBLIC:
        found &= {*methods(PARTLY_PUBLIC[kind]), "__anext__", "aclose"}
    return sorted(found - FOR_CORRAL, key=lambda name: (name in CLOSERS, name))


async def call(method: Any) -> None:
    """Calls it with the arguments that it needs, and takes the first step of a result that is lazy."""
    parameters = inspect.signature(method).parameters.values()
    needed = [one.name for one in parameters if one.default is one.empty and one.kind == one.POSITIONAL_OR_KEYWORD]
    result = method(*(bytearray(1) if name == "buffer" else ARGUMENTS[name] for name in needed))
    if inspect.isawaitable(result):
        await result
    elif isinstance(result, AbstractAsyncContextManager):
        await result.__aenter__()
    elif isinstance(result, AsyncIterator):
        await anext(result)
    elif isinstance(result, Iterator):
        next(result)
    elif isinstance(result, AbstractContextManager):
        result.__enter__()


async def faults(
    objects: list[Any],
    quiet: set[str],
    clear: tuple[type[Exception], ...] = CLEAR,
    bounded: Callable[[Awaitable[None]], Awaitable[None]] = got,
) -> list[str]:
    """Makes every call. A fault is an error that is not `clear`, or any error of a method in `quiet`."""
    found = []
    for one in objects:
        for name in methods(type(one)):
            try:
                await bounded(call(getattr(one, name)))
            except Exception as error:
                cause = error.__cause__ if isinstance(error.__cause__, StopIteration) else error
                called = f"{type(one).__name__}.{name}"
                if {name, called} & quiet or not (
                    isinstance(cause, clear) or type(error).__module__.startswith("tooz")
                ):
                    found.append(f"{called}: {error!r}")
    return found


async def in_time(awaitable: Awaitable[None]) -> None:
    task = asyncio.ensure_future(awaitable)
    await asyncio.wait([task], timeout=30)
    assert task.done(), "it hangs"
    task.result()
