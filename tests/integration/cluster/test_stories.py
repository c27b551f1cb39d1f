"""Stories with real processes: `corral up --mount`, applications at work on every mount, and then something happens.

Every story holds the same promise: acknowledged data is there, read through another node; no other counter was
overwritten; those who did nothing wrong go on.
"""

import asyncio
import contextlib
import os
import signal
import sqlite3
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

import corral
from corral.base.errors import ClusterError
from corral.monitor.health import verdict_of
from corral.monitor.silent import unreachable
from corral.monitor.snapshot import snapshot_at
from corral.monitor.verdict import Verdict
from corral.real import reserve
from tests.integration.commands import command
from tests.support.forms import sized
from tests.support.real.stories import TIMEOUT, Mounted, until

pytestmark = [pytest.mark.root, pytest.mark.fuse]

# The stories about the replay of a journal work without a rest, so that their fault hits requests in flight.
REST = sized(0.15, 0)


@pytest.fixture(scope="module")
def made(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Mounted]:
    mounted = Mounted(tmp_path_factory.mktemp("stories") / "c", size=sized(128, 256) << 20)
    try:
        yield mounted
    finally:
        mounted.end()
        for node in mounted.config.node_ids:
            assert not mounted.cluster.mounts.is_mounted(node)
            assert not mounted.cluster.participants(node)


@pytest.fixture
def mounted(made: Mounted) -> Mounted:
    made.restore()
    return made


@pytest.mark.slow
@pytest.mark.skipif("OVER" in os.environ, reason="another cluster does not notice a short pause of corrald alone")
def test_a_corrald_paused_for_3_s_is_fenced_and_its_mount_never_writes_again(mounted: Mounted) -> None:
    async def hold_a_lock_through_it() -> None:
        async with corral.connect(str(mounted.layout.node(2).socket)) as cluster:
            held = await (await cluster.lockspace("story")).lock("a", corral.EX)
            token = held.token
            await asyncio.to_thread(mounted.cluster.pause, 2)
            await asyncio.to_thread(time.sleep, 3)
            await asyncio.to_thread(mounted.cluster.resume, 2)
            async with corral.connect(str(mounted.layout.node(1).socket)) as other:
                after = await (await other.lockspace("story")).lock("a", corral.EX, timeout=60)
                assert after.token > token
                await after.unlock()
            with pytest.raises(corral.LockLost):
                await held.unlock()

    with mounted.work(rest=REST) as work:
        asyncio.run(hold_a_lock_through_it())
        mounted.wait(1, [1, 3])
        work.stopped(2)
        assert mounted.mount_process(2) is None
        count = work.records_of(2, through=1)
        work.goes_on(1, 3)
        assert work.records_of(2, through=1) == count
        work.check(3)


@pytest.mark.slow
def test_a_corrald_restarted_under_a_live_mount_ends_that_mount_and_rejoins_clean(mounted: Mounted) -> None:
    with mounted.work(rest=REST) as work:
        before = mounted.status(2)["incarnation"]
        old = mounted.mount_process(2)
        assert old is not None
        mounted.cluster.kill(2, only="corrald")
        mounted.start(2)
        assert mounted.wait(1, [1, 2, 3])
        assert mounted.wait(2, [1, 2, 3])["incarnation"] > before
        assert mounted.mount_process(2) is None  # it never attaches to another incarnation
        work.stopped(2)
        count = work.records_of(2, through=1)
        work.goes_on(1, 3)
        mounted.mount_again(2)
        assert work.records_of(2, through=2) == count
        work.check(2)


@pytest.mark.slow
def test_a_path_whose_mount_ended_never_leads_into_the_directory_below(mounted: Mounted) -> None:
    path = mounted.mount(2) / "persistent"
    path.mkdir()
    assert (mounted.mount(1) / "persistent").is_dir()  # so it is durable
    tries = subprocess.Popen(["sh", "-c", f"until mkdir {path}; do sleep 0.01; done 2>/dev/null"])
    try:
        mounted.cluster.kill(2, only="corrald")
        until(lambda: mounted.mount_process(2) is None, "the mount to end")
        with pytest.raises(OSError, match="endpoint is not connected"):
            (mounted.mount(2) / "lost").write_text("thought to be safe")
        mounted.start(2)
        mounted.wait(2, [1, 2, 3])
        mounted.mount_again(2)
        assert tries.poll() is None, "it was made, though it is there"
        path.rmdir()
        assert tries.wait(TIMEOUT) == 0
        assert (mounted.mount(1) / "persistent").is_dir(), "made, but somewhere else"
    finally:
        tries.kill()
        tries.wait()


