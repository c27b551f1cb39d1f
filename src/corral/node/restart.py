"""The planned restart of corrald, during which the mounts of the node stay (docs/guide/upgrade.md).

    check -> refuse new participants -> end programs and the lock service -> the mounts hand over -> leave

The lock service ends before the mounts pause. Otherwise a program could begin a write under one of its locks, lose the
lock during the pause, and have that write carried out afterwards.

  RESTART-20  A restart that is refused by its checks ends no participant, and a node whose restart has failed admits
              participants again.
  RESTART-21  The node keeps its membership, and with it the lease, until each mount has handed over or its time is up.
"""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any, Final, final

from corral.base.errors import ClusterError
from corral.base.time import MILLISECOND, SECOND, Instant
from corral.base.version import VERSION
from corral.base.world import ProcessId
from corral.ipc.answers import RESTART_NODE, RestartBegun
from corral.ipc.condition import Removal, lock_manager_in
from corral.ipc.log import Note
from corral.ipc.restart import BEGIN, CHECK, HAND_OVER_SECONDS, RESTART
from corral.node.local import Local
from corral.node.node import Node

ASK_AGAIN_NS: Final = 200 * MILLISECOND
LOOK_NS: Final = 5 * MILLISECOND  # Programs wait while corrald looks for the end of a hand-over.
HAND_OVER_NS: Final = (HAND_OVER_SECONDS + 5) * SECOND


class NoSuccessor(ClusterError):
    """The installed version would not start. With `keeps_mounts`, it could take the mounts over after a repair."""

    def __init__(self, sentence: str, *, keeps_mounts: bool = True) -> None:
        super().__init__(sentence)
        self.keeps_mounts: Final = keeps_mounts


async def _starts(_lock_managers: list[str]) -> None:
    """Stands for the test of a version that starts."""


