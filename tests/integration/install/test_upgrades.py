"""Restarts, crashes, stops and `corral upgrade` on three machines with systemd, whose mounts come from /etc/fstab.

The commands are those of docs/operate/upgrade.md and docs/operate/start-and-stop.md. The tests build on each other,
but those with the marker `rare` need none of the others."""

import re
import shutil
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from corral.base.version import VERSION
from corral.deploy.adapters.probe import PLUGIN
from tests.integration import machines
from tests.integration.install.running import CORRAL, NEXT, PLACE, Cluster, wait_for
from tests.integration.machines import Machines
from tests.support.forms import sized
from tests.support.real.stories import until

POSTGRES = max(Path("/usr/lib/postgresql").glob("*/bin"), default=None)
NAMES = ("alpha", "beta", "gamma")
UPGRADED = ("gamma", "beta", *sized([], ["alpha"]))  # These machines get the version NEXT, in this order.

pytestmark = [
    pytest.mark.slow,
    pytest.mark.root,
    pytest.mark.fuse,
    pytest.mark.xdist_group("upgrades"),
    pytest.mark.skipif(bool(machines.missing()), reason=machines.missing() or "none"),
    pytest.mark.skipif(not machines.have_systemd(), reason="needs systemd in a control group of its own"),
]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    directory = tmp_path_factory.mktemp("upgrades")
    with machines.loop_device(directory / "disk.img", 1 << 30) as device:
        here = Machines(directory, NAMES, Path(device).name, managed=True)
        try:
            here.provide_corral(*NAMES)
            made = Cluster(directory, here)
            each = [f"--ssh={name}" for name in NAMES]
            done = made.corral("init", "home", *each, "--device", device, "--mount", PLACE, "--detect=5")
            assert done.returncode == 0, done.stderr
            made.mount_by_systemd(device)
            for name in NAMES:
                made.start_writer(name)
            yield made
        finally:
            here.close()


@pytest.mark.parametrize("verb", ["reload", "restart"])
def test_systemctl_keeps_the_mount_of_a_program_with_an_open_file(cluster: Cluster, verb: str) -> None:
    before = cluster.incarnation("beta")
    cluster.run("beta", f"systemctl {verb} corrald")
    cluster.goes_on(*NAMES)
    assert cluster.incarnation("beta") > before
    assert cluster.state("beta", "corrald") == cluster.state("beta", "srv-data.mount") == "active"
    assert cluster.groups("beta") == {"srv-data.mount"}
    assert cluster.below("beta") == ""


def test_a_restart_on_all_hosts_at_once_hurts_no_program(cluster: Cluster) -> None:
    before = {name: cluster.incarnation(name) for name in NAMES}
    with ThreadPoolExecutor() as pool:
        list(pool.map(lambda name: cluster.run(name, "systemctl restart corrald"), NAMES))
    cluster.goes_on(*NAMES)
    assert all(cluster.incarnation(name) > before[name] for name in NAMES)
    cluster.wait_healthy()


def test_a_restart_leaves_a_service_running_that_declares_the_mount(cluster: Cluster) -> None:
    cluster.start_writer("beta", f"RequiresMountsFor={PLACE}")
    pid = cluster.run("beta", "systemctl show --property=MainPID writer")
    cluster.run("beta", "systemctl restart corrald")
    cluster.goes_on("beta")
    assert cluster.run("beta", "systemctl show --property=MainPID writer") == pid


def test_a_stop_ends_that_service_and_unmounts(cluster: Cluster) -> None:
    cluster.run("beta", f"systemctl stop corrald && ! findmnt {PLACE}")
    assert cluster.state("beta", "writer") == "inactive"
    assert cluster.groups("beta") == set()
    assert cluster.below("beta") == ""
    cluster.run("beta", "systemctl start corrald")
    cluster.wait_mounted("beta")


def test_a_stop_also_unmounts_under_an_open_file(cluster: Cluster) -> None:
    cluster.run("beta", f"systemd-run --unit=holder sh -c 'exec sleep 600 3>> {PLACE}/held'")
    cluster.run("alpha", f"timeout 60 sh -c 'until test -e {PLACE}/held; do sleep 0.1; done'")
    cluster.run("beta", f"systemctl stop corrald && ! findmnt {PLACE}")
    until(lambda: not cluster.groups("beta"), "the end of the processes of the mount")
    cluster.run("beta", "systemctl start corrald")
    cluster.wait_mounted("beta")
    cluster.run("beta", "systemctl stop holder")


def test_the_mount_point_outlives_a_crash_of_corrald(cluster: Cluster) -> None:
    cluster.start_writer("beta")
    mount = cluster.run("beta", f"findmnt -no ID,MAJ:MIN {PLACE}")
    with cluster.quick_stop("beta"):
        cluster.run("beta", "systemctl kill --kill-whom=main --signal=KILL corrald")
        wait_for(lambda: cluster.state("beta", "writer") == "failed", "an error of the writer")
        cluster.run("beta", f"timeout 200 touch {PLACE}/back")
    assert cluster.run("beta", f"findmnt -no ID,MAJ:MIN {PLACE}") == mount
    assert cluster.groups("beta") == {"srv-data.mount"}
    assert cluster.below("beta") == ""
    cluster.run("beta", f"corral gfs ack {PLACE}")
    cluster.wait_healthy()
    cluster.run("beta", f"sync {PLACE}/beta || sync {PLACE}/beta")  # The first call fails if the last write was lost.
    cluster.start_writer("beta")


