"""The steps of the demo, in order. Every wait has a bound.

    python -m corral.localcluster.demo.story DIR RESULTS [--no-fuse] [--quick] [--over=PROVIDER] [--vm=KERNEL]
                                             [--change] [--damage] [--bad-cable] [--transport=NAME]
                                             [--lockproto=NAME] [--set=KEY=VALUE]...

Runs under `supervisor.py`, which ends all processes that remain. RESULTS is a file descriptor for one JSON document per
line: ["row", NAME, RESULT] as soon as a result is known, and ["end", ERROR or ""] at the end.
"""

import asyncio
import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Final, final

from corral.api.cman import FILESYSTEM_PREFIX, LOCKSPACE_PREFIX
from corral.asking import ask
from corral.base.errors import ClusterError
from corral.base.ids import NodeId
from corral.base.time import SECOND
from corral.config.schema import TCP
from corral.ipc import log
from corral.ipc.answers import MEMBERSHIP
from corral.localcluster.cluster import LocalCluster
from corral.localcluster.demo import applications, checks
from corral.localcluster.demo.applications import Writers
from corral.localcluster.demo.cable import CableDemo
from corral.localcluster.demo.changes import ChangeDemo
from corral.localcluster.demo.checks import Failed
from corral.localcluster.demo.damage import DamageDemo
from corral.localcluster.demo.ha.replicas import ReplicaDemo
from corral.localcluster.demo.ha.snapshots import GuestDemo, SnapshotDemo
from corral.localcluster.demo.ha.steps import HaDemo
from corral.localcluster.demo.messages import Talkers
from corral.localcluster.demo.reach import NO_FUSE_OPTION, Reach, choose_reach, why_no_mounts
from corral.localcluster.demo.vm.hosts import LocalHosts
from corral.localcluster.demo.vm.steps import VmDemo
from corral.localcluster.layout import Layout, make
from corral.mount import processes

NODES: Final = 3
VICTIM: Final = 3
DISK_SIZE: Final = 512 << 20
WORK_SECONDS: Final = 12.0
QUICK_WORK_SECONDS: Final = 5.0
WORK_DETECTS: Final = 7  # A slow machine gets a longer `detect`, and the work lasts at least so many times as long.
KILL_AFTER: Final = 1 / 3  # of that time
BEGIN_SECONDS: Final = 120.0  # Nine programs start at once, which takes long on one slow processor.
JOB_SECONDS: Final = 120.0
EXIT_SECONDS: Final = 10.0
LOOK_SECONDS: Final = 0.5

QUICK_OPTION: Final = "--quick"
OVER_OPTION: Final = "--over="
TRANSPORT_OPTION: Final = "--transport="
LOCKPROTO_OPTION: Final = "--lockproto="
SET_OPTION: Final = "--set="
VM_OPTION: Final = "--vm="  # runs the steps of vm/steps.py instead
HA_OPTION: Final = "--ha="  # The kernel of the guests follows.
SNAPSHOTS_OPTION: Final = "--snapshots="
REPLICATE_OPTION: Final = "--replicate="
CHANGE_OPTION: Final = "--change"  # runs the steps of changes.py instead
DAMAGE_OPTION: Final = "--damage"  # runs the steps of damage.py instead
CABLE_OPTION: Final = "--bad-cable"  # runs the steps of cable.py instead

ShowRow = Callable[[str, str], None]


