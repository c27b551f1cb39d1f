"""The jobs of an administrator of Proxmox VE: datastores, a stop of everything, and the loss of most hosts."""

import json
import time

from corral.deploy.reach.checks import RETIRE
from tests.san.stage import Stage
from tests.support.san import shape as names
from tests.support.san.rig import wait_for
from tests.support.san.shape import CONTROL, PATH_A
from tests.support.san.writers import mountpoint


def listed(stage: Stage) -> dict[str, dict]:
    found = json.loads(stage.rig.run(1, "corral datastore list --json"))
    return {each["name"]: each for each in found["datastores"]}


def storages(stage: Stage) -> list[str]:
    return [line for line in (stage.rig.directory / "pve/storage.cfg").read_text().splitlines() if ": " in line]


def refused_with_open_file(stage: Stage, *words: str) -> None:
    """The writers close their files between two records."""
    stage.rig.run(2, f"systemd-run --unit=reader --property=StandardInput=file:{mountpoint(2)}/common sleep infinity")
    assert "is in use by" in stage.corral.attempt(*words).stderr
    stage.rig.run(2, "systemctl stop reader")


def weekly_jobs(stage: Stage) -> None:
    """`corral init` and `corral datastore add` have run before."""
    rig, corral = stage.rig, stage.corral
    assert storages(stage) == ["corral: lun1", "corral: lun2"]
    assert f'links = ["{names.address(2, CONTROL)}"]' in rig.run(1, "cat /etc/corral/cluster.toml")
    for lun in (1, 2):
        assert "lost=kill" in rig.run(2, f"grep {mountpoint(lun)} /etc/fstab")
        assert "corral-datastores.target" in rig.run(2, f"systemctl show --property=Before {mountpoint(lun)}")
    assert "pve-guests.service" in rig.run(2, "systemctl show --property=Before corral-datastores.target")

    before = listed(stage)["lun2"]["size"]
    stage.array.grow(2, 2 * stage.array.mib(2))
    assert "has grown" in corral.operate("datastore", "grow", "lun2")
    wait_for("the new size", lambda: listed(stage)["lun2"]["size"] > 1.8 * before, pause=3)

    rig.run_on_nodes("systemctl stop pve-corosync")  # The storage does not depend on it.
    stage.writers.wait_working()
    rig.run_on_nodes("systemctl start pve-corosync")

    refused_with_open_file(stage, "cluster", "stop", "--yes")
    stage.writers.stop()
    corral.operate("cluster", "stop", "--yes")
    assert rig.run_on_nodes("pgrep -x corrald || grep 'fuse.*corral' /proc/mounts || true") == [""] * len(stage.nodes)
    corral.operate("cluster", "start")
    assert [len(each["hosts"]) for each in listed(stage).values()] == [len(stage.nodes)] * 2
    history = json.loads(rig.run(1, "corral fence status --json"))["history"]
    assert {each["how"] for each in history} <= {"member"}, "no node was fenced"
    stage.writers.resume()


def space_returns(stage: Stage) -> None:
    """The first trim follows the trial of `corral init`, and the second one a trial beside the writers."""
    stage.corral.wait_for_words(1, "health", "nightly trim .* was turned on")
    _delete_and_trim(stage, 2)
    stage.corral.operate("datastore", "trim", "lun1", "off")
    stage.corral.wait_for_words(1, "health", "nightly trim .* is off")
    stage.corral.operate("datastore", "trim", "lun1", "on")
    _delete_and_trim(stage, 1)
    stage.writers.wait_working()


def _delete_and_trim(stage: Stage, node: int) -> None:
    rig, image = stage.rig, f"{mountpoint(1)}/deleted.raw"
    rig.run(1, f"dd if=/dev/zero of={image} bs=1M count=64 oflag=direct conv=fsync")
    full = stage.array.taken_mib(1)
    rig.run(1, f"truncate --size=0 {image}; rm {image}; sync {mountpoint(1)}")
    rig.run(node, "systemctl is-active corral-scrub.timer; systemctl start corral-scrub.service")
    stage.corral.wait_for_words(1, "health", "nightly trim .* the last one has ended")
    taken = stage.array.taken_mib(1)
    stage.notes.append(f"the LUN takes {full} MiB with the image, and {taken} MiB after the trim of node {node}")
    assert taken <= full - 48, stage.notes[-1]


