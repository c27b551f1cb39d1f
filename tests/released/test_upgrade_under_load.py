"""Programs on the other nodes use locks, files, groups and events without a fault while each node is upgraded."""

from contextlib import ExitStack
from pathlib import Path

import pytest

import corral
from tests.released.mixed import NODES, Cluster, Load, cluster_of
from tests.released.version import NEWEST, PRESENT, SECONDS, V0_1, Release
from tests.support.forms import sized

pytestmark = [pytest.mark.slow, pytest.mark.root, pytest.mark.fuse]

Numbered = list[tuple[int, str]]


def upgrade(cluster: Cluster) -> list[Load]:
    """Upgrades the lowest node first, which test_upgrade.py upgrades last. Returns all programs that have run."""
    loads: list[Load] = []
    with ExitStack() as stack:

        def start(node: int) -> Load:
            loads.append(Load(cluster, node))
            stack.callback(loads[-1].kill)
            return loads[-1]

        running = {node: start(node) for node in NODES}
        Load.wait_for_progress(running.values())
        for node in NODES:
            running[node].finish()
            cluster.upgrade(node)
            running[node] = start(node)
            Load.wait_for_progress(running.values())
        for load in running.values():
            load.finish()
    return loads


def check_ledger(cluster: Cluster, loads: list[Load]) -> None:
    acknowledged = sorted(line for load in loads for line in load.noted("written"))
    for node in NODES:
        assert [*enumerate((cluster.mount(node) / "ledger").read_text().splitlines())] == acknowledged
    tokens = [int(line.split()[1]) for _, line in acknowledged]
    assert tokens == sorted(set(tokens))


def check_order(loads: list[Load], acknowledged_as: str, received_as: str) -> Numbered:
    """Each program has received a part of the one order without a gap. Returns the order."""
    order = sorted(item for load in loads for item in load.noted(acknowledged_as))
    assert len(dict(order)) == len(order) > 0
    for load in loads:
        if received := load.noted(received_as):
            first = order.index(received[0])
            assert received == order[first : first + len(received)], load.name
    return order


# 0.1.0 lacks every later capability. test_upgrade.py has all that the first release can do.
@pytest.mark.parametrize("release", sized([V0_1], [V0_1, NEWEST]), ids=str)
def test_no_acknowledged_result_is_lost(release: Release, tmp_path: Path) -> None:
    with cluster_of(release, tmp_path) as cluster:
        loads = upgrade(cluster)
        check_ledger(cluster, loads)
        check_order(loads, "sent", "message")
        published = check_order(loads, "published", "event")
        with corral.sync.connect(cluster.socket(3)) as connected, connected.channel("load").subscribe() as events:
            retained = [events.receive(timeout=SECONDS) for _ in published]
        assert [(event.id, event.data.decode()) for event in retained] == published
        assert PRESENT.json("fence", "status", CORRAL_SOCKET=cluster.socket(1))["history"] == []
        cluster.corral("down")
    assert PRESENT.json("gfs", "fsck", cluster.home / "disk.img")["findings"] == []