@final
class Demo:
    def __init__(
        self,
        directory: Path,
        show: ShowRow,
        tell: Callable[[str], None],
        *,
        fuse: bool,
        quick: bool,
        over: str,
        transport: str = TCP,
        lockproto: str = "",
        assignments: Sequence[tuple[str, str]] = (),
    ) -> None:
        self.layout: Final = Layout(directory / "cluster")
        self._directory: Final = directory
        self._source: Final = directory / "source"
        self._show = show
        self._tell = tell
        self._fuse = fuse
        self._quick = quick
        self._over = over
        self._transport = transport
        self._lockproto = lockproto
        self._assignments = assignments
        self._work_seconds = QUICK_WORK_SECONDS if quick else WORK_SECONDS
        self._writers = Writers()
        self._talkers = Talkers(directory / "messages")
        self._cluster: LocalCluster
        self._reach: Reach
        self._killed_at = 0

    # -- the steps

    def run(self) -> None:
        """Raises Failed or ClusterError with the cause."""
        began = time.monotonic()
        self._step(1, "start three daemons that form a cluster" + self._below())
        config = make(self.layout, NODES, over=self._over, transport=self._transport, assignments=self._assignments)
        self._work_seconds = max(self._work_seconds, WORK_DETECTS * config.detect_ns / SECOND)
        cluster = self._cluster = LocalCluster(self.layout, config, lambda line: self._tell(f"      {line}"))
        if self._lockproto:
            self._choose_lock_manager()
        self._reach = choose_reach(cluster, self._directory, self._row, fuse=self._fuse)
        cluster.up()
        self._show_view()
        self._step(2, "create one disk image and open it on every node")
        self._reach.prepare(DISK_SIZE)
        self._row("mounts of one image", self._reach.summary)
        self._step(3, "copy a tree through node 1 while node 2 reads it")
        self._copy_tree()
        self._step(4, "write under locks and send messages on all nodes; kill node 3 with -9 in the middle")
        self._work_and_kill()
        self._step(5, "restart node 3 and check that all acknowledged data is there")
        self._return_and_check()
        self._step(6, "unmount and check the filesystem")
        self._finish()
        self._row("total time", f"{time.monotonic() - began:.1f} s")

    def _below(self) -> str:
        membership = "" if self._over == "native" else f" over the membership of {self._over}"
        return membership + ("" if self._transport == TCP else f" with the transport {self._transport}")

    def _choose_lock_manager(self) -> None:
        if why := why_no_mounts(self._directory):
            raise Failed(f"--lockproto needs mounts, and FUSE does not work here: {why}")
        self.layout.lockproto.write_text(f"{self._lockproto}\n")
        self._row("lock manager of the mounts", self._lockproto)

    def _step(self, number: int, what: str) -> None:
        self._tell(f"[{number}/6] {what}")

    def _row(self, what: str, result: str) -> None:
        self._show(what, result)
        self._tell(f"      {what}: {result}")

    def _run(self, node: NodeId, job: str, *rest: str) -> int:
        """Runs an application on that node to its end."""
        process = applications.start(self._reach.arguments(node), job, *rest)
        return applications.result(process, f"`{job}` on node {node}", JOB_SECONDS)

    def _ask(self, node: NodeId, what: str, **arguments: Any) -> Any:
        return asyncio.run(ask(str(self.layout.node(node).socket), what, **arguments))

    def _show_view(self) -> None:
        status = MEMBERSHIP.read(self._ask(1, MEMBERSHIP.what))
        members = ", ".join(map(str, status.members))
        self._row("view", f"{status.epoch}.{status.coordinator} of nodes {members}, quorate, active")
        if status.members != list(range(1, NODES + 1)) or not status.quorate or not status.active:
            raise Failed(f"the cluster is not complete, quorate and active: {status}")

    def _copy_tree(self) -> None:
        tree = checks.make_source(self._source, quick=self._quick)
        self._row("tree", f"{tree.files} files, {tree.directories} directories, {tree.size / 1e6:.1f} MB")
        follower = applications.start(self._reach.arguments(2), "follow", "tree", str(tree.files))
        began = time.monotonic()
        self._run(1, "copy", str(self._source), "tree")
        took = time.monotonic() - began
        self._row("copied in", f"{took:.1f} s, {tree.files / took:.0f} files/s, {tree.size / took / 1e6:.1f} MB/s")
        applications.result(follower, "the reader on node 2", JOB_SECONDS)
        for node in (2, 3):
            self._compare(node, f"compared through node {node}")

    def _compare(self, node: NodeId, what: str) -> None:
        began = time.monotonic()
        count = self._run(node, "compare", str(self._source), "tree")
        self._row(what, f"{count} identical files ({time.monotonic() - began:.1f} s)")

    def _work_and_kill(self) -> None:
        self._run(1, "begin", "work")
        for node in range(1, NODES + 1):
            reach = self._reach.arguments(node)
            self._writers.start(f"n{node}c", reach, "counters", "work", f"n{node}c")
            self._writers.start(f"n{node}l", reach, "append", "work", f"n{node}l")
            self._talkers.start(node, str(self.layout.node(node).socket))
        self._wait_for_writers()
        self._writers.read_for(KILL_AFTER * self._work_seconds)
        self._kill_victim()
        survivors = [node for node in range(1, NODES + 1) if node != VICTIM]
        writers = [f"n{node}{job}" for node in survivors for job in "cl"]
        self._writers.read_for((1 - KILL_AFTER) * self._work_seconds)
        self._wait_for_recovery(writers)
        self._writers.finish(writers, BEGIN_SECONDS)
        self._show_recovery()
        self._row("ordered messages", self._talkers.check(survivors, EXIT_SECONDS + BEGIN_SECONDS))

    def _wait_for_writers(self) -> None:
        acknowledged = self._writers.acknowledged
        deadline = time.monotonic() + BEGIN_SECONDS
        while idle := sorted(set(self._writers.processes) - set(acknowledged.at)) + self._talkers.waiting():
            if time.monotonic() > deadline or acknowledged.stopped:
                raise Failed(
                    f"{', '.join(idle)} had nothing acknowledged in {BEGIN_SECONDS:g} s {acknowledged.stopped}"
                )
            self._writers.read_for(0.1)

    def _kill_victim(self) -> None:
        """Kills corrald and the filesystem of one node at the same moment. The fence agent must kill its lock
        service."""
        files = self.layout.node(VICTIM)
        corrald = processes.read_pid_file(files.pid)
        if corrald is None:
            raise Failed(f"corrald of node {VICTIM} ended before it was killed; see {files.log}")
        mine = self._writers.identities(f"n{VICTIM}c", f"n{VICTIM}l")
        filesystem = self._reach.processes(VICTIM, mine)
        chosen = [corrald, *filesystem]
        others = [process for process in processes.read_participants(files.participants) if process not in chosen]
        self._killed_at = time.clock_gettime_ns(time.CLOCK_BOOTTIME)
        for process in chosen:
            processes.send(process, signal.SIGKILL)
        pids = ", ".join(str(process.pid) for process in filesystem)
        self._tell(f"      killed corrald ({corrald.pid}) and filesystem ({pids}) of node {VICTIM}")
        left = processes.wait_gone(others, 10.0)
        if left:
            raise Failed(f"processes {[process.pid for process in left]} of node {VICTIM} were not fenced")
        self._tell(f"      the fence agent killed its other processes: pid {', '.join(str(p.pid) for p in others)}")

    def _wait_for_recovery(self, writers: list[str]) -> None:
        """Returns when all phases of the recovery are logged, and each of these writers has worked after them."""
        acknowledged, deadline = self._writers.acknowledged, time.monotonic() + JOB_SECONDS
        while True:
            phases = self._phases()
            recovered = max(at or self._killed_at for at in phases.values())
            awaited = [f"the entry `{name}` in their logs" for name, at in phases.items() if at is None]
            awaited += [f"a change of the writer {name}" for name in writers if acknowledged.at[name][-1] < recovered]
            if not awaited:
                return
            if errors := [f"{name}: {acknowledged.stopped[name]}" for name in writers if name in acknowledged.stopped]:
                raise Failed(f"a writer on a surviving node has stopped: {errors[0]}")
            if time.monotonic() > deadline:
                raise Failed(f"the survivors have not recovered; after {JOB_SECONDS:g} s there is not yet {awaited[0]}")
            self._writers.read_for(LOOK_SECONDS)

    def _phases(self) -> dict[str, int | None]:
        """Returns the time at which the survivors have completed each phase of the recovery, as far as they have."""
        histories = [
            log.HISTORY.read(self._ask(node, "history", since=self._killed_at, codes=True))
            for node in range(1, NODES + 1)
            if node != VICTIM
        ]

        def logged(wanted: Callable[[log.LogEvent], bool]) -> list[int]:
            """Returns the time of the first wanted event of each survivor that has one in its log."""
            return [at for history in histories for at in [entry.at for entry in history if wanted(entry.event)][:1]]

        def recovered(prefix: str) -> list[int]:
            return logged(lambda event: isinstance(event, log.RoundFinished) and event.group.startswith(prefix))

        detected = logged(lambda event: isinstance(event, log.LinkLost) and event.node == VICTIM)
        agreed = logged(lambda event: isinstance(event, log.NewMembers) and event.quorate)
        fenced = logged(lambda event: isinstance(event, log.FencingDone) and event.node == VICTIM)
        return {
            "failure detected": min(detected, default=None),
            "new view": max(agreed, default=None),
            "fenced": max(fenced, default=None),
            "locks recovered": max(recovered(LOCKSPACE_PREFIX), default=None),
            "journal replayed": max(recovered(FILESYSTEM_PREFIX), default=None),
        }

    def _show_recovery(self) -> None:
        for name, at in self._phases().items():
            assert at is not None
            self._row(name, f"{(at - self._killed_at) / 1e6:.0f} ms after the kill")
        acknowledged = self._writers.acknowledged
        survivors = [name for name in sorted(acknowledged.at) if not name.startswith(f"n{VICTIM}")]
        ended, pause = acknowledged.longest_pause(survivors, self._killed_at)
        self._row("longest pause of a surviving writer", f"{pause / 1e6:.0f} ms")
        self._row("end of that pause", f"{(ended - self._killed_at) / 1e6:.0f} ms after the kill")

    def _return_and_check(self) -> None:
        cluster = self._cluster
        began = time.monotonic()
        cluster.start(VICTIM)
        cluster.wait_ready(range(1, NODES + 1))
        self._reach.join(VICTIM)
        self._row("node 3 is a member again", f"{time.monotonic() - began:.1f} s")
        # A writer of that node has lost nothing if it had no file open at the kill. It has waited, and goes on now.
        self._writers.finish(self._writers.processes, BEGIN_SECONDS)
        found = self._directory / "found"
        self._run(VICTIM, "fetch", "work", str(found))
        acknowledged = self._writers.acknowledged
        self._row("acknowledged and found", acknowledged.check_counters(found, in_flight=NODES))
        self._row("acknowledged and found", acknowledged.check_log(found / "log"))
        self._compare(VICTIM, "compared again through node 3")

    def _finish(self) -> None:
        for node in range(1, NODES + 1):
            self._reach.leave(node)
        self._row("fsck", self._cluster.fsck())
        self._cluster.down()


