"""Agent `process`: fences nodes that are processes of one machine (`corral up`) by killing them. Proof: KILLED.

Its input. `identities(victim)` lists every known process of that incarnation: its corrald (from its hello) and its
participants (from their ordered joins), each with pid, start time and boot id; None when nothing is known. For a victim
of incarnation 0 (a node that was missing when the cluster first formed) it lists the known processes of all
incarnations of that node that have ended. The victim itself need not answer. A process in which a newer incarnation was
met is not listed: a corrald that was left out continues in the same process after its older incarnation has ended.

Its conclusions. A pid has a meaning only under the kernel from which it was read, so the boot id must be the current
one. Another boot id means either an earlier boot of this machine, in which case the process is gone, or another
machine, which this agent cannot reach. A boot id alone cannot distinguish them, so the device's parameter `machine` has
the machine identity (/etc/machine-id) of the machine on which all nodes run. Only if that is this machine does another
boot id count as gone. Without the parameter another boot id is an error, and a `machine` other than this one always is.
"""

from collections.abc import Callable
from typing import Final

from corral.api.fence import KILLED
from corral.base.errors import FenceError
from corral.base.ids import NodeId, NodeIncarnation
from corral.base.world import Processes, ProcessId

Identities = Callable[[NodeIncarnation], list[ProcessId] | None]

SWEEPS_MAX: Final = 8  # times that killing may reveal processes that were not known before


class ProcessAgent:
    """Kills the processes that `identities` lists. They belong to the victim incarnation and not to a newer one."""

    proof = KILLED

    def __init__(self, process: Processes, identities: Identities, *, machine_id: str = "", machine: str = "") -> None:
        self._process = process
        self._identities = identities
        self._machine_id = machine_id
        self._machine = machine

    async def off(self, victim: NodeIncarnation) -> None:
        seen: set[ProcessId] = set()
        for _sweep in range(SWEEPS_MAX):
            listed = self._reachable(victim)
            if seen.issuperset(listed):
                break
            seen.update(listed)
            for process in listed:
                self._process.kill(process)
            for process in listed:
                await self._process.wait_gone(process)
        else:
            raise FenceError(f"new processes of node {victim.node} appeared while it was being killed")
        left = [process.pid for process in sorted(seen) if not self._process.is_gone(process)]
        if left:
            raise FenceError(f"processes {left} of node {victim.node} are still there after SIGKILL")

    async def on(self, victim: NodeIncarnation) -> None:
        raise FenceError(f"agent process cannot start node {victim.node}: use `corral node start {victim.node}`")

    async def status(self, victim: NodeIncarnation) -> bool | None:
        listed = self._reachable(victim)
        if any(self._process.identify(process.pid) == process for process in listed):
            return True
        for process in listed:
            await self._process.wait_gone(process)
        return False

    def check(self, node: NodeId) -> None:
        """Raises FenceError when the configuration names another machine."""
        if self._machine and self._machine != self._machine_id:
            raise FenceError(f"node {node} runs on machine {self._machine}; agent process reaches only this one")

    def _reachable(self, victim: NodeIncarnation) -> list[ProcessId]:
        """The victim's processes under this kernel, sorted. Raises FenceError when there may be others elsewhere."""
        self.check(victim.node)
        listed = self._identities(victim)
        if listed is None:
            raise FenceError(
                f"nothing is known of the processes of node {victim.node}, so they cannot be killed: "
                f"if you know that it is off, `corral fence ack {victim.node}`"
            )
        me = self._process.me
        assert me not in listed, "FENCE-2"
        here = sorted(process for process in listed if process.boot_id == me.boot_id)
        if len(here) < len(listed) and not self._machine:
            raise FenceError(
                f"node {victim.node} ran under another kernel than this one: agent process cannot reach another "
                f"machine (if it is this one, before a reboot, set the device's parameter `machine`)"
            )
        return here
