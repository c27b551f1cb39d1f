"""Without a lease, a program that changes nothing can exit, and `kill -9` ends it (FUSE-42, FUSE-43)."""

import asyncio
import os
import signal
import subprocess
import sys
import tempfile
from contextlib import suppress
from pathlib import Path

import pytest

from corral.fuse import interrupts
from tests.integration.fuse_support import mountpoint_in, serve
from tests.support.real import forked
from tests.support.real.stories import Mounted, until

pytestmark = [pytest.mark.fuse, pytest.mark.root]

# Each program has `file` open, and makes its call when the lease has ended.
PROGRAM = """
import mmap, os, select, sys
os.chdir(sys.argv[1])
file, directory, direct = os.open("file", os.O_RDWR), os.open(".", 0), os.open("file", os.O_DIRECT)
print(flush=True)
sys.stdin.readline()
"""
EXITING = ("pass", "os.isatty(file)", "select.select([file], [], [])", "os.close(directory)")
DIRECT_READ = "os.readv(direct, [mmap.mmap(-1, 4096)])"
WAITING = (
    "sys.stdin.readline()",
    "os.listdir('.')",
    "os.listdir(directory)",
    "os.open('file', os.O_RDONLY)",
    "os.open(f'/proc/self/fd/{file}', os.O_WRONLY)",
    "os.open(f'/proc/self/fd/{directory}', os.O_RDONLY)",
    "os.statvfs('.')",
    "os.fstat(file)",
    "os.read(file, 1)",
    DIRECT_READ,
    "mmap.mmap(file, 4096)[0]",
    "os.lseek(file, 0, os.SEEK_HOLE)",
    "os.fsync(file)",
)


def start(mount, call, program=PROGRAM):
    """Each program gets a directory of its own. Otherwise some would wait in the kernel for the locks of others."""
    pipe, directory = subprocess.PIPE, Path(tempfile.mkdtemp(dir=mount))
    with (directory / "file").open("wb", 0) as file:
        file.write(bytes(8192))
        os.fsync(file.fileno())
    process = subprocess.Popen([sys.executable, "-ISc", program + call, directory], 0, stdin=pipe, stdout=pipe)
    with process.stdout:
        assert process.stdout.readline() == b"\n"
    return process


def kill(programs):
    """Returns the calls of the programs that remain."""
    for process in programs.values():
        process.kill()
        process.stdin.close()
    with suppress(AssertionError):
        until(lambda: all(each.poll() is not None for each in programs.values()), "the programs to end", 10)
    return [call for call, process in programs.items() if process.poll() is None]


@pytest.fixture
def mountpoint(tmp_path):
    yield from mountpoint_in(tmp_path)


def test_no_call_that_changes_nothing_keeps_its_program(mountpoint, monkeypatch):
    monkeypatch.setattr(interrupts, "SWEEP_S", 0.05)
    may_reply = [True]

    async def story(mounted, _filesystem):
        programs = {call: await asyncio.to_thread(start, mountpoint, call) for call in (*EXITING, *WAITING)}
        may_reply[0] = False
        try:
            for process in programs.values():
                process.stdin.write(b"\n")
            for call in EXITING:
                assert await asyncio.to_thread(programs[call].wait, 10) == 0, call
            async with asyncio.timeout(30):  # The first program waits for its input instead.
                while len(mounted.session.requests.listed()) < len(WAITING) - 1:  # noqa: ASYNC110
                    await asyncio.sleep(0.01)
            assert await asyncio.to_thread(kill, programs) == []
        finally:
            may_reply[0] = True
            await asyncio.to_thread(kill, programs)
        await asyncio.to_thread(until, lambda: not mounted.session.operations.opened, "all handles to return", 10)

    serve(mountpoint, story, may_reply=lambda: may_reply[0])


def test_any_fatal_signal_ends_a_program_that_has_a_lock(mountpoint):
    """The kernel ignores a later `kill -9`, because the process has begun to exit."""
    may_reply = [True]

    async def story(_mounted, _filesystem):
        locking = PROGRAM.replace("print(", "os.lockf(file, os.F_LOCK, 0); print(")
        for number in (signal.SIGKILL, signal.SIGTERM):
            with await asyncio.to_thread(start, mountpoint, "", locking) as holder:
                may_reply[0] = False
                try:
                    holder.send_signal(number)
                    assert await asyncio.to_thread(holder.wait, 10) == -number, "FUSE-43"
                finally:
                    may_reply[0] = True
                    await asyncio.to_thread(holder.wait)

    serve(mountpoint, story, may_reply=lambda: may_reply[0])


@pytest.mark.slow
def test_without_a_quorum_explain_names_the_programs_and_each_can_be_killed(tmp_path):
    mounted = Mounted(tmp_path / "c")
    try:
        mounted.restore()
        programs = {call: start(mounted.mount(1), call) for call in (WAITING[0], "os.listdir('.')", DIRECT_READ)}
        locking = PROGRAM.replace("print(", "os.lockf(file, os.F_LOCK, 0); print(")
        programs["holder"] = holder = start(mounted.mount(1), "os.close(file)", locking)
        for node in (2, 3):
            mounted.cluster.pause(node)
        until(lambda: not mounted.status(1)["quorate"], "node 1 to lose its quorum")
        for process in programs.values():
            process.stdin.write(b"\n")

        def explained():
            return forked.run("explain", "--socket", mounted.layout.node(1).socket, timeout=60).stdout

        waiting = [programs["os.listdir('.')"], programs[DIRECT_READ], holder]
        until(lambda: (text := explained()) and all(f"pid {each.pid} " in text for each in waiting), "their waits")
        assert kill(programs) == []
    finally:
        mounted.end()
