"""The faults of the disk, and the moments at which they come. Each pair of them is a scenario on three nodes.

A moment sets something going, injects the fault while that runs, and checks its outcome when the fault is over.
A fault begins, checks the cluster while it lasts, and ends. `Stage.play` has the checks that all scenarios share.
"""

import time
from collections.abc import Callable
from functools import partial
from typing import Final, NamedTuple

from tests.san.stage import Stage
from tests.support.san.rig import wait_for
from tests.support.san.shape import PATH_A, PATH_B, TARGET
from tests.support.san.writers import mountpoint

STRUCK: Final = 1  # the node whose disk fails; it is the first to fence and to replay, and it grows the filesystem
WITNESS: Final = 2  # nothing happens to it
VICTIM: Final = 3  # the node that a moment has fenced or replayed
SLOW_MILLISECONDS: Final = 400  # for each request, so that a replay or a grow lasts until the fault has come
SLOW_SECONDS: Final = 6
FOREIGN_KEY: Final = 0xF0E1
GROWTH_MIB: Final = 64


class Circumstances(NamedTuple):
    stage: Stage
    cut: frozenset[int] = frozenset()  # the nodes that have no cluster network
    unmounted: frozenset[int] = frozenset()  # the nodes whose mount was killed, and may not be back yet

    def others_go_on(self, lun: int = 1) -> None:
        """The nodes that have their disk do not wait for STRUCK. If another node is cut off, they need its vote."""
        if self.cut:
            time.sleep(1.5 * self.stage.options.timers.disk_timeout)
        else:
            self.stage.goes_on_without(STRUCK, lun, self.unmounted)


Fault = Callable[[Circumstances], None]


def sleep_until(moment: float) -> None:
    time.sleep(max(0, moment - time.time()))


def outage_ended(stage: Stage, began: float) -> None:
    """Without queueing the mounts get errors, and they repeat their requests only for `disk_timeout`. The paths need
    some of that time to come back."""
    if stage.rig.shape.paths == "fail" and time.time() - began > 0.6 * stage.options.timers.disk_timeout:
        stage.may_fail(*stage.nodes)


# -- faults


def no_fault(now: Circumstances) -> None:
    """The moment alone."""


def paths_lost(now: Circumstances) -> None:
    stage = now.stage
    stage.may_fail(STRUCK)
    if stage.setup.agent == "watchdog":
        stage.may_reset(STRUCK)
    stage.rig.cut_paths(STRUCK)
    stage.expect_disk_named(WITNESS, "health")
    now.others_go_on()
    stage.rig.heal(PATH_A, PATH_B)


def one_path_lost(now: Circumstances) -> None:
    lose_one_path(now.stage, STRUCK)


def lose_one_path(stage: Stage, node: int) -> None:
    stage.rig.cut_paths(node, PATH_A)
    failed = "multipathd show paths format %t | grep -q failed"
    wait_for("multipath to give the path up", lambda: stage.rig.attempt(node, failed).status == 0, pause=2)
    stage.writers.wait_working([node, WITNESS])
    stage.rig.heal(PATH_A)
    wait_for("multipath to use the path again", lambda: stage.rig.attempt(node, failed).status != 0, pause=2)


def target_frozen(seconds: float) -> Fault:
    def fault(now: Circumstances) -> None:
        now.stage.rig.freeze(TARGET)
        began = time.time()
        now.stage.expect_disk_named(WITNESS, "health", "explain")
        sleep_until(began + seconds)
        now.stage.rig.thaw(TARGET)
        outage_ended(now.stage, began)

    return fault


def target_restarted(*, keep_keys: bool) -> Fault:
    def fault(now: Circumstances) -> None:
        now.stage.array.restart(keep_keys=keep_keys)
        now.stage.writers.wait_working([STRUCK, WITNESS])

    return fault


def thin_lun_full(now: Circumstances) -> None:
    """With queueing, multipath turns the errors of LIO into silence."""
    now.stage.array.fill_pool(1)
    began = time.time()
    now.stage.wait_stopped(STRUCK)
    now.stage.expect_disk_named(WITNESS, "health")
    sleep_until(began + 30)
    now.stage.array.free_pool(1)
    outage_ended(now.stage, began)


def late_write(now: Circumstances) -> None:
    """STRUCK is fenced while multipath holds its writes. One of them goes to a block outside the filesystem."""
    stage, rig = now.stage, now.stage.rig
    stage.may_fail(STRUCK)
    rig.cut_paths(STRUCK)
    write = f"yes late | dd of={rig.shape.device(1)} bs=4096 seek=1 count=1 iflag=fullblock oflag=direct"
    rig.run(STRUCK, f"rm -f /rig/late; (set +e; {write}; echo $? > /rig/late) > /dev/null 2>&1 &")
    if now.cut:  # the witness needs the vote of that node
        wait_for("the first fence", lambda: VICTIM not in stage.array.keys(1))
        stage.heal()
        wait_for("its victim to be back", lambda: VICTIM in stage.array.keys(1))
    stage.cut(STRUCK)
    stage.goes_on_without(STRUCK, idle=now.unmounted)
    assert STRUCK not in stage.array.keys(1)
    rig.heal(PATH_A, PATH_B)
    outcome = rig.directory / "late"
    assert wait_for("the late write", lambda: outcome.exists() and outcome.read_text()) != "0\n"
    assert "late" not in rig.run(TARGET, "dd if=/dev/mapper/store1 bs=4096 skip=1 count=1 iflag=direct status=none")
    assert STRUCK not in stage.array.keys(1), "a fenced node has registered before it has rejoined"
    stage.heal()


