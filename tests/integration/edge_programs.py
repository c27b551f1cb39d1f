"""Programs at the edges of their life: python -m tests.integration.edge_programs PROGRAM SOCKET DEVICE

Each prints the faults that it finds, and nothing else. It writes WORDS to files whose names begin with its own name.
"""

import asyncio
import atexit
import gc
import gzip
import io
import itertools
import multiprocessing
import os
import sys
import threading
import time
import tracemalloc
import weakref
import zipfile
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from pathlib import Path
from types import NoneType
from typing import Any

import fsspec
import tooz

import corral
from corral import sync
from corral.files.streams import finished
from corral.recipes import blocking
from corral.sync.finalizers import deferred
from tests.integration import public_objects
from tests.integration.public_objects import CLEAR, CLOSERS, RELEASES, faults, in_time

WORDS = "result 42"
NAME, SOCKET, DEVICE = sys.argv[1:4] if __name__ == "__main__" else ("", "", "")
alive: list[Any] = []  # until the end of the program


def report(found: list[str]) -> None:
    os.write(1, "".join(f"{fault}\n" for fault in found).encode())


def blocking_objects() -> list[Any]:
    return public_objects.blocking_objects(SOCKET, DEVICE, NAME)


def close(objects: list[Any]) -> None:
    """Closes the connections and filesystems only, and so the other objects."""
    for one in reversed(objects):
        if isinstance(one, sync.Cluster | sync.Files | fsspec.AbstractFileSystem):
            one.close()
        elif getattr(one, "is_started", False):
            one.stop()


def resources() -> dict[str, Any]:
    descriptors = []
    for number in os.listdir("/proc/self/fd"):
        with suppress(FileNotFoundError):
            descriptors.append(os.readlink(f"/proc/self/fd/{number}"))
    return {
        "descriptors": sorted(descriptors),
        "threads": sorted(thread.name for thread in threading.enumerate() if "asyncio" not in thread.name),
        "mappings": Path("/proc/self/maps").read_text().count(str(Path(SOCKET).parent)),
    }


def left_since(before: dict[str, Any]) -> list[str]:
    return [f"{what}: {before[what]} became {now}" for what, now in resources().items() if now != before[what]]


def in_child(work: Callable[[], object]) -> None:
    """The child ends as a program does, with its handlers and finalizers."""
    child = os.fork()
    if not child:
        work()
        sys.exit(0)
    status = os.waitpid(child, 0)[1]
    assert status == 0, status


def in_own_thread(owner: Any, work: Callable[[], object]) -> None:
    async def run() -> None:
        work()

    owner._loop.call(run())


class Finalized:
    """Calls `work` in `__del__`, with the objects that it owns."""

    def __init__(self, work: Callable[..., object], *owned: Any) -> None:
        self.work, self.owned = work, owned

    def __del__(self) -> None:
        self.work(*self.owned)


class Cycle:
    def __init__(self, content: object) -> None:
        self.content, self.itself = content, self


WRAPPED = ("binary", "text", "append", "text.gz", "url.gz", "zip", "sync.gz", "sync", "owner")


def unfinished_files(files: sync.Files) -> list[Any]:
    """One file for each of WRAPPED, whose content is complete only after the finalizer of the returned object."""
    fs = fsspec.filesystem("corral", device=DEVICE, socket=SOCKET)
    url = f"corral://{NAME}-url.gz"
    texts = [
        fs.open(f"{NAME}-text", "w"),
        fs.open(f"{NAME}-append", "a"),
        fs.open(f"{NAME}-text.gz", "wt", compression="gzip"),
        fsspec.open(url, "wt", compression="gzip", device=DEVICE, socket=SOCKET).open(),
        io.TextIOWrapper(gzip.GzipFile(fileobj=files.open(f"{NAME}-sync.gz", "wb"), mode="wb")),
        files.open(f"{NAME}-sync", "w"),
    ]
    for text in texts:
        text.write(WORDS)
    binary = fs.open(f"{NAME}-binary", "wb")
    binary.write(WORDS.encode())
    archive = zipfile.ZipFile(fs.open(f"{NAME}-zip", "wb"), "w")
    archive.writestr("words", WORDS)
    return [*texts, binary, archive, Finalized(lambda file: file.write(WORDS), fs.open(f"{NAME}-owner", "w"))]


# --- every call ------------------------------------------------------------------------------------------------------


