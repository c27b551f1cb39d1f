"""Keeps the permanent statuses about the protected guests equal to their records."""

import asyncio
import logging
import math
from collections.abc import Callable
from typing import Final, final

import msgspec

import corral
from corral.guests.pure.summary import RECORD_SUMMARY, RecordSummary, decode_summary, summary_of
from corral.guests.serving.checks import ClusterState
from corral.guests.serving.local import LocalHost
from corral.guests.serving.locations import keep_locations

COMPARE_S: Final = 300  # Another host may have written an outdated record summary just before it has failed.
RETRY_S: Final = 30
TURN_S: Final = 1  # Each host waits this long for each host before it, so that usually only one writes.

log = logging.getLogger("corral.guests")


@final
class SummaryWriter:
    """Compares the record summary with the records whenever those give another one. `state` returns None while this
    host cannot read the records.

    `is_foreign` is set while the summary names a datastore on which these records have never been. It is then left
    alone, because a service that was given the wrong datastore must not end the warnings about the real records. It is
    None until the summary has been read, and `changed` is called when it changes while there are no records."""

    def __init__(
        self,
        cluster: corral.Cluster,
        local: LocalHost,
        clock: Callable[[], float],
        state: Callable[[], ClusterState | None],
        changed: Callable[[], None],
    ) -> None:
        self._cluster: Final = cluster
        self._local: Final = local
        self._clock: Final = clock
        self._cluster_state: Final = state
        self._changed: Final = changed
        self.stepped: Final = asyncio.Event()  # The service sets this when it has read the records.
        self.is_foreign: bool | None = None
        self._compared: RecordSummary | None = None
        self._due = -math.inf
        self._error = ""

    async def run(self) -> None:
        """Runs until it is cancelled."""
        while True:
            await self.stepped.wait()
            self.stepped.clear()
            state = self._cluster_state()
            if state and (self._count(state) != self._compared or self._clock() >= self._due):
                before = sum(node < state.me and host.has_records for node, host in state.others.items())
                await asyncio.sleep(TURN_S * before)
                try:
                    await self._compare()
                except corral.ClusterError as error:
                    if self._error != str(error):
                        log.warning("health will not know of the guests while no service runs: %s", error)
                    self._error = str(error)

    def _count(self, state: ClusterState) -> RecordSummary | None:
        return summary_of(state.records, self._local.locations[-1])

    async def _compare(self) -> None:
        self._due = self._clock() + RETRY_S
        copies = {decode_summary(each.data) for each in (await self._cluster.statuses(RECORD_SUMMARY)).values()}
        if (state := self._cluster_state()) is None:
            return
        own = self._compared = self._count(state)
        earlier = self.is_foreign
        self.is_foreign = any(each and each.datastore not in self._local.locations for each in copies)
        if self.is_foreign != earlier and not own:
            self._changed()
        if not self.is_foreign:
            if (copies or {None}) != {own}:
                await self._cluster.set_status(RECORD_SUMMARY, msgspec.json.encode(own) if own else None, valid=None)
            await keep_locations(self._cluster, self._local.locations)
            self._due, self._error = self._clock() + COMPARE_S, ""
