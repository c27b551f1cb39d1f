"""Asks corrald for the state, again and again: often while a browser is open, seldom otherwise, and at once when the
view has changed."""

import asyncio
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any, Final, final

import msgspec

from corral.asking import Corrald
from corral.base.errors import ClusterError
from corral.fuse.mounttable import SUBTYPE, mounts
from corral.ipc.log import HISTORY
from corral.monitor.gathering import mounts_of
from corral.monitor.lockwaits import LOCKSPACE, Member, groups_here, members_of
from corral.monitor.web import parts
from corral.monitor.web.board import Board
from corral.monitor.web.lockgraph import LockGraph
from corral.monitor.web.ring import Ring
from corral.monitor.web.timeline import Timeline
from corral.real.clock import since_boot

LIMIT_S: Final = 2.0  # for all answers together; corrald itself waits for up to 0.5 s for its participants
OPEN_S: Final = 1.0  # from one answer to the next question while a page is open
CLOSED_S: Final = 5.0
AGAIN_S: Final = 0.1  # at least; a view that changes often must not keep corrald busy
SHARE: Final = 9  # a pause is this many times as long as the answer took, but not longer than CLOSED_S
SEARCH_S: Final = 60.0  # from one search for dead mounts to the next
CLUSTER: Final = ("cman.status", "fence.status", "statistics", "timing", "groups", "participants")
ELSEWHERE_MAX: Final = 20
UNSTORED: Final = ("lease",)
BUSY: Final = ("mounts",)  # parts that change all the time; they are stored every CLOSED_S


@final
class Watcher:
    """Must be created while the loop runs."""

    def __init__(self, socket: str) -> None:
        self.board: Final = Board()
        self.ring: Final = Ring()
        self._socket: Final = socket
        self._corrald: Final = Corrald(socket, limit_s=LIMIT_S, guest=True, changed=self._hurry)
        self._hurried: list[asyncio.Event] = []  # one for each loop below
        self._timeline = Timeline()
        self._logged = 0  # time of the newest entry of the log
        self._mounts = parts.Mounts()
        self._pids: set[int] = set()  # of the participants
        self._served: set[str] = set()  # mount points
        self._dead: list[dict[str, Any]] = []
        self._stored = 0.0  # when the busy parts were stored
        self._graph = LockGraph()
        self._groups: dict[str, list[Member]] | None = None  # in which this node takes part; None: not known
        self._elsewhere: list[str] = []  # lockspaces of other nodes
        self._node = 0

    def _hurry(self) -> None:
        for event in self._hurried:
            event.set()

    async def run(self) -> None:
        """Until it is cancelled. corrald answers for itself at once, but participants in trouble answer late, and that
        must not delay the state of the cluster. So each has a loop of its own."""
        try:
            async with asyncio.TaskGroup() as tasks:
                for ask in (self._ask_cluster, self._ask_mounts, self._ask_locks):
                    tasks.create_task(self._repeat(ask))
                tasks.create_task(self._greet())
                tasks.create_task(self._search())
        finally:
            await self._corrald.close()

    async def _greet(self) -> None:
        while True:
            await self.board.arrived.wait()
            self.board.arrived.clear()
            self._hurry()

    async def _repeat(self, ask: Callable[[], Awaitable[None]]) -> None:
        hurried = asyncio.Event()
        self._hurried.append(hurried)
        while True:
            begun = time.monotonic()
            with suppress(ClusterError, TimeoutError):  # _ask_cluster shows the reason
                await ask()
            took = time.monotonic() - begun
            await asyncio.sleep(AGAIN_S)
            pause = max(OPEN_S, min(SHARE * took, CLOSED_S)) if self.board.browsers else CLOSED_S
            with suppress(TimeoutError):
                async with asyncio.timeout(pause - AGAIN_S):
                    await hurried.wait()
            hurried.clear()

    def _show(self, found: dict[str, Any], **keys: object) -> None:
        now = round(time.time(), 3)  # as the page names it
        encoded = {name: msgspec.json.encode(part) for name, part in found.items()}
        self.board.put(now, encoded)
        stored = {name: part for name, part in encoded.items() if name not in UNSTORED}
        if now - self._stored < CLOSED_S - AGAIN_S:
            stored = {name: part for name, part in stored.items() if name not in BUSY}
        elif any(name in stored for name in BUSY):
            self._stored = now
        self.ring.add(now, stored, keys)

    async def _ask_cluster(self) -> None:
        questions: dict[str, dict[str, Any]] = {what: {} for what in CLUSTER}
        questions["history"] = {"since": self._logged + 1, "codes": True}
        try:
            answers = await self._corrald.ask_all(questions)
            if "cman.status" not in answers:
                raise ClusterError("corrald did not report the state of the cluster in time")
        except ClusterError as error:
            self._groups = None
            self._show({"cluster": parts.unreachable(str(error)), "lease": None, "mounts": None, "locks": None})
            return
        self._node = answers["cman.status"]["node"]
        here = groups_here(answers.get("participants", ()))
        groups = {group["name"]: members_of(group) for group in answers.get("groups", ())}
        self._groups = {name: members for name, members in groups.items() if name in here}
        elsewhere = [name for name in groups if name.startswith(LOCKSPACE) and name not in here]
        self._elsewhere = [name.removeprefix(LOCKSPACE) for name in elsewhere][:ELSEWHERE_MAX]
        log = HISTORY.read(answers.get("history", ()))
        if log:
            self._logged = log[-1].at
            self._timeline.add((round(since_boot(entry.at) * 1000), entry.event) for entry in log)
        now = round(time.time() * 1000)
        recoveries = self._timeline.recoveries(now)
        found = {"cluster": parts.cluster(answers), "lease": parts.lease(answers), "recoveries": recoveries}
        self._show(found, cluster=parts.cluster(answers, parts.timeless))

    async def _ask_mounts(self) -> None:
        async with asyncio.timeout(LIMIT_S):
            participants = await self._corrald.ask("figures")
        self._pids = {participant["pid"] for participant in participants}
        found = self._mounts.part(participants, time.monotonic())
        self._served = {mount["path"] for mount in found}
        self._show({"mounts": found + self._dead})

    async def _search(self) -> None:
        """Finds mounts whose process has ended. This looks at every process, so it is rare, and left out if corrald
        knows all mounts."""
        await asyncio.sleep(CLOSED_S)  # the participants have answered then
        while True:
            begun = time.monotonic()
            if all(mount.type != SUBTYPE or mount.path in self._served for mount in mounts()):
                self._dead = []
            else:
                found = await asyncio.to_thread(mounts_of, self._socket, self._pids)
                self._dead = [parts.dead(mount["path"]) for mount in found if not mount["served"]]
            took = time.monotonic() - begun
            await asyncio.sleep(max(SEARCH_S, 100 * took))  # a hundredth of the time at most

    async def _ask_locks(self) -> None:
        if self._groups is None:
            return
        async with asyncio.timeout(LIMIT_S):
            graph = await self._graph.part(self._corrald.ask, self._node, self._groups, time.time())
            self._show({"locks": {**graph, "elsewhere": self._elsewhere}})
