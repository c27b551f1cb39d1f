"""The process that serves a mount point after a restart or a failure. The guardian starts it.

    python -m corral.mount.successor MOUNTPOINT ORDERS

It joins as any mount does. Until it names itself in the ledger, it can fail without harm to the mount point.
"""

import asyncio
import logging
import os
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Final, final

import msgspec

from corral.api.gfs import ROOT
from corral.asking import connected
from corral.base.errors import ClusterError
from corral.base.text import encodable
from corral.fuse import protocol as p
from corral.fuse.coherence.notify import KernelNotifier
from corral.fuse.kernelusers import remember_loops
from corral.fuse.mount import Mount, served
from corral.fuse.mounttable import own_entry
from corral.fuse.restart import takeover
from corral.fuse.restart.backlog import head_of, read_backlog
from corral.fuse.restart.barred import Barred
from corral.fuse.restart.ledger import DEAD, DIRECTORY, FLAGS, RETIRED, SERVER, Ledger
from corral.fuse.servername import take_successor_name
from corral.fuse.syncing.block import BlockFacts, DirtyBlock
from corral.gfs.cache.restartstate import KernelState, KnownFile, OpenFile, RestartState
from corral.gfs.disk.device import Device
from corral.gfs.disk.superblock import MountRefused, read
from corral.mount import process, succession
from corral.mount.options import parse
from corral.mount.succession import Channel, Go, Orders, Ready, StateDamaged
from corral.participant.filesystem.gracekeeper import GraceLost
from corral.participant.filesystem.mount import NativeMount
from corral.real import systemd
from corral.real.world import RealWorld

CORRALD_S: Final = 15.0  # After this time without a new corrald, the guardian starts the code that is installed then.
POLL_S: Final = 0.02

log = logging.getLogger("corral.mount")


def kernel_state(ledger: Ledger) -> KernelState:
    """Returns the references of the kernel after a failure."""
    nodes, handles = ledger.nodes.rows(), ledger.handles.rows()
    return KernelState(
        [KnownFile(node, generation, lookups) for node, generation, lookups in nodes if generation != RETIRED],
        [
            OpenFile(handle, node, flags & FLAGS, bool(flags & DIRECTORY))
            for handle, node, flags in handles
            if not flags & DEAD
        ],
        [node for node, generation, _ in nodes if generation == RETIRED and node != ROOT],
        max(ledger.handles.at, default=0) + 1,
    )