def foreign_key(now: Circumstances) -> None:
    """A host that is no member could write. The cluster reports its key or removes it."""
    stage = now.stage
    stage.array.as_stranger(1, f"sg_persist --no-inquiry --out --register-ignore --param-sark={FOREIGN_KEY:x}")

    def noticed() -> bool:
        return 0 not in stage.array.keys(1) or f"{FOREIGN_KEY:x}" in stage.rig.attempt(WITNESS, "corral health").output

    wait_for("the cluster to notice the foreign key", noticed, pause=2)
    stage.notes.append("the key was reported" if 0 in stage.array.keys(1) else "the key was removed")
    stage.array.as_stranger(1, "sg_persist --no-inquiry --out --register-ignore --param-sark=0")


def second_lun_fails(now: Circumstances) -> None:
    stage = now.stage
    stage.may_fail(*stage.nodes, lun=2)
    stage.array.fail(2)
    end = time.time() + 1.5 * stage.options.timers.disk_timeout
    stage.expect_disk_named(WITNESS, "health", lun=2)
    sleep_until(end)
    stage.writers.wait_working([STRUCK, WITNESS], [1])
    stage.array.mend(2)


def second_lun_lost(now: Circumstances) -> None:
    """One node loses one of its two LUNs, and keeps the filesystem on the other."""
    stage = now.stage
    stage.may_fail(STRUCK, lun=2)
    stage.array.hide(2, STRUCK)
    stage.expect_disk_named(WITNESS, "health", lun=2)
    now.others_go_on(lun=2)
    stage.writers.wait_working([STRUCK, WITNESS], [1])
    stage.array.show(2, STRUCK)


def all_power_lost(now: Circumstances) -> None:
    """The array loses its power too, and keeps the keys."""
    stage = now.stage
    stage.may_fail(*stage.nodes)
    stage.rig.power_off(TARGET, *stage.nodes)
    stage.rig.power_on(TARGET, *stage.nodes)
    stage.writers.wait_working(stage.nodes - now.cut)


def former_keys(now: Circumstances) -> None:
    """All nodes lose their power, so no node is left to remove a key. Each boots with the key of its former life."""
    stage = now.stage
    stage.may_fail(*stage.nodes)
    stage.rig.power_off(*stage.nodes)
    former = {key for keys in stage.array.keys(1).values() for key in keys}
    stage.rig.power_on(*stage.nodes)
    stage.writers.wait_working(stage.nodes - now.cut)
    wait_for("the former keys to go", lambda: not any(former & set(keys) for keys in stage.array.keys(1).values()))


# -- moments


def alone(stage: Stage, fault: Fault) -> None:
    fault(Circumstances(stage))


def during_a_fence(stage: Stage, fault: Fault) -> None:
    """The fault comes after the failure of a node, and before the others have noticed that."""
    stage.may_fail(VICTIM)
    stage.cut(VICTIM)
    fault(Circumstances(stage, frozenset({VICTIM})))
    if stage.cut_nodes:
        stage.writers.wait_working(stage.nodes - {VICTIM})
        stage.goes_on_without(VICTIM)
        assert VICTIM not in stage.array.keys(1)
        stage.heal()


def during_a_replay(stage: Stage, fault: Fault) -> None:
    stage.may_fail(VICTIM)
    pid = stage.corral.mount_pid(VICTIM)
    stage.array.slow_down(1, SLOW_MILLISECONDS)
    stage.corral.wait_for_log(STRUCK, "gfs:lun1 recovers .* without", partial(stage.rig.run, VICTIM, f"kill -9 {pid}"))
    stage.array.mend(1, after=SLOW_SECONDS)
    fault(Circumstances(stage, unmounted=frozenset({VICTIM})))
    stage.writers.wait_working([WITNESS])
    stage.corral.wait_served(VICTIM)


def during_a_grow(stage: Stage, fault: Fault) -> None:
    old = size_of(stage, WITNESS)
    stage.array.grow(1, stage.array.mib(1) + GROWTH_MIB)
    stage.rig.rescan()
    begin_grow(stage)
    stage.array.mend(1, after=SLOW_SECONDS)
    alone(stage, fault)
    stage.writers.wait_working()
    complete_grow(stage, old, stage.nodes)


def begin_grow(stage: Stage) -> None:
    """Leaves the LUN slow. That comes after the counter of writes is made, with which a slow LUN has hung."""

    def grow() -> None:
        stage.array.slow_down(1, SLOW_MILLISECONDS)
        stage.rig.run(STRUCK, f"corral gfs grow {mountpoint(1)} > /rig/grow.log 2>&1 &")

    stage.array.wait_for_write(1, stage.array.mib(1) - GROWTH_MIB, grow)


def complete_grow(stage: Stage, old: int, nodes: set[int]) -> None:
    """The filesystem has its old size or the new one. The same command completes it."""
    wait_for("the end of the command", lambda: stage.rig.attempt(STRUCK, "pgrep -f 'gfs [g]row'").status != 0, pause=2)
    stage.notes.append(f"grow: {(stage.rig.directory / 'grow.log').read_text().strip()}")
    between = size_of(stage, WITNESS)
    if between == old:
        stage.rig.run(STRUCK, f"corral gfs grow {mountpoint(1)}")
    (new,) = {size_of(stage, node) for node in nodes}
    assert new > old + (GROWTH_MIB << 20) * 0.9
    assert between in (old, new)


def size_of(stage: Stage, node: int) -> int:
    blocks, size = stage.rig.run(node, f"stat --file-system --format '%b %S' {mountpoint(1)}").split()
    return int(blocks) * int(size)


MOMENTS: Final = {"alone": alone, "fence": during_a_fence, "replay": during_a_replay, "grow": during_a_grow}