def closed() -> None:
    sync.local().close()  # the first event loop of a process opens descriptors that all later ones share
    gc.disable()
    before = resources()
    for failing in (partial(sync.connect, "missing"), partial(sync.open_filesystem, "missing", SOCKET)):
        with suppress(corral.ClusterError):
            failing()
    objects = blocking_objects()
    of = {type(one): one for one in objects}
    of[sync.File].flock()
    waits = [
        partial(of[sync.Space].lock, "held"),
        partial(list, of[sync.Space].watch()),
        partial(list, of[sync.Group]),
        of[sync.Subscription].receive,
        of[sync.Files].open("file").flock,
        of[blocking.Queue].take,
        objects[1].acquire,
    ]
    with ThreadPoolExecutor(len(waits)) as pool:
        waiting = [pool.submit(wait) for wait in waits]
        for _ in range(20):  # the calls can begin meanwhile; a later one must end too
            of[sync.Files].listdir()
        close(objects)
    errors = (*CLEAR, tooz.ToozError, NoneType)
    report([repr(wait.exception()) for wait in waiting if not isinstance(wait.exception(), errors)])
    report(left_since(before))
    report(finished(faults(objects[:-2], CLOSERS)))
    report(finished(faults(objects[-2:-1], set())))  # tooz itself refuses a second `stop`


def closed_in_asyncio() -> None:
    async def main() -> None:
        gc.disable()
        before = resources()
        objects = await public_objects.asynchronous_objects(SOCKET, DEVICE, NAME)
        waiting = [
            asyncio.ensure_future(public_objects.got(wait))
            for wait in (objects[-3].lock("held"), anext(objects[3]), objects[-2].lockspace("late"))
        ]
        await asyncio.sleep(0)
        await asyncio.gather(*(one.close() for one in objects[-4:] * 2 if one is not objects[-3]))
        await asyncio.wait(waiting, timeout=30)
        report([f"{task}" for task in waiting[:2] if not isinstance(task.exception(), corral.ClusterError)])
        waiting[2].exception()
        report(left_since(before))
        report([f"{task}" for task in asyncio.all_tasks() - {asyncio.current_task()}])
        report(await faults(objects, CLOSERS, bounded=in_time))
        report(left_since(before))

    asyncio.run(main())


def finalizing() -> None:
    objects = blocking_objects()

    def work() -> None:
        assert sys.is_finalizing()
        report(finished(faults(objects, CLOSERS | RELEASES, (*CLEAR, ImportError))))  # fsspec imports in `open`
        report(["finished"])

    # A closure makes no owner, so this runs last. The collector finds it before Python clears the modules.
    gc.disable()
    gc.collect()
    Cycle(Finalized(work))


def forked() -> None:
    objects = blocking_objects()
    of = {type(one): one for one in objects}
    held = [one for one in objects if hasattr(one, "valid")]

    def child() -> None:
        report([f"{one} is valid in the child" for one in held if one.valid])
        report([f"the child has {one}" for one in resources()["descriptors"] if one == DEVICE])
        report(finished(faults(objects[:-1], CLOSERS)))

    in_child(child)
    report([f"{one} was lost" for one in held if not one.valid])
    with suppress(corral.WouldBlock):
        of[sync.Space].lock("held", wait=False)
        report(["the child has released a lock"])
    alive.extend(unfinished_files(of[sync.Files]))
    in_child(lambda: setattr(sys, "unraisablehook", id))  # the finalizer of the archive is refused there


def forked_in_asyncio() -> None:
    async def child(objects: list[Any]) -> None:
        report(await faults(objects[:-1], CLOSERS, bounded=in_time))

    async def main() -> None:
        objects = await public_objects.asynchronous_objects(SOCKET, DEVICE, NAME)
        process = multiprocessing.get_context("fork").Process(target=lambda: asyncio.run(child(objects)))
        process.start()
        await asyncio.to_thread(process.join)
        assert process.exitcode == 0
        await objects[0].unlock()
        await objects[1].send(b"still a member")
        file = await objects[-4].open(f"{NAME}-sync", "w")
        await file.write(WORDS)  # nothing is closed

    asyncio.run(main())


def collected() -> None:
    objects = blocking_objects()
    of = {type(one): one for one in objects}
    space, files = of[sync.Space], of[sync.Files]
    gc.disable()
    alive.extend(unfinished_files(files))
    weakref.finalize(Cycle(None), alive.clear)
    in_own_thread(files, gc.collect)
    Cycle(Finalized(sync.Held.unlock, space.lock("dropped")))
    in_own_thread(space, gc.collect)
    space.lock("dropped", timeout=30)

    def work() -> None:
        report(finished(faults(objects, CLOSERS | RELEASES, (*CLEAR, RuntimeError))))

    in_own_thread(space, lambda: Finalized(work) and None)
    deferred.wait()
    report([f"{one} is open" for one in (space, files) if not one._loop.ended])


# --- data ------------------------------------------------------------------------------------------------------------


def left_open() -> None:
    alive.extend(unfinished_files(sync.open_filesystem(DEVICE, SOCKET)))
    cluster = sync.connect(SOCKET)
    fs = fsspec.filesystem("corral", device=DEVICE, socket=SOCKET)

    def busy(space: sync.Space, file: Any) -> None:
        while True:
            with space.lock("busy"):
                file.write("more")
                file.flush()

    threading.Thread(target=busy, args=(cluster.lockspace(NAME), fs.open("busy", "w")), daemon=True).start()