@final
class Successor:
    """Implements `process.Succession`. Raises ClusterError if it cannot read the ledger or the state."""

    def __init__(self, orders: Orders, channel: Channel) -> None:
        self.mount: Final = orders.mount
        self.losses: Final = orders.losses
        self.is_planned: Final = orders.state >= 0
        self.block: DirtyBlock | None = None
        self._orders: Final = orders
        self._channel: Final = channel
        self._options: Final = parse([orders.mount.options], sloppy=True)
        self._ledger: Final = Ledger(orders.ledger)
        self._state = None if orders.state < 0 else _read_state(orders.state)
        self._backlog: list[bytes] = []

    async def prepare(self) -> None:
        """Waits until the disk and a new corrald answer. So a silent disk blocks no participant."""
        world, device = RealWorld("/nonexistent"), os.fsdecode(self.mount.device)
        try:
            superblock, _ = await read(Device(world, await world.disk(device, read_only=True)))
        except (OSError, MountRefused) as error:
            raise ClusterError(f"{device} cannot be read: {getattr(error, 'strerror', None) or error}") from None
        finally:
            await world.close()
        if (superblock.name, superblock.uuid) != (self.mount.filesystem, self.mount.uuid):
            raise ClusterError(f"{device} has another filesystem now, and not {self.mount.filesystem}")
        with suppress(TimeoutError):
            async with asyncio.timeout(CORRALD_S):
                while not await self._is_new_corrald():  # noqa: ASYNC110
                    await asyncio.sleep(POLL_S)

    async def _is_new_corrald(self) -> bool:
        with suppress(ClusterError):
            async with connected(os.fsdecode(self.mount.socket)) as client:
                return client.identity.me.incarnation != self.mount.incarnation
        return False

    async def take_over(
        self, world: RealWorld, native: NativeMount, notifier: KernelNotifier, may_reply: Callable[[], bool]
    ) -> Mount:
        assert native.filesystem is not None
        state, ledger = self._state, self._ledger
        if native.superblock.uuid != self.mount.uuid:
            raise ClusterError(f"its device has another filesystem now, and not {self.mount.filesystem}")
        if state is not None:
            await native.restarting.take_locks(state, lambda: succession.void_state(self._orders.state))
        elif self._orders.abandoned:
            native.restarting.abandon(self._orders.abandoned)
        self._backlog = await self._ask_for_connection(world)
        ledger.load()
        if state is None:
            remember_loops(ledger, self.mount.connection)
        ledger.requests.clear()  # All others are answered, and the guardian still has the backlog.
        for _, opcode, unique, *_ in map(head_of, self._backlog):
            if opcode != p.INTERRUPT:
                ledger.requests.add(unique)
        native.restarting.resume(kernel_state(ledger) if state is None else state.kernel)
        self._state = None
        path, source = os.fsdecode(self.mount.mountpoint), os.fsdecode(self.mount.device)
        entry = own_entry(self.mount.connection, path, source)
        mounted = served(
            native.filesystem, notifier, self._orders.fuse, entry, may_reply=may_reply, polling=world.polling,
            ledger=ledger,
        )  # fmt: skip
        barred = Barred(ledger, kills=self._options.kills)
        mounted.session.barred = barred if barred.is_needed else None
        return mounted

    async def _ask_for_connection(self, world: RealWorld) -> list[bytes]:
        self._channel.send(Ready(takes_block=True))
        message, fds = await self._channel.receive()
        if isinstance(message, BlockFacts):
            self.block = DirtyBlock(message, fds[0])
            message, fds = await self._channel.receive()
        if isinstance(message, Go):
            backlog = read_backlog(fds[0])
            os.close(fds[0])
            return backlog
        if self._orders.backlog >= 0 and world.now() < self._orders.deadline:
            return read_backlog(self._orders.backlog)  # The guardian has died, and had read no request.
        raise ClusterError("its guardian has ended; unmount it, and mount it again")

    def commit(self, mounted: Mount) -> None:
        self._ledger.words[SERVER] = os.getpid()
        self._channel.close()
        for fd in (self._orders.state, self._orders.backlog):
            if fd >= 0:
                os.close(fd)
        backlog, self._backlog = self._backlog, []
        takeover.resume(mounted.session, backlog)

    def serve(self) -> None:
        asyncio.run(self.prepare())
        mount = self.mount
        socket, device, mountpoint = map(os.fsdecode, (mount.socket, mount.device, mount.mountpoint))
        process.serve_here(socket, device, mountpoint, self._options, self)


def _read_state(fd: int) -> RestartState:
    try:
        return msgspec.msgpack.decode(succession.read_state(fd), type=RestartState)
    except msgspec.DecodeError as error:
        raise StateDamaged(f"the state of its restart is damaged ({error})") from None


def main() -> None:
    take_successor_name()
    orders = succession.read_orders()
    channel = Channel(orders.channel)
    systemd.start_logging("corral-mount", mountpoint=encodable(os.fsdecode(orders.mount.mountpoint)))
    began = time.monotonic()
    try:
        Successor(orders, channel).serve()
    except ClusterError as error:
        if isinstance(error, (StateDamaged, GraceLost)):
            succession.void_state(orders.state)
        if channel.send(succession.failed(str(error))):
            log.error("this process cannot take the mount over after %.1f s: %s", time.monotonic() - began, error)
        sys.exit(1)


if __name__ == "__main__":
    main()