@pytest.mark.rare
def test_an_upgrade_does_not_restart_a_node_whose_new_version_would_not_start(cluster: Cluster) -> None:
    before = [cluster.incarnation(name) for name in NAMES]
    done = cluster.corral("upgrade", cluster.tree("broken", corrald_main="raise SystemExit('planted')"))
    assert done.returncode == 1
    assert "the new version would not start: planted. Nothing has changed" in done.stderr
    assert "not complete on alpha, beta, gamma" in done.stderr
    assert [cluster.incarnation(name) for name in NAMES] == before
    assert cluster.installed("alpha") == VERSION
    cluster.goes_on(*NAMES)


@pytest.mark.rare
def test_a_node_returns_to_its_former_version_if_its_mount_does_not_start(cluster: Cluster) -> None:
    before = [cluster.incarnation(name) for name in NAMES[1:]]
    planted = "import sys\nif 'corral.mount.successor' in sys.orig_argv: raise SystemExit('planted')"
    done = cluster.corral("upgrade", cluster.tree("unhealthy", mount_succession=planted))
    assert done.returncode == 1
    assert f"alpha: the new version has failed to start: the mount {PLACE} does not start" in done.stderr
    assert f"alpha: it has returned to version {VERSION}, and its mounts have stayed" in done.stderr
    assert [cluster.incarnation(name) for name in NAMES[1:]] == before
    cluster.goes_on(*NAMES)
    cluster.wait_healthy()


@pytest.mark.rare
def test_a_node_whose_corrald_does_not_start_returns_without_the_command(cluster: Cluster) -> None:
    before = cluster.incarnation("alpha")
    tree = cluster.tree("crashing", corrald_main="if '--check' not in sys.argv: raise SystemExit('planted')")
    command = [*cluster.machines.as_operator, CORRAL, "upgrade", tree, "--ssh-config", cluster.machines.config]
    with cluster.quick_stop("alpha"):
        with subprocess.Popen(command, cwd=cluster.directory, stderr=subprocess.PIPE, text=True) as process:
            assert any("the former version is kept" in line for line in process.stderr)
            process.kill()
        cluster.run("alpha", "timeout 200 sh -c 'while test -e /opt/corral.upgrade/busy; do sleep 0.2; done'")
    assert '["returned", "corrald has ended: ' in cluster.run("alpha", "cat /opt/corral.upgrade/events")
    assert cluster.installed("alpha") == VERSION
    cluster.goes_on(*NAMES)
    assert cluster.incarnation("alpha") > before
    cluster.wait_healthy()


@pytest.mark.skipif(not POSTGRES or not shutil.which("qemu-system-x86_64"), reason="needs PostgreSQL and QEMU")
@pytest.mark.rare
def test_an_upgrade_takes_one_node_after_the_other_under_running_programs(cluster: Cluster) -> None:
    """A guest runs on the last machine, and a standby on gamma tries to lock its image. PostgreSQL runs on beta."""
    with (
        cluster.checking("beta", "postgres", POSTGRES),
        cluster.checking(UPGRADED[-1], "guest"),
        cluster.checking("gamma", "standby"),
    ):
        done = cluster.corral("upgrade", cluster.tree("next"), *(f"--ssh={name}" for name in UPGRADED))
        assert done.returncode == 0, done.stderr
    assert done.stdout == sized(
        "2 nodes upgraded\nnode 1 (alpha) was not named, and keeps its version\n", "3 nodes upgraded\n"
    )
    steps = re.findall(rf"(\w+): (install|corrald runs again with version {NEXT}|{PLACE} has stayed)", done.stderr)
    assert [name for name, _ in steps] == [name for name in UPGRADED for _ in range(3)]
    cluster.goes_on(*NAMES)


@pytest.mark.rare
def test_an_upgrade_changes_nothing_while_a_node_is_down(cluster: Cluster) -> None:
    cluster.run("gamma", "systemctl stop writer corrald")
    stamp = "stat -c '%i %z' /opt/corral/bin/corrald"  # Each installation replaces this file.
    before = cluster.run("alpha", stamp)
    done = cluster.corral("upgrade")
    assert cluster.run("alpha", stamp) == before
    assert done.returncode == 1
    assert "gamma: its corrald does not answer" in done.stderr
    assert {cluster.installed(name) for name in UPGRADED} == {NEXT}


@pytest.mark.rare
def test_without_a_file_the_machines_get_the_version_of_the_command(cluster: Cluster) -> None:
    cluster.run("gamma", "systemctl start corrald")
    cluster.wait_mounted("gamma")
    cluster.run("beta", "systemd-run --unit=pvestatd -p 'ExecReload=/bin/touch /run/reloaded' sleep 600")
    cluster.run("beta", f"install -D /dev/null {PLUGIN}")
    done = cluster.corral("upgrade", "--ssh=beta")
    assert done.returncode == 0, done.stderr
    until(lambda: cluster.run("beta", "find /run -maxdepth 1 -name reloaded"), "the reload of the plugin")
    assert f"version {VERSION} (before: {NEXT})" in done.stderr
    assert "alpha" in done.stdout
    before = cluster.incarnation("beta")
    assert "beta: it runs this version already" in cluster.corral("upgrade", "--ssh=beta").stderr
    assert cluster.incarnation("beta") == before
    cluster.goes_on("alpha", "beta")
