"""Keeps a guardian beside the process that serves a mount, and passes the connection to it.

RESTART-26  A restart begins only beside a guardian that has started.
"""

import asyncio
import logging
import os
import sys
from typing import Final, final

import msgspec

from corral.fuse.restart.backlog import write_backlog
from corral.fuse.restart.ledger import FINAL, OVERFLOWED
from corral.fuse.servername import is_guardian
from corral.fuse.session import Session
from corral.fuse.syncing.block import DirtyBlock
from corral.gfs.cache.restartstate import RestartState
from corral.mount import succession
from corral.mount.succession import HandedOver, MountPoint, Orders
from corral.real import syscalls

PAUSE_S: Final = 0.1  # This is the time before a guardian is started again. It doubles each time.
PAUSE_MAX_S: Final = 30.0

log = logging.getLogger("corral.mount")


@final
class Guard:
    """Starts the guardian of a session. Raises OSError if that fails."""

    def __init__(self, session: Session, mount: MountPoint) -> None:
        self._session: Final = session
        self._ledger: Final = os.dup(session.ledger.fd)  # The session closes its own descriptor.
        self._orders: Final = Orders(
            mount, session.device.fd, self._ledger, -1, syscalls.pidfd_open(os.getpid()), os.getpid()
        )
        self._has_passed = False
        self._block: DirtyBlock | None = None
        self._guardian, self._channel = succession.start("corral.mount.guardian", self._orders)
        self._keeping: Final = asyncio.create_task(self._keep())
        session.leaves = self.leave

    async def _keep(self) -> None:
        pause = PAUSE_S
        while True:
            await self._channel.receive()  # A guardian sends nothing, so this is its end.
            log.warning("the guardian of this mount has ended, and is started again")
            await asyncio.sleep(pause)
            pause = min(2 * pause, PAUSE_MAX_S)
            if self._session.device.closed:
                return
            self._replace()

    def _replace(self) -> None:
        self._guardian.poll()
        try:
            self._guardian, self._channel = succession.start("corral.mount.guardian", self._orders)
        except OSError as error:
            log.error("the guardian of this mount cannot be started: %s", error)
        if self._block is not None and self._block.is_open:
            self.share(self._block)

    def share(self, block: DirtyBlock) -> None:
        """Gives the guardian the dirty block, and so each one that replaces it."""
        self._block = block
        block.name_user(self._guardian.pid)  # It may still be starting when this process is killed.
        self._channel.send(block.facts, [block.channel.fileno()])

    @property
    def has_started(self) -> bool:
        """Returns whether the guardian has finished its imports, which can fail during an installation (RESTART-26).
        If the mount were handed over before that, its mount point would end with such a failure."""
        return is_guardian(self._guardian.pid)

    def make_final(self) -> None:
        """Makes the mount point end with this process, unless it hands over."""
        os.pwrite(self._ledger, (1).to_bytes(8, sys.byteorder), 8 * FINAL)

    def _word(self, index: int) -> int:
        return int.from_bytes(os.pread(self._ledger, 8, 8 * index), sys.byteorder)

    def leave(self, reason: str) -> bool:
        """Leaves the connection to the guardian after a failure. Returns False if the mount point does not stay."""
        if self._has_passed:
            return True
        if self._word(FINAL) or self._word(OVERFLOWED) or not self._pass(succession.failed(reason), []):
            return False
        self._session.ledger.detach()
        return True

    def hand_over(self, state: RestartState, backlog: list[bytes]) -> bool:
        """Returns False if there is no guardian that could take the connection."""
        files = [succession.write_state(msgspec.msgpack.encode(state)), write_backlog(backlog)]
        return self._pass(HandedOver(state.deadline, state.grace), files)

    def _pass(self, message: succession.Message, fds: list[int]) -> bool:
        self._keeping.cancel()
        if not self._channel.send(message, fds):
            self._replace()
            if not self._channel.send(message, fds):
                return False
        self._has_passed = True
        return True

    def close(self) -> None:
        """Ends the guardian, unless it has to keep or to end the connection."""
        self._keeping.cancel()
        if not self._has_passed and self._session.closed.done() and not self._session.has_left:
            self._guardian.terminate()
