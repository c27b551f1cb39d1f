"""File locks of several processes on mounts, beside the same processes on a file of this machine's kernel."""

import errno
import fcntl
import os
import select
import signal
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.integration.fuse_support import Server, mountpoint_in
from tests.integration.locks_beside import TIMEOUT, WAITS, Beside
from tests.support.forms import sized
from tests.support.real.stories import Mounted, calm_cluster

pytestmark = [pytest.mark.slow, pytest.mark.fuse]


@pytest.fixture(scope="module")
def mount(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    directory = tmp_path_factory.mktemp("locks")
    for mountpoint in mountpoint_in(directory):
        server = Server(mountpoint, "--image", str(directory / "image"), serves="gfs")
        yield mountpoint
        assert server.unmount()["findings"] == []


@pytest.mark.parametrize("seed", [5, 6])  # with changes of a flock that succeed, fail and wait
def test_random_locks_go_as_on_a_local_file(mount: Path, tmp_path: Path, seed: int) -> None:
    here, there = tmp_path / "here", mount / f"random{seed}"
    here.mkdir()
    there.mkdir()
    beside = Beside(here, [there] * 3, seed)
    try:
        beside.run(250)
        assert {"null", WAITS, "EAGAIN"} <= beside.answers
    finally:
        beside.end()


def test_a_cycle_of_processes_is_refused_as_on_a_local_file(mount: Path, tmp_path: Path) -> None:
    here, there = tmp_path / "here", mount / "cycle"
    here.mkdir()
    there.mkdir()
    beside = Beside(here, [there] * 3, 0)
    try:
        for number, process in enumerate(beside.twins):
            beside.open_file(process, 0, "a", os.O_RDWR)
            beside.order(process, "record", 0, fcntl.F_SETLK, fcntl.F_WRLCK, number, 1)
        for number, process in enumerate(beside.twins):
            byte = (number + 1) % 3
            beside.order(process, "record", 0, fcntl.F_SETLKW, fcntl.F_WRLCK, byte, 1, wait=True)
        assert beside.done[-1].endswith(errno.errorcode[errno.EDEADLK])
    finally:
        beside.end()


@pytest.fixture(scope="module")
def mounted(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Mounted]:
    yield from calm_cluster(tmp_path_factory.mktemp("cluster") / "c")


@pytest.mark.root
@pytest.mark.parametrize(("seed", "nodes"), [(4, (1, 1, 2)), (20, (1, 2, 3))])
def test_random_locks_on_several_nodes_go_as_on_a_local_file(
    mounted: Mounted, tmp_path: Path, seed: int, nodes: tuple[int, ...]
) -> None:
    mounted.mount(1).joinpath(f"random{seed}").mkdir()
    beside = Beside(tmp_path, [mounted.mount(node) / f"random{seed}" for node in nodes], seed)
    try:
        beside.run(sized(150, 250))
        assert {"null", WAITS, "EAGAIN"} <= beside.answers
    finally:
        beside.end()


@pytest.mark.root
def test_cycles_over_several_nodes_end_as_on_a_local_file(mounted: Mounted, tmp_path: Path) -> None:
    """Each process has a byte and waits for that of another one. One process of each cycle fails. Which one depends on
    the order in which the mounts get the requests, so only their number is compared."""
    mounted.mount(1).joinpath("cycles").mkdir()
    beside = Beside(tmp_path, [mounted.mount(node) / "cycles" for node in (1, 2, 3, 2)], 0)
    record = "record", 0
    try:
        for twins in beside.twins:
            beside.open_file(twins, 0, "a", os.O_RDWR)
        for bytes_, cycles in (((1, 2, 3, 0), 1), ((1, 0, 3, 2), 2), ((2, 0, 1, 1), 1), ((1, 2, 3), 0)):
            for number, twins in enumerate(beside.twins):
                beside.order(twins, *record, fcntl.F_SETLK, fcntl.F_WRLCK, number, 1)
            for side in (0, 1):
                waiting = [twins.processes[side] for twins in beside.twins[: len(bytes_)]]
                for process, byte in zip(waiting, bytes_, strict=True):
                    process.tell([*record, fcntl.F_SETLKW, fcntl.F_WRLCK, byte, 1])
                refused = []
                while len(refused) < cycles:
                    ready, _, _ = select.select([process.popen.stdout for process in waiting], [], [], TIMEOUT)
                    assert ready, f"{len(refused)} of {cycles} cycles have ended"
                    refused += [process for process in waiting if process.popen.stdout in ready]
                    waiting = [process for process in waiting if process not in refused]
                assert [process.answer() for process in refused] == [errno.errorcode[errno.EDEADLK]] * cycles
                time.sleep(0.3)  # for more searches
                assert not any(process.has_answered() for process in waiting)
                for process in waiting:
                    process.popen.send_signal(signal.SIGUSR1)
                    process.answer()
            for twins in beside.twins:
                beside.order(twins, *record, fcntl.F_SETLK, fcntl.F_UNLCK, 0, 0)
    finally:
        beside.end()


@pytest.mark.root
def test_the_locks_of_a_mount_that_was_killed_are_granted_on_another_node(mounted: Mounted, tmp_path: Path) -> None:
    """The local file has the same locks, and the process ends there too."""
    (mounted.mount(1) / "killed").mkdir()
    beside = Beside(tmp_path, [mounted.mount(node) / "killed" for node in (2, 1)], 0)
    locks = (
        ("record", 0, fcntl.F_SETLKW, fcntl.F_WRLCK, 0, 1),
        ("record", 0, fcntl.F_OFD_SETLKW, fcntl.F_WRLCK, 1, 1),
        ("flock", 0, fcntl.LOCK_EX),
    )
    holder, other = beside.twins
    try:
        for process in beside.twins:
            beside.open_file(process, 0, "a", os.O_RDWR)
        for lock in locks:
            beside.order(holder, *lock)
        beside.order(other, *locks[0], wait=True)
        assert beside.done[-1].endswith(WAITS)
        mount = mounted.mount_process(2)
        assert mount is not None
        os.kill(mount.pid, signal.SIGKILL)
        holder.end()
        beside.twins.remove(holder)
        beside.settle()
        for lock in locks[1:]:
            beside.order(other, *lock)
        assert [line.split("-> ")[-1] for line in beside.done[-3:]] == ["None"] * 3
    finally:
        beside.end()
        mounted.restore()
