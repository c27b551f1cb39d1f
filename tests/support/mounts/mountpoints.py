"""The processes of a mount point that stays, in the simulator.

`MountPoint` follows mount/guardian.py, and `Server` follows mount/successor.py, without descriptors and signals. The
hand-over, the end of a server and everything below them are the real code.
"""

import asyncio
import os
import re
import weakref
from collections.abc import Callable
from typing import Any, NamedTuple

import msgspec

from corral.base.errors import ClusterError
from corral.base.time import MILLISECOND, SECOND
from corral.base.world import World
from corral.fuse import protocol as p
from corral.fuse.mount import Mount
from corral.fuse.mounttable import SUBTYPE, MountEntry
from corral.fuse.restart import takeover
from corral.fuse.restart.backlog import head_of
from corral.fuse.restart.ledger import MINOR, Ledger
from corral.fuse.syncing.mapped import MappedPages
from corral.gfs.cache.restartstate import RestartState
from corral.ipc.control import MountRequest, ParticipantKind
from corral.ipc.restart import RESTART
from corral.mount import process as serving
from corral.mount.guardian import LOOK_S, RESTART_PAUSE_S
from corral.mount.handover import HandOver
from corral.mount.successor import CORRALD_S, POLL_S, kernel_state
from corral.participant.endpoint import native_endpoint
from corral.participant.filesystem.gracekeeper import GraceLost
from corral.participant.filesystem.mount import NativeMount
from corral.participant.participant import Participant
from tests.simulator.process import Process
from tests.support.gfs.discards import check_discards, discards_in
from tests.support.gfs.passed import check_passed_blocks
from tests.support.mounts.files import DEVICE, FileCluster
from tests.support.mounts.lasting import BarredCalls, LastingKernel, Notifications, SimSession, SimStandIn
from tests.support.nodes.nodes import PATHS, Violation

GRACE_S = 8
FAILURE_PAUSE_S = 1.0
PATH = "/mnt/home"
STEPS = ("begun", "pausing", "passing on", "passed on", "handed over", "joining", "joined", "locked", "serving")


class Passed:
    """The message of a hand-over. `state` is emptied like its file."""

    def __init__(self, state: RestartState, backlog: list[bytes]) -> None:
        self.state, self.backlog = msgspec.msgpack.encode(state), backlog
        self.deadline, self.grace = state.deadline, state.grace

    def void(self) -> None:
        self.state = b""


class Orders(NamedTuple):
    """`go()` returns the backlog. It runs in the guardian, and is None for the first server."""

    go: Callable[[], Any] | None = None
    passed: Passed | None = None
    abandoned: int = 0


