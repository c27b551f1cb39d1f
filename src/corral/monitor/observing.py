"""The newest snapshot and its verdict, for the tools that show the cluster continuously: `corral top` and the page."""

import asyncio
from typing import Final, NamedTuple

from corral.asking import Corrald, silence
from corral.base.errors import ClusterError
from corral.monitor.health import verdict_of
from corral.monitor.silent import unreachable
from corral.monitor.snapshot import Snapshot, take_snapshot
from corral.monitor.verdict import Verdict

PERIOD_S: Final = 1.0  # between the beginnings of two snapshots while an operator looks
LIMIT_S: Final = 3.0  # for a snapshot; the previous verdict is shown for that long when the asked corrald stalls


class Observation(NamedTuple):
    """A verdict and the snapshot on which it is based. `snapshot` is None if the asked corrald does not answer, and
    `error` then gives the cause."""

    verdict: Verdict
    snapshot: Snapshot | None = None
    error: str = ""

    @property
    def failed(self) -> list[tuple[str, int | None]]:
        """The code and the node of each failed check. Unlike the sentences, they do not change with time alone."""
        return [(check.code, check.node) for check in self.verdict.checks]


async def observe(corrald: Corrald, socket: str) -> Observation:
    try:
        async with asyncio.timeout(LIMIT_S):
            snapshot = await take_snapshot(corrald)
    except (ClusterError, TimeoutError) as error:
        corrald.disconnect()
        cause = error if isinstance(error, ClusterError) else silence(LIMIT_S)
        return Observation(unreachable(socket, cause), error=str(cause))
    return Observation(verdict_of(snapshot), snapshot)