@final
class Restart:
    """Restarts one incarnation. `try_installed` gets the lock managers of the mounts, without the default one, and
    raises NoSuccessor. The program around the node starts the installed version when the node has ended with
    `Node.restarts`."""

    def __init__(
        self,
        node: Node,
        ask_to_end: Callable[[ProcessId], None],
        try_installed: Callable[[list[str]], Awaitable[None]] = _starts,
    ) -> None:
        self._node = node
        self._world = node.world
        self._supervisor = node.supervisor
        self._ask_to_end = ask_to_end
        self._try_installed = try_installed
        self._running: asyncio.Task[RestartBegun | ClusterError] | None = None
        self._leaving: asyncio.Task[None] | None = None
        node.answers.add({RESTART_NODE.what: self._answer})

    async def _answer(self, arguments: dict[str, Any]) -> RestartBegun:
        force = arguments.get("force", False)
        if not isinstance(force, bool):
            raise ClusterError("the argument force of a restart is true or false")
        return await self.begin(force=force)

    async def begin(self, *, force: bool) -> RestartBegun:
        """Returns when the mounts have begun to hand over; the node then leaves by itself. Raises ClusterError with the
        objections. With `force` it goes on, and stops the mounts that object. A second call joins the first one."""
        if self._running is None:
            self._running = self._world.spawn(self._attempt(force), "begin a restart")
        result = await asyncio.shield(self._running)
        if isinstance(result, ClusterError):
            raise result
        return result

    async def wait_handed_over(self) -> None:
        """Returns when a restart that has begun has asked the cluster for its leave."""
        if self._leaving is not None:
            await asyncio.shield(self._leaving)

    async def _attempt(self, force: bool) -> RestartBegun | ClusterError:
        try:
            return await self._begin(force)
        except ClusterError as error:
            self._running, self._supervisor.restarting = None, False
            self._log(f"corrald does not restart: {error}")
            return error

    async def _begin(self, force: bool) -> RestartBegun:
        supervisor, takes_mounts = self._supervisor, True
        chosen = {lock_manager_in(local.mount.options) for local in self._mounts() if local.mount is not None}
        try:
            await self._try_installed(sorted(chosen - {""}))
        except NoSuccessor as error:
            if not force:
                raise
            self._log(str(error))
            takes_mounts = error.keeps_mounts
        able, objections = await self._check()
        if objections and not force:
            raise ClusterError(f"{'; '.join(objections)}. With --force, the programs of such a mount get errors")
        self._log("corrald restarts" + "".join(f"; by force, although {each}" for each in objections))
        supervisor.restarting = True
        mounts, able = self._mounts(), able if takes_mounts else []
        await supervisor.end_others(self._ask_to_end, able)
        kept = [local for local in able if await self._hand_over(local, force)]
        self._require_member()
        self._leaving = self._world.spawn(self._leave(kept), "leave for a restart")
        stopped = [local for local in mounts if local not in kept]
        return RestartBegun(VERSION, self._node.me.incarnation, _mountpoints(kept), _mountpoints(stopped))

    # -- the checks

    async def _check(self) -> tuple[list[Local], list[str]]:
        """Returns the mounts that can hand over, and the objections. It waits up to `recover` for their end, because
        the restart of another node causes some."""
        deadline = self._patience()
        while True:
            mounts = self._mounts()
            answers = [await self._ask(local, CHECK) for local in mounts]
            self._require_member()
            objections = list(filter(None, (self._quorum_objection(), *answers)))
            if mounts != self._mounts():
                objections.append("a mount begins or ends at this moment")
            if not objections or self._world.now() >= deadline or not all(local.restarts for local in mounts):
                return [local for local, answer in zip(mounts, answers, strict=True) if not answer], objections
            await self._world.sleep_until(self._world.now() + ASK_AGAIN_NS)

    def _patience(self) -> Instant:
        return self._world.now() + self._node.timing.recover_ns

    def _require_member(self) -> None:
        if self._supervisor.leaving:
            raise ClusterError("this node is leaving the cluster; start its corrald when it has ended")

    def _mounts(self) -> list[Local]:
        """All nodes ask in the order of the filesystems. Otherwise two restarts could each wait for the other one."""
        mounts = [local for local in self._supervisor.living() if local.mount is not None]
        return sorted(mounts, key=lambda local: sorted(local.groups))

    async def _ask(self, local: Local, what: str) -> str:
        """Returns the objection of a mount, or ""."""
        name = f"the mount {_mountpoints([local])[0]}"
        if not local.restarts:
            return f"{name} is served by an earlier version, which cannot keep it: unmount it first"
        try:
            await self._node.control.inquiries.ask(local, RESTART, what, {})
        except ClusterError as error:
            return f"{name} cannot be kept: {error}"
        return ""

    def _quorum_objection(self) -> str:
        """Returns why the cluster might not get its quorum back with the next incarnation, or ""."""
        node, view = self._node, self._node.view
        if view is None or not view.quorate or node.agreement.membership.can_spare(node.me):
            return ""
        if silent := node.agreement.membership.not_voting():
            return f"the quorum needs this node, because node {node.names.label(silent[0])} does not vote yet"
        if len(view.members) < len(node.config.nodes) and node.config.cman.two_node and not node.config.deciding_disk:
            return "this node works alone, and would wait for the other one after its start: start that one first"
        return ""

    # -- the hand-over

    async def _hand_over(self, local: Local, force: bool) -> bool:
        """Returns whether the mount has begun. If it refuses and the restart is given up, the mounts that have begun
        come back under this corrald."""
        deadline = self._patience()
        while objection := await self._ask(local, BEGIN):
            self._require_member()
            if self._world.now() >= deadline or local not in self._mounts():
                if not force:
                    raise ClusterError(f"{objection}. The lock service of the node starts again")
                self._log(f"{objection}; it is stopped")
                await self._supervisor.end_others(self._ask_to_end, [each for each in self._mounts() if each != local])
                return False
            await self._world.sleep_until(self._world.now() + ASK_AGAIN_NS)
        local.removal = local.removal or Removal.NODE  # The next corrald mounts it again if its guardian is killed.
        return True

    async def _leave(self, kept: list[Local]) -> None:
        """Decides RESTART-21. It waits for the end of the connections and not of the processes, because a thread of
        such a process may stay in the kernel until its successor serves."""
        supervisor, deadline = self._supervisor, self._world.now() + HAND_OVER_NS
        while left := [local for local in kept if local in supervisor.living()]:
            if self._world.now() >= deadline:
                for local in left:
                    supervisor.evict(local, f"it has not handed over in {HAND_OVER_NS // SECOND} s")
                break
            await self._world.sleep_until(self._world.now() + LOOK_NS)
        if not supervisor.leaving:
            await self._node.leave(restarts=True)

    def _log(self, sentence: str) -> None:
        self._node.event_log.add(Note("node", sentence))


def _mountpoints(mounts: list[Local]) -> list[str]:
    return [local.mount.mountpoint for local in mounts if local.mount is not None]
