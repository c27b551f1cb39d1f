"""`corral node kill`, `start`, `stop` and `corral down` with mounts that outlive their processes."""

import json
from concurrent.futures import ThreadPoolExecutor, wait

import pytest

from corral.fuse.mounttable import mounted_at
from corral.mount import processes
from corral.mount.control import log_of
from tests.integration.commands import command
from tests.integration.puppets import Staying
from tests.support.real.stories import until

pytestmark = [pytest.mark.fuse, pytest.mark.root, pytest.mark.slow]


@pytest.fixture(scope="module")
def whole(tmp_path_factory):
    cluster = Staying(tmp_path_factory.mktemp("local") / "c", nodes=2, detect=2)
    try:
        yield cluster
    finally:
        cluster.end()


@pytest.fixture
def cluster(whole):
    whole.restore()
    yield whole
    whole.end_puppets()


def run(cluster, *words):
    return command(*words, f"--dir={cluster.layout.root}").stdout


def waiting_processes(cluster, node):
    """Kills the corrald of a node, and returns the processes of its mount when that waits."""
    run(cluster, "node", "kill", str(node), "--only=corrald")
    until(lambda: cluster.waiting(node), "the mount to wait")
    found = cluster.cluster.mounts.processes(node)
    assert found
    return found


def test_a_working_directory_outlives_the_crash_of_corrald(cluster):
    idle = cluster.puppet(2)
    waiting_processes(cluster, 2)
    assert not json.loads(command("status", "--json", f"--dir={cluster.layout.root}", check=False).stdout)["nodes"][
        "2"
    ]["mounted"]
    run(cluster, "node", "start", "2")
    assert not cluster.waiting(2)
    assert idle("os.mkdir('back')") is None


def test_a_power_failure_after_a_restart_ends_every_process_of_the_mount(cluster):
    idle = cluster.puppet(2)
    run(cluster, "node", "restart", "2")
    server, guardian = cluster.server(2), cluster.guardian(2)
    assert cluster.mount_process(2) == server
    run(cluster, "node", "kill", "2")
    assert not processes.is_alive(server)
    assert processes.has_died(guardian)
    assert idle("os.mkdir('lost')") == "ENOTCONN"
    run(cluster, "node", "start", "2")
    assert cluster.puppet(2)("os.mkdir('lost')") is None


def test_a_command_waits_while_corrald_mounts_again(cluster):
    files = cluster.layout.node(2)
    with ThreadPoolExecutor() as pool:
        with processes.alone(log_of(files.participants, files.mount)):  # An attempt of corrald holds this lock.
            mounting = pool.submit(cluster.cluster.mounts.mount, 2)
            assert not wait((mounting,), 0.3).done
        mounting.result()


@pytest.mark.parametrize("words", [("node", "kill", "2"), ("node", "stop", "2"), ("down",)], ids=" ".join)
def test_no_guardian_of_a_waiting_mount_remains(cluster, words):
    left = waiting_processes(cluster, 2)
    run(cluster, *words)
    assert not any(map(processes.is_alive, left))
    assert (mounted_at(str(cluster.mount(2))) is not None) == ("kill" in words)