def host_catches_up(stage: Stage) -> None:
    """A host is off while a datastore is removed, and loses its power inside the command that adds it again."""
    rig, corral = stage.rig, stage.corral
    stage.may_reset(3)
    stage.may_fail(*stage.nodes, lun=2)
    refused_with_open_file(stage, "datastore", "remove", "lun2", "--yes")
    rig.run_on_nodes("systemctl disable --now writer2; sync --file-system /etc")
    rig.power_off(3)
    stage.goes_on_without(3)
    assert "node 3 (n3) is away" in corral.operate("datastore", "remove", "lun2", "--yes")
    assert storages(stage) == ["corral: lun1"]
    rig.power_on(3)
    forgotten = f"! grep {mountpoint(2)} /etc/fstab /proc/mounts"
    wait_for("the removal on node 3", lambda: rig.attempt(3, forgotten).status == 0, pause=2)
    stage.writers.wait_working(luns=[1])
    errors = corral.lose_host_in(3, "n2, n3: mount it", "datastore", "add", rig.shape.device(2), "--name", "lun2")
    assert "n3 has failed" in errors, errors
    assert "the same command continues" in errors
    stage.goes_on_without(3)
    assert "make the filesystem" not in corral.add_datastore(2)
    rig.power_on(3)
    wait_for("the mount on node 3", lambda: rig.attempt(3, f"test -e {mountpoint(2)}/common").status == 0, pause=2)
    rig.run_on_nodes("systemctl enable --now writer2")


def health_names_the_san(stage: Stage) -> None:
    rig, lun = stage.rig, stage.setup.luns[-1]
    assert storages(stage) == [f"corral: lun{each}" for each in stage.setup.luns]
    rig.cut_paths(2, PATH_A)
    stage.expect_words(1, "health", r"PATH_LOST: node 2 .* only 1 of 2 paths")
    rig.heal(PATH_A)
    stage.array.slow_down(lun, 150)
    # The writers make too few requests for a verdict.
    rig.run(2, f"systemd-run --unit=load dd if=/dev/zero of={mountpoint(lun)}/load bs=512 count=10000 oflag=dsync")
    stage.expect_words(1, "health", f"LUN_SLOW: the LUN of filesystem lun{lun}")
    rig.run(2, "systemctl stop load")
    stage.array.mend(lun)
    rig.run(2, f"dd if=/dev/zero of={mountpoint(lun)}/load bs=512 count=100 oflag=dsync")  # This lowers the median.
    rig.run(2, "ip link set vec0 mtu 1400")
    stage.expect_words(1, "health", r"MTU_DIFFERS: node 2 .* 1400 on link 0")
    rig.run(2, "ip link set vec0 mtu 1500")


def majority_lost(stage: Stage) -> None:
    """HOST-7: two of three hosts fail, the last one takes over, and the two boot again with their old cluster."""
    rig, corral = stage.rig, stage.corral
    stage.may_reset(*stage.nodes)
    assert "has a quorum" in corral.attempt("cluster", "takeover", "n1", "--yes").stderr
    rig.power_off(2, 3)
    corral.wait_for_words(1, "health", "NO_QUORUM")
    assert "goes on with n1" in corral.operate("cluster", "takeover", "n1", "--yes")
    stage.writers.resume(1)
    stage.writers.wait_working([1])
    assert "goes on with n1" in corral.operate("cluster", "takeover", "n1", "--yes")
    keys, began = {lun: stage.array.keys(lun) for lun in (1, 2)}, time.time()
    assert [set(each) for each in keys.values()] == [{1}, {1}]

    rig.power_on(2, 3)
    stage.expect_words(2, "health", "another cluster")
    assert json.loads(rig.run(2, "corral cman status --json"))["members"] == [2, 3]
    time.sleep(30)
    stage.writers.wait_working([1])
    assert {lun: stage.array.keys(lun) for lun in (1, 2)} == keys
    assert not any(each["errors"] for each in stage.writers.noticed(began, time.time()) if each["node"] == 1)
    for node in (2, 3):
        assert rig.run(node, "grep 'fuse.*corral' /proc/mounts || true") == ""

    for node in (2, 3):
        rig.attempt(node, f"systemctl stop {mountpoint(1)} {mountpoint(2)}; {RETIRE}; systemctl daemon-reload")
    for node in (2, 3):
        corral.operate("node", "add", "--ssh", f"n{node}", "--link", names.address(node, CONTROL))
    stage.writers.resume(2, 3)