def main(directory: Path, results: int, options: list[str]) -> None:
    with os.fdopen(results, "w") as out:

        def put(*words: str) -> None:
            out.write(json.dumps(words) + "\n")
            out.flush()

        def value(option: str) -> str:
            return next((word.removeprefix(option) for word in options if word.startswith(option)), "")

        show, tell = partial(put, "row"), partial(put, "progress")
        quick, over = QUICK_OPTION in options, value(OVER_OPTION) or "native"
        demo: Demo | VmDemo | HaDemo | GuestDemo | ChangeDemo | DamageDemo | CableDemo
        if kernel := value(VM_OPTION):
            demo = VmDemo(directory, LocalHosts(directory, tell, over), show, tell, kernel=Path(kernel), quick=quick)
        elif kernel := value(HA_OPTION):
            demo = HaDemo(directory, show, tell, kernel=Path(kernel))
        elif kernel := value(SNAPSHOTS_OPTION):
            demo = SnapshotDemo(directory, show, tell, kernel=Path(kernel))
        elif kernel := value(REPLICATE_OPTION):
            demo = ReplicaDemo(directory, show, tell, kernel=Path(kernel))
        elif CHANGE_OPTION in options:
            demo = ChangeDemo(directory, show, tell, fuse=NO_FUSE_OPTION not in options, quick=quick)
        elif DAMAGE_OPTION in options:
            demo = DamageDemo(directory, show, tell, quick=quick)
        elif CABLE_OPTION in options:
            demo = CableDemo(directory, show, tell)
        else:
            given = [each.removeprefix(SET_OPTION) for each in options if each.startswith(SET_OPTION)]
            demo = Demo(
                directory,
                show,
                tell,
                fuse=NO_FUSE_OPTION not in options,
                quick=quick,
                over=over,
                transport=value(TRANSPORT_OPTION) or TCP,
                lockproto=value(LOCKPROTO_OPTION),
                assignments=[each.partition("=")[::2] for each in given],
            )
        try:
            demo.run()
        except (Failed, ClusterError, OSError, subprocess.SubprocessError) as error:
            put("end", str(error) or type(error).__name__)
        else:
            put("end", "")


if __name__ == "__main__":
    main(Path(sys.argv[1]), int(sys.argv[2]), sys.argv[3:])
