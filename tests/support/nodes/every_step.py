"""Lets a kill, a partition or a lost state directory meet one step of one kind of change.

The seed selects one of the `CASES`, so any run of as many seeds has them all. The nodes, programs and checkers are
those of changes.py, which meets the rare cases only by chance.
"""

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

from corral.base.time import SECOND, Nanoseconds
from tests.simulator import faults
from tests.simulator.simulation import Simulation
from tests.support.nodes.changes import Busy, Operator, make_filesystem, operate
from tests.support.nodes.fence_kinds import NAMES, POWER, WATCHDOG
from tests.support.nodes.mishaps import STEPS, Mishaps

ATTEMPTS = 12  # A job draws its change, which may be one that changes nothing.


async def fence_with(agent: str, operator: Operator) -> None:
    """Adds a device of another kind first, so that the last step has one to remove."""
    for each in (WATCHDOG if agent == POWER else POWER, agent):
        await operator.fence_device(each, alone=each == agent)


JOBS: dict[str, Callable[[Operator], Awaitable[None]]] = {
    **dict.fromkeys(("add a node", "grant votes"), Operator.add),
    **dict.fromkeys(("retire a node", "remove a node", "stop a node"), Operator.remove),
    **dict.fromkeys(("retire a dead node", "remove a dead node"), partial(Operator.remove, dead=True)),
    **{f"fence: {what} {name}": partial(fence_with, each) for each, name in NAMES.items() for what in ("add", "only")},
    "last man standing": Operator.last_man,
    "detect": Operator.times,
    **{kind: getattr(Operator, kind) for kind in ("votes", "rule", "address", "links", "standby")},
}
OTHER_STEPS = {
    "add a node": (*STEPS, "join"),
    "stop a node": ("leave",),
    "grant votes": STEPS[1:],
    "last man standing": STEPS[1:],
}
CASES = [
    (kind, step, fault)
    for kind in JOBS
    for step in OTHER_STEPS.get(kind, STEPS)
    for fault in (faults.Kill, faults.Partition, faults.LoseState)
]


class OneMishap(Mishaps):
    def __init__(self, cluster: Busy, kind: str, step: str, fault: type) -> None:
        super().__init__(cluster)
        self.kinds = (fault,)
        self.aimed = kind, step
        self.case = f"{kind} | {step} | {fault.__name__}"

    def begin(self, kind: str, steps: tuple[str, ...]) -> None:
        self.share = float(kind == self.aimed[0] and self.aimed[1] in steps and not self.met[self.case])
        self.kind, self.target = kind, self.aimed[1] if self.share else ""
        self.reach(steps[0])

    def delay(self, step: str) -> Nanoseconds:
        """A step may be over at once, so only the first fault waits."""
        return 0 if self.running or step in STEPS[::2] else super().delay(step)


async def every_step(sim: Simulation) -> dict[str, Any]:
    kind, step, fault = CASES[sim.seed % len(CASES)]
    await make_filesystem(sim)
    cluster = Busy(sim, 4, tuple(NAMES) if kind.startswith("fence") else tuple(NAMES)[:2], lambda config: config)
    mishaps = OneMishap(cluster, kind, step, fault)

    async def jobs(operator: Operator) -> None:
        for _ in range(ATTEMPTS):
            await JOBS[kind](operator)
            await cluster.keep_running(sim.now + 2 * SECOND)
            if mishaps.met[mishaps.case]:
                return
            await cluster.wait_for(cluster.settled, 30 * SECOND)
        raise AssertionError(f"no fault has met {mishaps.case}, but {dict(mishaps.met)}")

    return await operate(cluster, mishaps, jobs)
