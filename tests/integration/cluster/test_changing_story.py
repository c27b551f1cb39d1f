"""The ordinary jobs of a first year on one cluster, with a network namespace for each node. All the time, an
application on each node writes to the filesystem and increments counters under locks."""

import subprocess
import time
from contextlib import ExitStack

import pytest
from msgspec.structs import replace

from corral.asking import answer_to
from corral.config.text import write
from corral.deploy.commands.nodes import Nodes
from corral.deploy.nodelist import Wanted
from corral.ipc.answers import FENCING, MEMBERSHIP
from corral.localcluster.cluster import LocalCluster
from corral.localcluster.demo import applications, worker
from corral.localcluster.demo.load import Load, now
from corral.localcluster.demo.reach import Mounted
from corral.localcluster.layout import Layout, make
from corral.localcluster.site import LocalNewcomer, LocalSite
from tests.integration.commands import command
from tests.support.forms import sized
from tests.support.real import netns
from tests.support.real.forked import FORKED

pytestmark = [
    pytest.mark.slow,
    pytest.mark.root,
    pytest.mark.fuse,
    pytest.mark.skipif(bool(netns.missing()), reason=netns.missing() or "none"),
]

DETECT = 3
PATIENCE = 30  # seconds; an idle machine stays below 2
WORKER = f"""
import asyncio, sys
from corral.localcluster.demo import worker
worker.REST_SECONDS = {sized(1, worker.REST_SECONDS)}
sys.exit(asyncio.run(worker.main(sys.argv[1:])))
"""


def start_paced(reach, *job):
    """Starts an application of the demo that leaves the processors to other tests between its turns."""
    argv = [*FORKED, "-c", WORKER, *reach, *job]
    return subprocess.Popen(argv, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, start_new_session=True)


def test_a_cluster_changes_under_load_and_loses_nothing(tmp_path, monkeypatch):
    monkeypatch.setattr(applications, "start", start_paced)
    with ExitStack() as stack:
        network = netns.Network(5)
        stack.callback(network.close)
        layout = Layout(tmp_path / "c")
        config = make(layout, 1, detect=DETECT)
        write(replace(config, nodes=(replace(config.nodes[0], address=network.address(1)),)), layout.config)
        cluster = LocalCluster(layout, layout.load(), print, enter=network.enter)
        stack.callback(cluster.abandon)
        cluster.up()
        cluster.mount_all(256 << 20)
        load = Load(layout, Mounted(cluster), 1)
        stack.callback(load.close)
        load.start(1)
        since = now()

        def nodes():
            return Nodes(LocalSite(cluster), print)

        def newcomer(node):
            return LocalNewcomer(cluster, Wanted(address=network.address(node)))

        def corral(*words):
            command(*words, f"--dir={layout.root}")
            cluster.config = layout.load()

        def done(what, members):
            """Checks the cluster after a step, and returns the number of its view."""
            nonlocal since
            load.goes_on()
            print(f"{what}: longest wait {load.longest_wait(since):.2f} s")
            since = now()
            assert cluster.config.cman.two_node == (len(members) == 2)
            for node in members:
                status = answer_to(MEMBERSHIP, socket := str(layout.node(node).socket))
                assert (status.members, [each.votes for each in status.nodes]) == (members, [1] * len(members))
                assert not answer_to(FENCING, socket).history
            return status.epoch

        for node in (2, 3, 4):
            nodes().add(newcomer(node))
            load.start(node)
            done(f"add {node}", [*range(1, node + 1)])

        load.stop(1)
        nodes().replace("1", newcomer(5))
        load.start(5)
        done("replace 1", [2, 3, 4, 5])

        network.run(2, "ip", "address", "add", "10.0.0.22/24", "dev", "eth0")
        corral("config", "set", "node.2.address=10.0.0.22:7400")
        done("another address", [2, 3, 4, 5])

        load.stop(3)
        nodes().remove("3")
        done("remove 3", members := [2, 4, 5])

        corral("config", "set", "fence.devices.process.timeout=20")
        corral("config", "set", "detect=4", "recover=20")
        done("fence device and detect", members)

        authority = (layout.pki / "ca.crt").read_text()
        corral("cert", "rotate")
        assert (layout.pki / "ca.crt").read_text() != authority
        done("another authority", members)

        network.add_second()
        corral("link", "add", *(f"{node}=10.0.1.{node}" for node in members))
        view = done("second link", members)
        network.lose("eth0")
        time.sleep(5)  # This is longer than `detect`.
        assert done("first link cut", members) == view

        print(load.check(4, tmp_path / "found"))
        assert load.longest_wait() < PATIENCE
        for node in members:
            cluster.mounts.unmount(node)
        assert cluster.fsck().startswith("clean")