@pytest.mark.slow
def test_a_mount_killed_alone_is_replayed_by_a_survivor_without_a_new_view(mounted: Mounted) -> None:
    with mounted.work() as work:
        epoch = mounted.status(1)["epoch"]
        mounted.cluster.kill(3, only="mount")
        work.stopped(3)
        work.goes_on(1, 2)
        assert mounted.status(1)["epoch"] == epoch
        mounted.mount_again(3)
        work.check(3)


PLANTED = """
from corral.gfs.cache.data import DataCache

def broken(*_):
    raise AssertionError("planted")

DataCache._collect = broken
"""


@pytest.mark.slow
@pytest.mark.interpreted
def test_a_mount_that_meets_a_bug_ends_at_once_and_the_others_go_on(
    mounted: Mounted, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    mounted.cluster.kill(3, only="mount")
    (tmp_path / "sitecustomize.py").write_text(PLANTED)
    with monkeypatch.context() as patch:
        patch.setenv("PYTHONPATH", str(tmp_path))  # The mount then runs from the sources.
        mounted.mount_again(3)
    with mounted.work(rest=REST) as work:
        busy = os.open(mounted.mount(3) / "unlucky", os.O_RDWR | os.O_CREAT)
        os.write(busy, b"x" * 10_000)
        with (tmp_path / "seen").open("wb") as seen:
            reader = subprocess.Popen(["cat", mounted.mount(1) / "unlucky"], stdout=seen)
        until(lambda: mounted.mount_process(3) is None, "the mount to end")
        until(lambda: reader.poll() is not None, "the reader on another node to go on")
        assert (tmp_path / "seen").read_bytes() in (b"", b"x" * 10_000), "an operation is there whole or not at all"
        with contextlib.suppress(OSError):
            os.close(busy)
        work.stopped(3)
        work.goes_on(1, 2)
        work.check(2)


@pytest.mark.slow
@pytest.mark.interpreted
def test_the_log_of_a_mount_shows_a_bug_in_a_request(
    mounted: Mounted, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    mounted.cluster.kill(3, only="mount")
    (tmp_path / "sitecustomize.py").write_text(PLANTED.replace("_collect", "touch"))
    with monkeypatch.context() as patch:
        patch.setenv("PYTHONPATH", str(tmp_path))  # The mount then runs from the sources.
        mounted.mount_again(3)
    with pytest.raises(OSError, match=r"Input/output error|not connected|connection abort"):
        (mounted.mount(3) / "logged").write_bytes(b"x" * 10_000)
    until(lambda: mounted.mount_process(3) is None, "the mount to end")
    log = mounted.layout.node(3).mount_log.read_text()
    assert "ended because of a bug in corral" in log
    assert "AssertionError: planted" in log


def test_a_node_that_was_killed_and_is_started_has_its_mount_again(mounted: Mounted) -> None:
    (mounted.mount(1) / "before").write_text("kept")
    mounted.cluster.kill(3)
    mounted.wait(1, [1, 2])
    command("node", "start", "3", f"--dir={mounted.layout.root}")
    assert (mounted.mount(3) / "before").read_text() == "kept"
    mounted.cluster.mounts.unmount(3)  # The command's mount would come back by itself, unlike those of the stories.


@pytest.mark.slow
def test_a_mount_paused_for_longer_than_recover_is_evicted_and_the_others_go_on(mounted: Mounted) -> None:
    with mounted.work(rest=REST) as work:
        epoch = mounted.status(1)["epoch"]
        since = time.clock_gettime_ns(time.CLOCK_BOOTTIME)
        mounted.cluster.pause(3, only="mount")
        until(lambda: mounted.mount_process(3) is None, "the paused mount to be killed")
        assert any("is evicted" in line for line in mounted.told(3, since))
        work.stopped(3)
        work.goes_on(1, 2)
        assert mounted.status(1)["epoch"] == epoch
        work.check(2)


WAITS_FOR_ITSELF = """
import ctypes, os, sys
from corral import sync
device, socket, mountpoint = sys.argv[1:]
files = sync.open_filesystem(device, socket)
there = os.open(f"{mountpoint}/both", os.O_RDWR | os.O_CREAT)
with files.open("/both", "r+b") as file:
    file.write(bytes(8192))  # this process has the lock of the file now
    file.fsync()
ctypes.PyDLL(None).pwrite(there, b"x", 1, 0)  # as a library that keeps Python's lock while it writes
"""


@pytest.mark.slow
def test_a_process_that_waits_for_itself_costs_a_mount_and_not_the_node(mounted: Mounted) -> None:
    node = mounted.layout.node(3)
    incarnation = mounted.status(3)["incarnation"]
    argv = [sys.executable, "-c", WAITS_FOR_ITSELF, mounted.layout.disk, node.socket, node.mount]
    with subprocess.Popen(argv) as process:
        assert process.wait(120) == -signal.SIGKILL
    until(lambda: mounted.mount_process(3) is None, "the mount to end")
    status = mounted.wait(3, [1, 2, 3])
    assert status["incarnation"] == incarnation
    mounted.mount_again(3)
    assert (mounted.mount(3) / "both").stat().st_size == 8192


@pytest.mark.slow
def test_two_of_three_mount_again_after_a_power_loss_of_all(mounted: Mounted) -> None:
    with mounted.work() as work:
        for node in (1, 2, 3):
            mounted.cluster.kill(node)
        for node in (1, 2, 3):
            work.stopped(node)
        mounted.start(1)
        mounted.start(2)
        mounted.wait(2, [1, 2])
        mounted.mount_again(2)
        mounted.mount_again(1)
        work.check(2)
        work.check(1)


@pytest.mark.slow
def test_a_node_whose_state_was_deleted_comes_back_and_mounts(mounted: Mounted) -> None:
    with mounted.work(rest=REST) as work:
        mounted.cluster.kill(2)
        mounted.wait(1, [1, 3])
        for path in mounted.layout.node(2).state.iterdir():
            path.unlink()
        mounted.start(2)
        mounted.wait(2, [1, 2, 3])
        mounted.mount_again(2)
        work.goes_on(1, 3)
        work.check(2)


@pytest.mark.slow
def test_a_second_mount_that_dies_during_a_recovery_is_recovered_too(mounted: Mounted) -> None:
    with mounted.work() as work:
        mounted.cluster.kill(3)
        until(lambda: 3 not in mounted.status(1)["members"], "the first failure to be seen")
        mounted.cluster.kill(2, only="mount")
        mounted.wait(1, [1, 2])
        work.stopped(2)
        work.goes_on(1)
        work.check(1)


@pytest.mark.slow
def test_a_node_outlives_a_full_state_disk_and_leaves_in_order_at_the_end_of_its_reserve(mounted: Mounted) -> None:
    files = mounted.layout.node(2)

    def health(node: int) -> str:
        return "\n".join(verdict_at(str(mounted.layout.node(node).socket)).lines())

    mounted.cluster.stop(2)
    mounted.wait(1, [1, 3])
    with tiny(files.state) as fill:
        mounted.start(2)
        mounted.wait(2, [1, 2, 3])
        fill()
        until(lambda: "STATE_DISK_LOW (node 2)" in health(1), "the warning")
        mounted.cluster.stop(3)
        mounted.wait(2, [1, 2])
        fill()
        mounted.start(3)
        mounted.wait(2, [1, 2, 3])
        mounted.mount_again(2)
        (mounted.mount(2) / "closed").write_text("words")
        os.truncate(files.state / reserve.NAME, 96 << 10)
        fill()
        until(lambda: mounted.cluster.corrald(2) is None, "node 2 to end")
        mounted.wait(1, [1, 3])
        assert (mounted.mount(1) / "closed").read_text() == "words"
        assert "this node left the cluster" in files.log.read_text()
        assert "Traceback" not in files.log.read_text()
        for asked in (1, 2):
            assert f"the disk of {files.state} is full" in health(asked)


@pytest.mark.slow
def test_a_node_whose_store_fails_syncs_its_mount_and_leaves(mounted: Mounted) -> None:
    files = mounted.layout.node(2)
    store = files.state / "cman.store"
    content = store.read_bytes()
    (mounted.mount(2) / "last").write_text("words")
    store.unlink()  # The next append notices that.
    try:
        mounted.cluster.stop(3)
        until(lambda: mounted.cluster.corrald(2) is None, "node 2 to end")
    finally:
        store.write_bytes(content)
    assert "it has left the cluster" in files.log.read_text()
    assert "cman.store was removed" in "\n".join(verdict_at(str(mounted.layout.node(1).socket)).lines())
    mounted.restore()
    assert (mounted.mount(1) / "last").read_text() == "words"


def verdict_at(socket: str) -> Verdict:
    try:
        return verdict_of(asyncio.run(snapshot_at(socket)))
    except ClusterError as error:
        return unreachable(socket, error)


@contextlib.contextmanager
def tiny(directory: Path) -> Iterator[object]:
    """A small disk of its own for this directory; yields what fills it up."""
    content = {path.name: path.read_bytes() for path in directory.iterdir() if path.is_file()}
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=8m,mode=700", "tmpfs", directory], check=True)
    try:
        for name, data in content.items():
            (directory / name).write_bytes(data)

        def fill() -> None:
            with contextlib.suppress(OSError), (directory / "filler").open("ab", buffering=0) as file:
                while True:
                    file.write(bytes(4096))

        yield fill
    finally:
        subprocess.run(["umount", "--lazy", directory], check=True)


@pytest.mark.slow
def test_a_full_image_is_reported_at_once_and_loses_nothing(mounted: Mounted) -> None:
    directory = mounted.mount(1) / "full"
    directory.mkdir()
    block = os.urandom(1 << 20)
    written: dict[str, int] = {}
    with pytest.raises(OSError, match="No space left"):
        _fill(directory, block, written)
    through = mounted.mount(2) / "full"
    with pytest.raises(OSError, match="No space left"):
        (through / "more").write_bytes(block * 8)
    for name, size in written.items():
        content = (through / name).read_bytes()
        assert len(content) >= size
        assert content[:size] == (block * 8)[:size]
    for path in list(through.iterdir()):
        path.unlink()
    until(lambda: _fits(mounted.mount(1) / "again", block), "space to be free again")


def _fill(directory: Path, block: bytes, written: dict[str, int]) -> None:
    """Files of 8 MiB, each synced, until there is no room; `written` has the acknowledged size of each."""
    for number in range(1000):
        with (directory / str(number)).open("wb", buffering=0) as file:
            for _ in range(8):
                written[str(number)] = written.get(str(number), 0) + file.write(block)
            os.fsync(file.fileno())


def _fits(path: Path, block: bytes) -> bool:
    try:
        path.write_bytes(block)
    except OSError:
        return False
    return path.read_bytes() == block


ADD = """
import sqlite3, sys
database = sqlite3.connect(sys.argv[1], timeout=60, isolation_level=None)
database.execute("PRAGMA synchronous = EXTRA")  # a commit is durable when it returns
for number in range(int(sys.argv[3])):
    database.execute("BEGIN IMMEDIATE")
    database.execute("UPDATE total SET value = value + 1")
    database.execute("INSERT INTO entry VALUES (?, ?)", (sys.argv[2], number))
    database.execute("COMMIT")
    print(number, flush=True)
"""
COUNT = "SELECT (SELECT value FROM total), (SELECT COUNT(*) FROM entry)"


@pytest.mark.slow
def test_one_sqlite_database_is_written_on_every_node_and_outlives_one(mounted: Mounted) -> None:
    """By its record locks (fcntl); the node that dies may hold one, in the middle of a transaction."""

    def database(node: int) -> Path:
        return mounted.mount(node) / "shared.db"

    with contextlib.closing(sqlite3.connect(database(1))) as made, made:
        made.execute("CREATE TABLE total (value)")
        made.execute("CREATE TABLE entry (node, number)")
        made.execute("INSERT INTO total VALUES (0)")
    writers = {
        node: subprocess.Popen(
            [sys.executable, "-c", ADD, database(node), str(node), "10" if node < 3 else "1000000"],
            stdout=subprocess.PIPE,
            text=True,
        )
        for node in mounted.config.node_ids
    }
    told = writers[3].stdout
    assert told is not None
    for _ in range(3):
        told.readline()
    mounted.cluster.kill(3)
    survived = {node: len(writers[node].communicate(timeout=120)[0].split()) for node in (1, 2)}
    lost = 3 + len(writers[3].communicate(timeout=60)[0].split())  # committed, and then the mount was gone
    assert survived == {1: 10, 2: 10}
    with contextlib.closing(sqlite3.connect(database(2), timeout=60)) as kept:
        assert kept.execute("PRAGMA integrity_check").fetchone() == ("ok",)
        total, entries = kept.execute(COUNT).fetchone()
    assert total == entries
    assert total in (20 + lost, 21 + lost)  # its last transaction may have been committed without a word