def suspended() -> None:
    """A generator writes its batch when it is closed."""

    def batch(file: Any) -> Any:
        try:
            yield
        finally:
            file.write(WORDS)

    alive.append(batch(sync.open_filesystem(DEVICE, SOCKET).open(f"{NAME}-sync", "w")))
    next(alive[-1])


def late() -> None:
    """A thread that outlives the main thread opens the files. A handler that is older than corral's writes to them."""
    opened: list[sync.Files] = []
    atexit.register(lambda: alive.extend(unfinished_files(*opened)))
    space = sync.connect(SOCKET).lockspace(NAME)
    atexit.register(space.lock("held").unlock)
    opened.append(sync.open_filesystem(DEVICE, SOCKET))
    fsspec.filesystem("corral", device=DEVICE, socket=SOCKET).ls("/")

    def after_main() -> None:
        threading.main_thread().join()
        with space.lock("late"):
            opened[0].listdir()

    threading.Thread(target=after_main).start()


def first_use_at_exit() -> None:
    atexit.register(lambda: alive.extend(unfinished_files(sync.open_filesystem(DEVICE, SOCKET))))


def worker() -> None:
    def work() -> None:
        files = sync.open_filesystem(DEVICE, SOCKET)

        def after_main() -> None:
            threading.main_thread().join()
            alive.extend(unfinished_files(files))

        threading.Thread(target=after_main).start()

    process = multiprocessing.get_context("fork").Process(target=work)
    process.start()
    process.join()
    assert process.exitcode == 0


# --- resources -------------------------------------------------------------------------------------------------------


def dropped() -> None:
    sync.local().close()
    gc.disable()
    before = resources()
    with sync.connect(SOCKET).lockspace(NAME).lock("a"):
        pass
    sync.open_filesystem(DEVICE, SOCKET).open(f"{NAME}-sync", "w").write(WORDS)
    Cycle(sync.connect(SOCKET))
    gc.collect()
    end = time.monotonic() + 60
    while left_since(before) and time.monotonic() < end:
        time.sleep(0.01)
    report(left_since(before))
    sync.connect(SOCKET).lockspace(NAME).lock("for ever")
    deferred.wait()
    with sync.connect(SOCKET) as cluster, suppress(corral.WouldBlock):
        cluster.lockspace(NAME).lock("for ever", wait=False)
        report(["a dropped lock was released"])


def cancelled() -> None:
    """Cancels each way to open something after more and more turns of the event loop."""

    async def connect() -> None:
        async with corral.connect(SOCKET) as cluster:
            await cluster.lockspace(NAME)
            await cluster.group(NAME)
            await cluster.channel(NAME)

    async def open_files() -> None:
        async with corral.open_filesystem(DEVICE, SOCKET):
            pass

    async def fail() -> None:
        for opening in (corral.connect(f"{SOCKET}.missing"), corral.open_filesystem(f"{DEVICE}.missing", SOCKET)):
            with suppress(corral.ClusterError):
                await opening

    async def main() -> None:
        gc.disable()
        before = resources()
        for work in (fail, connect, open_files):
            for turns in itertools.count():
                task = asyncio.create_task(work())
                for _ in range(turns if turns < 40 else 2 ** (turns - 34)):
                    await asyncio.wait([task], timeout=0.0002)
                if not task.cancel():
                    task.result()
                    break
                await asyncio.wait([task])
                if others := asyncio.all_tasks() - {asyncio.current_task()}:  # a closing continues after a cancellation
                    await asyncio.wait(others, timeout=30)
                await asyncio.sleep(0.005)
                if left := left_since(before):
                    report([f"{work.__name__} after {turns} turns", *left])
                    return

    asyncio.run(main())


def memory() -> None:
    """The transports of asyncio, and the small objects of a filesystem, are left to the cycle collector."""

    async def connect() -> None:
        async with corral.connect(SOCKET) as cluster, (await cluster.lockspace(NAME)).lock("a"):
            pass

    async def write() -> None:
        async with corral.open_filesystem(DEVICE, SOCKET) as files, files.open("large", "wb") as file:
            await file.write(bytes(8 << 20))

    async def main() -> None:
        gc.disable()
        for work, most in ((connect, 10_000), (write, 1_000_000)):
            await work()
            tracemalloc.start()
            await work()
            await asyncio.sleep(0)
            left = tracemalloc.get_traced_memory()[0]
            if left > most:
                report([f"{work.__name__} leaves {left} bytes"])
            tracemalloc.stop()

    asyncio.run(main())


if __name__ == "__main__":
    globals()[NAME]()
