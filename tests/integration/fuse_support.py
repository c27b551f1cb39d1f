"""Where FUSE tests get their mounts from, and what cleans up after them whatever happens."""

import asyncio
import errno
import json
import os
import signal
import subprocess
import sys
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import uvloop

from corral.fuse import replies
from corral.fuse.coherence import notify, probe, sizes
from corral.fuse.mount import Mount, mount
from corral.fuse.mounting import Options, unmount
from corral.fuse.mounttable import mounted_at
from corral.fuse.negotiation import FuseLimits
from tests.support.models.memfs import MemoryFilesystem

ROOT_DIRECTORY = Path(__file__).parents[2]


def mountpoint_in(directory: Path) -> Iterator[Path]:
    """A mountpoint that is unmounted at the end, also when the test failed or its server was killed."""
    path = directory / "mnt"
    path.mkdir()
    yield path
    while mounted_at(str(path)) is not None:
        unmount(str(path), lazy=True)
    path.rmdir()


def without_locking_notifications(patch: pytest.MonkeyPatch) -> None:
    """Lets INVAL_ENTRY end without the lock of its directory, as Linux 7.0 does for a regular file."""
    changed = vars(replies) | {"inval_entry": lambda _parent, name: replies.inval_entry(1 << 62, name)}
    for module in (notify, probe):
        patch.setattr(module, "replies", SimpleNamespace(**changed))


def without_handles(patch: pytest.MonkeyPatch) -> None:
    """Refuses to open a file by its handle, as the kernel does for an ordinary user."""

    def refuse(*_arguments: int) -> int:
        raise OSError(errno.EPERM, os.strerror(errno.EPERM))

    patch.setattr(sizes, "open_by_handle", refuse)


class Server:
    """A process that serves an empty filesystem; its client is the test itself, with plain system calls."""

    def __init__(self, mountpoint: Path, *options: str, serves: str = "memfs") -> None:
        self.mountpoint = mountpoint
        self.serves = serves
        self.process = subprocess.Popen(
            [
                sys.executable,
                "-X",
                "faulthandler",
                "-m",
                f"tests.integration.{serves}_server",
                str(mountpoint),
                *options,
            ],
            cwd=ROOT_DIRECTORY,
            stdout=subprocess.PIPE,
        )
        assert self.process.stdout is not None
        assert self.process.stdout.readline() == b"mounted\n"

    def kill(self) -> None:
        self.process.send_signal(signal.SIGKILL)
        self.process.communicate()

    def unmount(self) -> dict[str, Any]:
        """The statistics of its session."""
        unmount(str(self.mountpoint), lazy=False)
        try:
            output, _ = self.process.communicate(timeout=60)
        except subprocess.TimeoutExpired:
            self.process.send_signal(signal.SIGABRT)  # prints what each thread does
            raise
        assert self.process.returncode == 0
        return json.loads(output)  # type: ignore[no-any-return]

    def close(self) -> None:
        if self.process.poll() is None:
            self.kill()


def serve(
    mountpoint: Path,
    story: Callable[[Mount, MemoryFilesystem], Awaitable[None]],
    *,
    entry_valid_ns: int = 0,
    attr_valid_ns: int = 0,
    may_reply: Callable[[], bool] | None = None,
    limits: FuseLimits | None = None,
) -> None:
    """Mounts in this process and runs the story beside the server; system calls of the story go through threads (only
    those that let go of the interpreter) or through another process (`python`)."""

    async def run() -> None:
        made: list[MemoryFilesystem] = []

        def make(notifier: Any) -> MemoryFilesystem:
            made.append(MemoryFilesystem(notifier, entry_valid_ns=entry_valid_ns, attr_valid_ns=attr_valid_ns))
            return made[0]

        options = Options(limits=limits or FuseLimits())
        async with await mount(make, str(mountpoint), options, may_reply=may_reply) as mounted:
            await asyncio.wait_for(story(mounted, made[0]), 120)
        assert made[0].destroyed

    uvloop.run(run())


async def python(code: str, *arguments: object) -> asyncio.subprocess.Process:
    return await asyncio.create_subprocess_exec(
        sys.executable, "-c", code, *map(str, arguments), stdin=asyncio.subprocess.PIPE, stdout=asyncio.subprocess.PIPE
    )


async def ended(process: asyncio.subprocess.Process) -> bytes:
    """Closes its input, waits for its end and returns what it printed."""
    assert process.stdin is not None
    assert process.stdout is not None
    process.stdin.close()
    output = await process.stdout.read()
    await process.wait()
    return output
