"""The tooz driver `corral://`: tooz's own tests, two coordinators with one name, a node that fails, and errors."""

import os
import subprocess
import sys
import time
from collections.abc import Callable, Iterator

import pytest
import tooz
from tooz.coordination import (
    CoordinationDriver,
    Event,
    LockAcquireFailed,
    MemberAlreadyExist,
    OperationTimedOut,
    ToozConnectionError,
    get_coordinator,
)

from corral.localcluster.cluster import LocalCluster
from corral.localcluster.layout import Layout
from tests.integration.localdisk import local_cluster

pytestmark = pytest.mark.slow

# What the driver does not support (a lock is never broken), and tests for drivers of another kind.
SKIPPED = {
    "test_get_lock_release_broken",
    "test_heartbeat",
    "test_heartbeat_loop",
    "test_timeout",
    "test_watch_join_group_disappear",
}


@pytest.fixture(scope="module")
def layout(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Layout]:
    with local_cluster(tmp_path_factory.mktemp("tooz") / "c", "--detect=1.5", nodes=3) as layout:
        yield layout


def url(layout: Layout, node: int) -> str:
    return f"corral://{layout.node(node).socket}"


def started(url: str, member: bytes) -> CoordinationDriver:
    coordinator = get_coordinator(url, member)
    coordinator.start(start_heart=True)
    return coordinator


def until(condition: Callable[[], bool]) -> None:
    end = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < end
        time.sleep(0.01)


def test_the_tests_of_tooz(layout: Layout) -> None:
    done = subprocess.run(
        [sys.executable, "-m", "tests.integration.tooz_suite"],
        env={**os.environ, "TOOZ_TEST_URL": url(layout, 1)},
        capture_output=True,
        text=True,
        timeout=300,
        check=False,
    )
    assert done.returncode == 0, done.stderr[-5000:]
    *skipped, tests = done.stdout.splitlines()
    assert int(tests.split()[0]) > 50
    assert {line.partition(":")[0] for line in skipped} <= SKIPPED


def test_a_name_is_taken_until_its_coordinator_stops(layout: Layout) -> None:
    first, second = started(url(layout, 1), b"host"), started(url(layout, 2), b"host")
    first.join_group_create(b"twins", {"port": 1})
    with pytest.raises(MemberAlreadyExist, match="Member host has already joined twins"):
        second.join_group(b"twins").get()
    first.stop()
    second.join_group(b"twins", {"port": 2}).get()
    assert second.get_members_with_capabilities(b"twins").get() == {b"host": {"port": 2}}
    second.stop()


def test_names_of_any_kind(layout: Layout) -> None:
    coordinator = started(url(layout, 1), b"h" * 255)
    for name in (b"a/l", b"a", "Zürich\n".encode(), b"long" * 100):
        coordinator.join_group_create(name)
        coordinator.watch_elected_as_leader(name, lambda event: None)
        assert coordinator.get_lock(name).acquire(blocking=False)
    coordinator.run_watchers()
    assert coordinator.get_leader(b"a").get() == b"h" * 255
    with pytest.raises(tooz.ToozError, match="a group id has at most 4096 bytes, not 4097"):
        coordinator.create_group(b"g" * 4097).get()
    with pytest.raises(tooz.ToozError, match="a message has at most"):
        coordinator.update_capabilities(b"a", {"picture": "x" * (1 << 20)}).get()
    coordinator.stop()


def test_a_node_that_fails_loses_locks_members_and_leaderships(layout: Layout) -> None:
    stays, fails = started(url(layout, 1), b"stays"), started(f"{url(layout, 3)}?reconnect=false", b"fails")
    events: list[Event] = []
    for coordinator in (fails, stays):
        coordinator.join_group_create(b"workers")
        coordinator.watch_elected_as_leader(b"workers", events.append)
        coordinator.run_watchers()
    stays.watch_leave_group(b"workers", events.append)
    assert stays.get_leader(b"workers").get() == b"fails"
    lost, wanted = fails.get_lock(b"job"), stays.get_lock(b"job")
    assert lost.acquire()
    token = lost.token
    assert not wanted.acquire(blocking=0.05)
    with pytest.raises(LockAcquireFailed), wanted(blocking=False):
        pass

    def work() -> None:
        with fails.get_lock(b"another"):
            LocalCluster(layout, layout.load(), lambda _: None).kill(3)
            until(lambda: not lost.acquired)

    with pytest.raises(tooz.ToozError, match="lost while it was held"):
        work()
    assert wanted.acquire()
    assert wanted.token > token
    assert not lost.release()
    with pytest.raises(ToozConnectionError, match="stop and start this coordinator"):
        fails.run_watchers()
    with pytest.raises(ToozConnectionError):
        fails.get_members(b"workers").get()
    with pytest.raises(ToozConnectionError):
        lost.acquire()
    fails.stop()
    until(lambda: bool(stays.run_watchers()) or len(events) == 3)
    until(lambda: stays.get_leader(b"workers").get() == b"stays")
    assert [type(event).__name__ for event in events] == ["LeaderElected", "MemberLeftGroup", "LeaderElected"]
    stays.stop()


def test_without_a_quorum_calls_fail_in_time(layout: Layout) -> None:
    """This is the last test with the cluster, because it leaves only one node."""
    coordinator = started(f"{url(layout, 1)}?timeout=2", b"alone")
    coordinator.create_group(b"few").get()
    for node in (2, 3):
        LocalCluster(layout, layout.load(), lambda _: None).kill(node)

    def refused() -> bool:
        try:
            coordinator.get_groups().get()
        except (OperationTimedOut, ToozConnectionError) as error:
            return "no quorum" in str(error)
        return False

    until(refused)


@pytest.mark.parametrize(
    ("address", "sentence"),
    [
        ("corral://localhost:1/f00", "a corral URL has no host, but 'localhost:1'.*name its socket"),
        ("corral:///no/such/corrald.sock", "/no/such/corrald.sock"),
        ("corral://?timeout=soon", "timeout is a number of seconds above zero, not 'soon'"),
        ("corral://?timeout=-1", "not '-1'"),
    ],
)
def test_a_wrong_url_is_refused_at_the_start(address: str, sentence: str) -> None:
    with pytest.raises(tooz.ToozError, match=sentence):
        get_coordinator(address, b"host").start()
    with pytest.raises(tooz.ToozError, match=r"call start\(\) first"):
        get_coordinator(address, b"host").get_lock(b"job")
    with pytest.raises(tooz.ToozError, match="a member id has 1 to 255 bytes, not 256"):
        get_coordinator("corral://", b"x" * 256).start()
