"""Stands in for the session while a mount has no process after a failure. The guardian runs it.

It answers the requests of the dead process and of barred programs with EIO, and drops the kernel's caches. All other
requests wait for the next process, except a `stat` of the root (FUSE-32). Their callers can be killed.
"""

import asyncio
import errno
import os
import threading
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Any, Final, final

from corral.api.gfs import ROOT
from corral.fuse import protocol as p
from corral.fuse import replies
from corral.fuse.device import FuseDevice
from corral.fuse.interrupts import Signalled
from corral.fuse.negotiation import FuseLimits
from corral.fuse.readreplies import ReadReplies, is_direct_read
from corral.fuse.restart.backlog import head_of
from corral.fuse.restart.barred import Barred
from corral.fuse.restart.ledger import Ledger
from corral.fuse.restart.losses import changed_files, count_loss, open_generations, remember_files, remember_sessions
from corral.fuse.restart.lossmark import LossMark
from corral.fuse.restart.victims import Losses, Victims, find_victims, mark_losses
from corral.fuse.rootstat import RootStats
from corral.real.proc.procfs import name_of
from corral.real.proc.tree import ticks_now

HELD_MAX: Final = 1 << 16  # While so many requests wait here, further ones wait in the kernel.
TURN_REQUESTS: Final = 256
# The ledger has no opcodes, so all reads of the dead process can precede the WRITE for which their replies wait.
REPLY_THREADS: Final = 4096
STALLED_S: Final = 0.2  # After this time, the reads fail for which an invalidation may wait.