class Server:
    """One process of a mount point. It is also the Guard of its session."""

    has_started = True  # The guardians of the model need no time for that.

    def __init__(self, point: MountPoint, orders: Orders) -> None:
        self.point, self.orders = point, orders
        self.process = point.machine.start("worker", self._main)
        self.notifier = Notifications(point.kernel, self.process)
        self.native: NativeMount | None = None
        self.hand_over_service: HandOver | None = None
        self.passed: Passed | None = None
        self.has_given_up = self.is_deciding = self.is_unmounted = False

    @property
    def has_failed(self) -> bool:
        """Returns whether the changes that it has not synced may be lost."""
        if self.passed is not None or self.is_unmounted:
            return False
        assert self.native is not None
        return not self.process.alive or self.native.filesystem.withdrawn is not None

    def leave(self, _reason: str) -> bool:
        if not self.has_given_up and self.passed is None:
            self.has_given_up = True
            self.ledger.detach()
        return True

    def hand_over(self, state: RestartState, backlog: list[bytes]) -> bool:
        self.passed = Passed(state, backlog)
        self.point.count("requests passed", len(backlog))
        self.point.count("locks passed", len(state.locks))
        self.point.reach("handed over")
        return True

    async def _main(self, world: World) -> int:
        self.ledger = Ledger(os.dup(self.point.ledger.fd))
        self.ledger.close()
        if (participant := await self._attach(world)) is None:
            return 1
        withdrawn, disk = world.future(), await world.disk(DEVICE)
        options = serving._volume_options(serving.MountOptions(discard=discards_in(self.point.seed)), withdrawn)
        native = self.native = NativeMount(
            world, participant, disk, options, succeeds=self.orders.go is not None, lockproto=FileCluster.lockproto
        )
        check_discards(disk, lambda: native.filesystem.volume)
        check_passed_blocks(native, disk._device)
        try:
            self.point.reach("joining")
            await native.open(self.notifier)
            self.point.reach("joined")
            try:
                backlog = await self._take_over(native)
            except ClusterError:
                await native.close()
                raise
            reason = await self._serve(world, participant, native, backlog, withdrawn)
            self.is_unmounted = self.point.kernel.is_unmounted and not reason
        except ClusterError as error:
            reason = str(error)
            if isinstance(error, GraceLost):
                self.orders.passed.void()
                self.point.count("graces lost")
        self.process.note("ends: " + re.sub(r"waited \d+ s", "waited", reason))  # That time is from the real clock.
        participant.close()
        disk.close()
        return int(bool(reason))

    async def _attach(self, world: World) -> Participant | None:
        for _ in range(int(CORRALD_S / POLL_S / 5)):
            participant = Participant(
                world, PATHS.socket, PATHS.participants, native_endpoint, purpose="mount", kind=ParticipantKind.MOUNT,
                mount=MountRequest(PATH, DEVICE, ""), restarts=True,
            )  # fmt: skip
            try:
                await participant.open()
            except ClusterError:
                participant.close()
                await asyncio.sleep(5 * POLL_S)
            else:
                return participant
        return None

    async def _take_over(self, native: NativeMount) -> list[bytes]:
        go, passed, abandoned = self.orders
        if go is None:
            return []
        state = None if passed is None else msgspec.msgpack.decode(passed.state, type=RestartState)
        if state is not None:
            await native.restarting.take_locks(state, passed.void)
            self.point.reach("locked")
        elif abandoned:
            native.restarting.abandon(abandoned)
        await asyncio.sleep(self.process.rng.random() / 200)
        if self.point.successor is not self:
            raise ClusterError("its guardian has given it up")
        self.is_deciding = True
        backlog = await self.point.kernel.process.call(go())
        self.ledger.load()
        for _, _, unique, *_ in map(head_of, backlog):
            self.ledger.requests.add(unique)
        native.restarting.resume(kernel_state(self.ledger) if state is None else state.kernel)
        return backlog

    async def _serve(
        self, world: World, participant: Participant, native: NativeMount, backlog: list[bytes], withdrawn: Any
    ) -> str:
        point, kernel = self.point, self.point.kernel
        session = self.session = SimSession(
            kernel, self.process, native.filesystem, self.notifier, ledger=self.ledger, may_reply=participant.may_act,
            abort=self._abort,
        )  # fmt: skip
        barred = BarredCalls(self.ledger, kernel)
        session.barred, session.leaves = barred if barred.is_needed else None, self.leave
        self._watch(native, session)
        kernel.server = self
        takeover.watch_durability(session, native.filesystem.durability)
        takeover.resume(session, backlog)
        mounted = Mount(session, MountEntry(0, PATH, SUBTYPE, DEVICE))
        pages = MappedPages(session, native.filesystem.durability.mapped)
        hand_over = self.hand_over_service = HandOver(native.restarting, mounted, self, pages, GRACE_S)
        hand_over.begun.add_done_callback(lambda _: point.reach("begun"))
        participant.answers[RESTART] = hand_over
        point.reach("serving")
        return await serving._until_over(world, mounted, native, [participant.lost, withdrawn], self, hand_over)

    def _watch(self, native: NativeMount, session: SimSession) -> None:
        pausing, pause, hand_over = (
            native.filesystem.pausing,
            native.filesystem.pausing.pause,
            native.restarting.hand_over,
        )

        async def watched_pause() -> None:
            self.point.reach("pausing")
            await pause()
            if self.point.stalls:
                await asyncio.Event().wait()

        async def watched_pass_on(keeps_waiting: Callable[[object], bool]) -> list[bytes]:
            self.point.reach("passing on")
            backlog = await takeover.pass_on(session, keeps_waiting)
            check_no_caches(self.point.kernel)
            self.point.reach("passed on")
            return backlog

        pausing.pause = watched_pause
        native.restarting.hand_over = lambda _pass_on, grace_ns: hand_over(watched_pass_on, grace_ns)

    def _abort(self) -> None:
        raise Violation(f"SIM-21 {self.process.name} aborts the connection, although the mount point must stay")


