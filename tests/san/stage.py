"""A cluster at work on a rig, on which one scenario after the other is played, and the checks after each of them."""

import contextlib
import re
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final, NamedTuple

from tests.san.systems import Corral, Ocfs2, Setup, Timers
from tests.support.san import records
from tests.support.san import shape as names
from tests.support.san.array import Array
from tests.support.san.rig import Rig, RigError, wait_for
from tests.support.san.shape import CLUSTER, TARGET
from tests.support.san.writers import Writers, mountpoint

STOPPED_SECONDS: Final = 2  # A writer has stopped if a record is so late.
RESTORE_SECONDS: Final = 120
CLUSTER_LINE: Final = r" corrald?\[|ocfs2|o2[a-z]+:"
STORAGE_LINE: Final = r" (kernel|iscsid\[\d+]|multipathd\[\d+]):"


class Scenario(NamedTuple):
    name: str
    setup: Setup
    play: Callable[[Stage], None]


class Options(NamedTuple):
    timers: Timers
    source: Path | None = None  # a tree
    ocfs2: bool = False
    cuts: int = 2
    pause: float = 1  # A writer waits at least so many seconds between two records.


class Stage:
    def __init__(self, directory: Path, setup: Setup, options: Options) -> None:
        self.setup = setup
        self.options = options
        self.rig = Rig.up(directory, setup.shape)
        self.array = Array(self.rig)
        self.nodes = set(setup.shape.node_numbers)
        self.writers = Writers(self.rig, setup.luns, max(setup.pause, options.pause))
        self.corral = Corral(self.rig, setup, options.timers, options.source)
        self.system = Ocfs2(self.rig) if options.ocfs2 else self.corral
        self.began = 0.0
        self.cut_nodes: dict[int, float] = {}  # since when
        self.notes: list[str] = []  # for the results
        self._may_fail: set[tuple[int, int]] = set()
        self._may_reset: set[int] = set()
        self._played = 0

    def set_up(self) -> None:
        self.system.set_up()
        self.writers.start()
        self.writers.wait_working()
        self.system.wait_healthy()

    # -- for scenarios

    def may_fail(self, *nodes: int, lun: int | None = None) -> None:
        """Allows errors to the writers of these nodes. All other writers may only pause."""
        self._may_fail |= {(node, each) for node in nodes for each in self.writers.luns if lun in (None, each)}

    def may_reset(self, *nodes: int) -> None:
        self.may_fail(*nodes)
        self._may_reset |= set(nodes)

    def expect_words(self, node: int, command: str, pattern: str) -> None:
        if self.system is self.corral:
            self.notes.append(f"n{node} {command}: {self.corral.wait_for_words(node, command, pattern)}")

    def expect_disk_named(self, node: int, *commands: str, lun: int = 1) -> None:
        """The commands explain a wait with the name of the disk."""
        for command in commands:
            self.expect_words(node, command, rf"{re.escape(self.rig.shape.device(lun))}|{names.wwn(lun)}|/dev/sd[a-z]")

    def wait_stopped(self, node: int, lun: int = 1) -> None:
        def stopped() -> bool:
            since = time.time() - self.writers.pause - STOPPED_SECONDS
            return not records.acknowledged(self.writers.attempts(lun, [node], since))

        wait_for(f"the writers of node {node} to stop", stopped)

    def goes_on_without(self, absent: int, lun: int = 1, idle: frozenset[int] = frozenset()) -> None:
        """Waits until the writers of a node have stopped, and the other nodes have taken its locks and work.
        The `idle` nodes have no mount."""
        self.wait_stopped(absent, lun)
        own = [each for each in records.acknowledged(self.writers.attempts(lun, [absent])) if each.kind == "own"]
        others = self.nodes - {absent} - idle
        self.rig.run(min(others), f"cd {mountpoint(lun)}; touch n{absent}/visit {own[-1].file}; sync n{absent}/visit")
        self.writers.wait_working(others, [lun])

    def cut(self, *nodes: int) -> None:
        """Takes the nodes off the cluster network until `heal`."""
        self.rig.cut(*nodes)
        self.cut_nodes |= dict.fromkeys(nodes, time.time())

    def heal(self) -> None:
        """Ends the cuts of the cluster network, and checks that only one side was active."""
        ended = time.time()
        self.rig.heal(CLUSTER)
        while self.cut_nodes:
            node, began = self.cut_nodes.popitem()
            for lun in self.writers.luns:
                records.check_one_side(self.writers.attempts(lun, since=began), {node}, began, ended)

    def recover(self) -> None:
        """Waits until all nodes work again. corral must get there without help."""
        if self.system is not self.corral:
            self._help_ocfs2()
        self.writers.wait_working()
        self.system.wait_healthy()

    def _help_ocfs2(self) -> None:
        try:
            self.writers.wait_working(seconds=240)
        except AssertionError as error:
            self.notes.append(f"{error}; all nodes were restarted by hand")
            self.rig.power_off(*self.nodes)
            self.rig.power_on(*self.nodes)

    # -- around a scenario

    def play(self, scenario: Scenario, result: dict) -> None:
        """Plays a scenario and checks its outcome. The measurements go to `result`, also after a failure."""
        self.began, self.notes, self._may_fail, self._may_reset = time.time(), [], set(), set()
        before = {node: self.rig.resets(node) for node in self.nodes}
        try:
            scenario.play(self)
            self.recover()
        finally:
            resets = [node for node in sorted(self.nodes) if self.rig.resets(node) > before[node]]
            noticed = self.writers.noticed(self.began, time.time())
            result |= {"seconds": round(time.time() - self.began), "writers": noticed}
            result |= {"resets": resets, "notes": self.notes}
        self._played += 1
        result["records"] = self.writers.check(self._played % len(self.nodes) + 1, self.began)
        if self.system is self.corral:
            hurt = [each for each in noticed if each["errors"] and (each["node"], each["lun"]) not in self._may_fail]
            assert not hurt, f"these writers got errors, and should only have paused: {hurt}"
            assert set(resets) <= self._may_reset, f"the nodes {resets} have reset themselves"

    def finish(self) -> int:
        """Checks all records on a new mount, and the filesystems. Returns the number of records."""
        self.began = 0  # no scenario follows
        places = [mountpoint(lun) for lun in self.writers.luns]
        self.writers.stop()
        if self.setup.libvirt:
            self.rig.attempt(1, "corral guest stop --force web")  # Not every scenario has this guest.
        self.rig.run_on_nodes("\n".join(f"umount {place}" for place in places))
        for lun in self.writers.luns:
            self.system.fsck(self.array.snapshot(lun))
        self.rig.run(1, "\n".join(f"mount {place}" for place in places))
        return self.writers.check(1)

    def restore(self) -> bool:
        """Ends the common faults after a failed scenario. Returns whether the cluster is fit for the next one."""
        try:
            self.cut_nodes.clear()
            self.rig.heal()
            self.array.restart(keep_keys=True)  # Its kernel may hang.
            self.rig.power_on(*self.nodes)
            self.writers.wait_working(seconds=RESTORE_SECONDS)
            self.system.wait_healthy()
        except AssertionError, RigError:
            return False
        return True

    def describe(self) -> str:
        """Keeps the state of the nodes after a failure. Returns the ends of their logs and of the target's. Continuous
        integration keeps no files, so these lines must also tell a fault of corral from one of the rig's storage."""
        self.rig.thaw(TARGET, *self.nodes)
        console = (self.rig.directory / f"{TARGET}/console.log").read_text(errors="replace")
        ends = ["--- the target", *console.splitlines()[-10:]]
        for node in sorted(self.nodes):
            with contextlib.suppress(RigError):
                (self.rig.directory / f"{node}/state.{self.began:.0f}.txt").write_text(self.system.report(node))
            lines = self.rig.journal(node).splitlines()
            ends += [f"--- storage of node {node}", *[line for line in lines if re.search(STORAGE_LINE, line)][-10:]]
            ends += [f"--- node {node}", *[line for line in lines if re.search(CLUSTER_LINE, line)][-40:]]
        return "\n".join([f"The logs are in {self.rig.directory}.", *ends])


class Stages:
    """Has one stage at a time. It starts a new one for another setup, and after a failure that lasts."""

    def __init__(self, directory: Path, options: Options) -> None:
        self.directory = directory
        self.options = options
        self.stage: Stage | None = None
        self._count = 0

    @contextlib.contextmanager
    def _ending_on_failure(self) -> Iterator[None]:
        try:
            yield
        except BaseException as error:
            restored = False
            try:
                if self.stage is not None and isinstance(error, Exception):
                    error.add_note(self.stage.describe())
                    restored = self.stage.began > 0 and self.stage.restore()
            finally:
                if not restored:
                    self.close()
            raise

    def play(self, scenario: Scenario, result: dict) -> None:
        with self._ending_on_failure():
            if self.stage is not None and self.stage.setup != scenario.setup:
                self.finish()
            if self.stage is None:
                self._count += 1
                self.stage = Stage(
                    self.directory / f"{self._count}-{scenario.setup.name}", scenario.setup, self.options
                )
                self.stage.set_up()
            self.stage.play(scenario, result)

    def finish(self) -> int:
        with self._ending_on_failure():
            count = self.stage.finish()
        self.close()
        return count

    def close(self) -> None:
        if self.stage is not None:
            self.stage.rig.down()
            self.stage = None