@final
class StandIn:
    """Serves the connection `fd` with the number `connection`, whose ledger is loaded."""

    def __init__(self, fd: int, connection: int, ledger: Ledger, *, kills: bool) -> None:
        self.barred: Final = Barred(ledger, kills=kills)
        self._loop: Final = asyncio.get_running_loop()
        self._device: Final = FuseDevice(fd, FuseLimits().max_write)
        self.read_replies: Final = ReadReplies(self._loop, self._device, threads=REPLY_THREADS)
        self._connection: Final = connection
        self._ledger: Final = ledger
        self._kills: Final = kills
        self._held: Final[dict[int, bytes]] = {}  # These are by their numbers, in the order of their arrival.
        self._signalled: Final = Signalled(self._loop, self._killed)
        self._signalled.is_frozen = lambda _unique: True  # No request has begun.
        self.root_stats: Final = RootStats(self._loop, self._held.__contains__, self._answer_instead)
        self.mark: Final = LossMark()
        self.is_serving = False
        self.has_losses = True  # A program may have lost data or a lock. `begin` finds that out.

    async def begin(self, passed: list[bytes], *, has_crashed: bool) -> None:
        """Returns when the kernel has dropped its caches. `passed` has the requests of a restart that has failed."""
        ledger = self._ledger
        # This comes before the first error, because a program that gets one may close its files and go on.
        await self._count_losses()
        ledger.release_queued()
        if has_crashed:
            self.fail_unanswered()
        ledger.requests.clear()
        for request in passed:
            self._device.take(memoryview(request))
            self._serve(len(request))
        self.resume()
        opened = dict.fromkeys(node for _, node, _ in ledger.handles.rows())
        await self._invalidate(0, opened, [ROOT, *(node for node in ledger.nodes.at if node not in opened)])

    async def _count_losses(self) -> None:
        """Bars the processes that may have lost data or a lock, and records the files that have lost changes."""
        ledger, since = self._ledger, ticks_now()
        changed = changed_files(ledger)
        has_lost_data = remember_files(ledger)
        generations = open_generations(ledger)
        losses = mark_losses(ledger)
        victims = await self._find_victims(losses)
        for number in victims.mapped & generations.keys():  # Only the kernel knows whether their pages have changed.
            ledger.lost.put(number, generations[number], 0)
        if has_lost_data or victims.mapped:
            count_loss(ledger, len(changed | victims.mapped), int(time.time()))
            remember_sessions(ledger, [process.session for process in victims.processes.values()], ticks_now())
        self.has_losses = has_lost_data or any(losses)
        self.barred.bar_victims(victims.holders, victims.processes, since)
        ledger.writers.clear()

    def fail_unanswered(self) -> None:
        """Answers the requests that the dead process has read. They are never carried out again."""
        for unique in self._ledger.unanswered():
            if unique not in self._held and unique not in self.read_replies.expected:
                self._reply(unique, errno.EIO, may_wait=True)

    def fail_held(self, chosen: Callable[[int], bool] = lambda _opcode: True) -> None:
        """Answers waiting requests with EIO, because they hold a lock of the kernel for which a notification waits."""
        for unique, request in list(self._held.items()):
            if chosen(head_of(request)[1]) and head_of(request)[1] != p.INTERRUPT:
                self._end(unique, errno.EIO)

    async def pause(self) -> list[bytes]:
        """Stops serving, and returns the waiting requests for the next process. First the kernel drops the attributes
        again, because it can have applied a reply of the dead process after the first time."""
        await self._invalidate(-1, [ROOT, *self._ledger.nodes.at])
        self.is_serving = False
        self._signalled.threads.clear()
        self._pace()
        return list(self._held.values())

    def resume(self) -> None:
        self.is_serving = True
        self._pace()

    def _pace(self) -> None:
        if self.is_serving and len(self._held) < HELD_MAX:
            self._loop.add_reader(self._device.fd, self._readable)
        else:
            self._loop.remove_reader(self._device.fd)

    async def _find_victims(self, losses: Losses) -> Victims:
        return await asyncio.to_thread(find_victims, self._connection, losses, behind_loops=self._kills)

    def _drop(self, offset: int, nodes: Iterable[int]) -> Callable[[], bool]:
        """Begins to invalidate these nodes. The returned function shows whether that is still under way."""

        def drop() -> None:
            for node in nodes:
                with suppress(OSError):
                    os.write(self._device.fd, replies.inval_inode(node, offset, 0))

        thread = threading.Thread(target=drop, daemon=True)
        thread.start()
        return thread.is_alive

    async def _invalidate(self, offset: int, *lists: Iterable[int]) -> None:
        drops = [self._drop(offset, nodes) for nodes in lists]
        stalled = self._loop.time() + STALLED_S
        while any(is_under_way() for is_under_way in drops):
            await asyncio.sleep(0.002)
            if offset >= 0 and self._loop.time() > stalled:
                stalled = self._loop.time() + STALLED_S / 10
                self.fail_held(lambda opcode: opcode == p.READ)

    # --- requests ----------------------------------------------------------------------------------------------------

    def _readable(self) -> None:
        for _ in range(TURN_REQUESTS):
            try:
                length = self._device.receive()
            except OSError:  # The guardian sees the end of the connection by itself.
                self._loop.remove_reader(self._device.fd)
                return
            if not length:
                break
            self._serve(length)
        if len(self._held) >= HELD_MAX:
            self._pace()

    def _serve(self, length: int) -> None:
        device = self._device
        _, opcode, unique, node, _, _, thread, extensions, _ = p.HEADER.unpack_from(device.header)
        body = p.decode(opcode, length - 8 * extensions, device.header, device.data) if opcode < p.OPCODES else None
        if body is None:
            self._reply(unique, errno.ENOSYS)  # The session does not support it either.
        elif opcode in (p.FORGET, p.BATCH_FORGET):
            for each, lookups in body if opcode == p.BATCH_FORGET else [(node, body[0])]:
                self._ledger.forget(each, lookups)
        elif opcode == p.INTERRUPT:
            self._interrupt(body[0], device.request(length))
        elif (marking := self.mark.reply(opcode, node, thread)) is not None:
            self._reply(unique, *marking)
        elif (error := self._result(opcode, thread, body)) is not None:
            self._reply(unique, error, may_wait=is_direct_read(device.header))
        else:
            self._held[unique] = device.request(length)
            if opcode == p.GETATTR and node == ROOT:
                self.root_stats.watch(unique, thread)

    def _result(self, opcode: int, thread: int, body: tuple[Any, ...]) -> int | None:
        """Returns the errno of the reply, or None if the request must wait."""
        if self.barred.refuses(opcode, thread, body):
            return errno.EIO
        if opcode in (p.RELEASE, p.RELEASEDIR):
            self._ledger.handles.remove(body[0])
            return 0
        if opcode in (p.FLUSH, p.DESTROY):
            return 0  # No lock is left, and a process must be able to end.
        if opcode == p.SYNCFS:
            return errno.EIO  # Waiting would save nothing, and would hold up every sync(2) of the machine.
        # umount(8) examines the mount point first, and looks into the mount table after an error.
        return errno.EIO if opcode in (p.GETATTR, p.STATFS) and name_of(thread) == b"umount" else None

    def _interrupt(self, unique: int, report: bytes) -> None:
        request = self._held.get(unique)
        if request is None:
            return
        head = head_of(request)
        if head[1] == p.SETLKW:
            self._end(unique, errno.EINTR)
        else:
            self._held[unique | 1] = report
            self._signalled.add(unique, head[1], head[6])

    def _killed(self, unique: int) -> None:
        self._end(unique, errno.EINTR)

    def _answer_instead(self, unique: int, payload: bytes) -> None:
        if self.is_serving:
            self._end(unique, 0, payload)
        else:  # A successor has the request, but it may still fail.
            self.root_stats.watch(unique, head_of(self._held[unique])[6])

    def _end(self, unique: int, error: int, payload: bytes = b"") -> None:
        request = self._held.pop(unique, b"")
        self._held.pop(unique | 1, None)
        self._signalled.remove(unique)
        self._reply(unique, error, payload, may_wait=is_direct_read(request))
        if len(self._held) >= HELD_MAX - TURN_REQUESTS:
            self._pace()

    def _reply(self, unique: int, error: int, payload: bytes = b"", *, may_wait: bool = False) -> None:
        reply = replies.error(unique, error) if error else replies.reply(unique, payload)
        if may_wait:  # FUSE-41
            self.read_replies.send(unique, reply)
        else:
            with suppress(OSError):  # It has been answered, or the connection has ended.
                self._device.send(reply)