def check_no_caches(kernel: LastingKernel) -> None:
    """A write that waits for the next process has put its bytes into pages already."""
    for inode in kernel.inodes.values():
        pages = [page for page in inode.pages.values() if page.dirty or not (page.locked or inode.filled_to)]
        if pages or inode.attr_until > kernel.now():
            what = f"{len(pages)} pages" if pages else "valid attributes"
            raise Violation(f"GFS-56 the kernel has {what} of node id {inode.ino} in the pause")


class MountPoint:
    """The guardians of one mount point, as one process. `failures` is odd from a failure until a successor serves.
    The functions in `at_step` are each called once."""

    def __init__(self, process: Process, seed: int, kernel: LastingKernel, count: Callable[..., None]) -> None:
        self.machine, self.seed, self.kernel, self.count = process.machine, seed, kernel, count
        self.world = process.world
        self.ledger = Ledger()
        self.ledger.words[MINOR] = p.MINOR
        weakref.finalize(self, self.ledger.close)
        self.failures = 0
        self.reported: set[tuple[int, object]] = set()  # A sync of each file has failed after so many `failures`.
        self.successor: Server | None = None
        self.at_step: dict[str, Callable[[], None]] = {}
        self.stalls = False  # A hand-over does not get beyond its pause.
        self.starts_from = 0  # No successor can start before this time, as if the installed version were broken.

    @property
    def is_served(self) -> bool:
        server = self.kernel.server
        return server is not None and not server.has_failed and server.passed is None and not self.failures % 2

    def reach(self, step: str) -> None:
        self.machine.note(f"the mount point: {step}")
        if (action := self.at_step.pop(step, None)) is not None:
            action()

    async def run(self) -> None:
        while not await self._attempt(Orders()):  # noqa: ASYNC110
            await asyncio.sleep(FAILURE_PAUSE_S)
        while True:
            server = self.kernel.server
            while server.process.alive and server.passed is None and not server.has_given_up:  # noqa: ASYNC110
                await asyncio.sleep(0.02)
            if self.kernel.is_unmounted:
                return
            if server.passed is None:
                await self._after_failure(server, [], 0)
            elif await self._after_restart(server.passed):
                self.count("restarts")
            else:
                self.count("failed restarts")
                await self._after_failure(server, server.passed.backlog, server.passed.grace)

    async def _after_restart(self, passed: Passed) -> bool:
        async def go() -> list[bytes]:
            return passed.backlog

        pause, longest = RESTART_PAUSE_S
        while self.world.now() < passed.deadline:
            if await self._attempt(Orders(go, passed), passed.deadline):
                return True
            if not passed.state:
                break
            await asyncio.sleep(min(pause, max(0, passed.deadline - self.world.now()) / SECOND))
            pause = min(2 * pause, longest)
        return False

    async def _after_failure(self, server: Server, backlog: list[bytes], abandoned: int) -> None:
        self.failures += 1
        self.count("failures")
        self.machine.note("the mount point has failed")
        self.ledger.load()
        standin, has_crashed = SimStandIn(self.kernel, self.ledger), server.passed is None
        await asyncio.gather(
            standin.begin(backlog, has_crashed=has_crashed), self._wait_gone(server, standin, has_crashed)
        )
        while not await self._attempt(Orders(standin.pause, None, abandoned)):
            standin.resume()
            await asyncio.sleep(FAILURE_PAUSE_S)
        self.failures += 1

    async def _wait_gone(self, server: Server, standin: SimStandIn, has_crashed: bool) -> None:
        while not server.process.gone:
            await asyncio.sleep(LOOK_S)
            if has_crashed and standin.is_serving:
                standin.fail_unanswered()
            if server.notifier.under_way:
                standin.fail_held()

    async def _attempt(self, orders: Orders, deadline: int = 0) -> bool:
        """Returns whether a new process has taken over. One that is late is left to end by itself."""
        if self.world.now() < self.starts_from:
            return False
        successor = self.successor = Server(self, orders)
        while successor.process.alive and self.kernel.server is not successor:
            if deadline and self.world.now() >= deadline and not successor.is_deciding:
                break
            await self.world.sleep_until(self.world.now() + 10 * MILLISECOND)
        self.successor = None
        return self.kernel.server is successor
