"""The dirty block, as the process of a mount and its guardian use it (docs/internals/design/fuse/sync.md)."""

import asyncio
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Awaitable, Callable
from contextlib import ExitStack, suppress
from typing import Final, final

import msgspec

from corral.fuse import protocol as p
from corral.fuse import replies
from corral.fuse.mounting import MountError, hold_namespace, mount_hidden_file
from corral.fuse.mounttable import number_of
from corral.fuse.negotiation import minimal_init, offered_flags
from corral.fuse.syncing import program
from corral.fuse.syncing.program import ANSWER, ENDED, HOLDER_NAME, QUESTION, SERVER_NAME, USER
from corral.real.proc import procfs

START_S: Final = 60.0  # The processes must have a loop device within this time.
WATCH_S: Final = 1.0  # A killed holder may wait in the kernel for the server, and then closes no descriptor.
_INIT_BUFFER: Final = 1 << 16


class NoBlock(MountError):
    """This host cannot make a dirty block. The text is the cause."""


class BlockFacts(msgspec.Struct, frozen=True, tag="block"):
    """`device` is the kernel's number of the loop device. As a message, this comes with the channel to the server."""

    device: int
    server: int
    holder: int


@final
class DirtyBlock:
    """One descriptor of the channel to the server. The block ends when no living process has one any more."""

    def __init__(self, facts: BlockFacts, channel: int) -> None:
        self.facts: Final = facts
        self.channel: Final = socket.socket(fileno=channel)
        self.channel.set_inheritable(False)
        self.channel.setblocking(False)
        self.name_user(os.getpid())

    def name_user(self, pid: int) -> None:
        """Makes syncs wait for an answer for as long as this process lives."""
        with suppress(OSError):  # The block has ended.
            self.channel.send(ANSWER.pack(USER, pid))

    @property
    def is_lost(self) -> bool:
        """Returns whether the server or the holder has ended."""
        named = (self.facts.server, SERVER_NAME), (self.facts.holder, HOLDER_NAME)
        return any(procfs.shows_end(procfs.fields_of(pid)) or procfs.name_of(pid) != it.encode() for pid, it in named)

    @property
    def is_open(self) -> bool:
        return self.channel.fileno() >= 0

    async def serve(self, commit: Callable[[], Awaitable[int]]) -> None:
        """Answers each sync with the result of `commit`, which is 0 or an errno. Returns when the server or the holder
        is lost. All syncs wait from then on, until `end`."""
        tasks = [asyncio.create_task(self._answer(commit)), asyncio.create_task(self._watch())]
        try:
            done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            done.pop().result()
        finally:
            for task in tasks:
                task.cancel()

    async def _answer(self, commit: Callable[[], Awaitable[int]]) -> None:
        answered = ENDED
        with suppress(ConnectionError):
            while question := await asyncio.get_running_loop().sock_recv(self.channel, QUESTION.size):
                if (number := QUESTION.unpack(question)[0]) != answered:
                    self.channel.send(ANSWER.pack(number, await commit()))
                    answered = number

    async def _watch(self) -> None:
        """A stopped process would hold every sync(2) of the host, so it is continued."""
        while not self.is_lost:
            for pid in (self.facts.server, self.facts.holder):
                if procfs.fields_of(pid)[:1] == [b"T"]:
                    with suppress(ProcessLookupError):
                        os.kill(pid, signal.SIGCONT)
            await asyncio.sleep(WATCH_S)

    def end(self, *, is_durable: bool) -> None:
        """Ends the block for all processes of the mount. Syncs that wait fail, unless all changes are durable."""
        with suppress(OSError):  # It has ended already.
            if is_durable:
                self.channel.send(ANSWER.pack(ENDED, 0))
            self.channel.shutdown(socket.SHUT_RDWR)


def start(mountpoint: str) -> DirtyBlock | None:
    """Starts a dirty block, and blocks meanwhile. Returns None if the kernel passes syncs on by itself. Every sync(2)
    of the host waits from now on until the block is served. Raises NoBlock."""
    try:
        with ExitStack() as descriptors:
            connection, file = mount_hidden_file()
            descriptors.callback(os.close, connection)
            descriptors.callback(os.close, file)
            return None if _agree(connection) & p.HAS_SYNCFS else _start_processes(mountpoint, connection, file)
    except OSError as error:
        raise NoBlock(f"its hidden file cannot be mounted: {error.strerror}") from None


def _agree(connection: int) -> int:
    """Answers the INIT that the mount has queued, and returns the flags that the kernel offers."""
    request = os.read(connection, _INIT_BUFFER)
    offered = int.from_bytes(request[p.HEADER_SIZE + 12 : p.HEADER_SIZE + 16], sys.byteorder)
    os.write(connection, replies.reply(p.HEADER.unpack_from(request)[2], minimal_init(program.SIZE)))
    return offered_flags(offered, request[p.HEADER_SIZE + 16 :])


def _start_processes(mountpoint: str, connection: int, file: int) -> DirtyBlock:
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET | socket.SOCK_NONBLOCK)
    with ours, theirs:
        fds = (connection, file, theirs.fileno())
        try:
            printed = subprocess.run(
                [sys.executable, "-I", "-S", program.__file__, mountpoint, *map(str, fds)], stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE, pass_fds=(*fds, hold_namespace()), cwd="/", start_new_session=True,
                timeout=START_S, check=False,
            ).stdout  # fmt: skip
        except (OSError, subprocess.TimeoutExpired) as error:
            raise NoBlock(f"its processes cannot be started: {error}") from None
        if not printed[:1].isdigit():
            raise NoBlock(os.fsdecode(printed) or "its processes have ended at their start")
        device, server, holder = map(int, printed.split())
        return DirtyBlock(BlockFacts(number_of(device), server, holder), ours.detach())


def is_installed() -> bool:
    """Returns whether the version that a new process would run has dirty blocks. It need not be this one.
    An import of the package would prove nothing, because a removal can leave its directory with cached code."""
    argv = [sys.executable, "-P", "-c", f"import {program.__name__}"]
    return subprocess.run(argv, capture_output=True, cwd="/", check=False).returncode == 0


def may_start() -> bool:
    """Returns whether this process may make loop devices, without making one."""
    with suppress(OSError), open(program.LOOP_CONTROL, "rb"):
        return os.geteuid() == 0
    return False
