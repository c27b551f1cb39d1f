"""python -m tests.integration.syncstory DIRECTORY [STEP...]

Run it only in a kernel of its own, because a fault can hold every sync(2) of the machine for good.

A change counts as durable if its random bytes are in the image of the disk. The mount has `noidlecommit`, and is
stopped while a sync begins. So a sync that does not reach it returns too early, whatever the timers of the mount do.
"""

import contextlib
import ctypes
import errno
import json
import mmap
import os
import random
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor, wait
from pathlib import Path

from corral.base.errors import ClusterError
from corral.fuse import mounting
from corral.fuse.mounttable import BLOCK_SUBTYPE, mounted_at
from corral.fuse.servername import GUARDIAN, is_of_mount
from corral.fuse.syncing.program import HOLDER_NAME, SERVER_NAME, SPARE_NAME
from corral.mount import images, servers
from corral.real import syscalls
from corral.real.proc import procfs
from tests.integration.commands import command
from tests.support.real.stories import Mounted, until

PASSED = "all syncs have kept their promise"
SECONDS = 90  # No call may take longer, however slow the machine is.
START_SECONDS = 600  # Python starts slowly in user mode, above all beside other tests.
DETECT = 6
EARLY_S = 0.3  # A call that must wait is watched for so long.
MEMORY_MAX = 20 << 20

libc = ctypes.CDLL(None, use_errno=True)
threads = ThreadPoolExecutor(8)
STEPS: dict[str, Callable[[Host], None]] = {}


def step(function):
    STEPS[function.__name__] = function
    return function


def named(name: str) -> list[int]:
    return [pid for pid in procfs.pids() if procfs.name_of(pid) == name.encode() and not procfs.has_died(pid)]


def of_block() -> list[int]:
    return named(SERVER_NAME) + named(HOLDER_NAME) + named(SPARE_NAME)


def loop_devices() -> list[str]:
    return [each.parent.name for each in Path("/sys/block").glob("loop*/loop")]


def contains(disk: Path, content: bytes) -> bool:
    with disk.open("rb") as file, mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ) as image:
        return image.find(content) >= 0


def kilobytes(path: str, field: str) -> int:
    return int(Path(path).read_text().partition(f"{field}:")[2].split()[0])


def sync() -> int:
    os.sync()
    return 0


def syncfs(file: int) -> int:
    return ctypes.get_errno() if libc.syncfs(file) else 0


def waits(call: Future) -> bool:
    return not wait([call], EARLY_S).done


def in_time(call: Callable, *arguments):
    return threads.submit(call, *arguments).result(SECONDS)


@contextlib.contextmanager
def stopped(*pids: int) -> Iterator[None]:
    for pid in pids:
        os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        for pid in pids:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGCONT)


class Host:
    """Node 1 has the mount, and node 2 only its vote."""

    def __init__(self, directory: Path) -> None:
        self.nodes = Mounted(directory, nodes=2, detect=DETECT, options="noidlecommit")
        for node in (1, 2):
            self.nodes.start(node)
        self.nodes.cluster.wait_ready((1, 2), START_SECONDS)
        images.mkfs(self.nodes.layout.disk, 100 << 20, cluster="local", name="home", journals=2, tell=print)
        self.path = self.nodes.mount(1)
        self.root = -1
        self.mount()

    def mount(self) -> None:
        self.nodes.mount_again(1)
        self.entry = mounted_at(str(self.path))
        assert (self.entry.type, self.entry.source) == (BLOCK_SUBTYPE, str(self.nodes.layout.disk)), self.entry
        self.root = os.open(self.path, os.O_RDONLY)
        until(lambda: named(GUARDIAN), "the guardian", SECONDS)

    def unmount(self, *, lazy: bool = False) -> None:
        os.close(self.root)
        in_time(lambda: mounting.unmount(str(self.path), lazy=lazy))

    def require_nothing_left(self) -> None:
        until(lambda: not (loop_devices() or of_block()), "the end of the block", SECONDS)
        until(lambda: not servers.servers(), "the end of the mount", SECONDS)
        in_time(sync)

    @property
    def server(self) -> int:
        return servers.server_of(self.entry).pid

    def wait_for_successor(self, before: int) -> None:
        def serves() -> bool:
            server = servers.server_of(self.entry)
            return server is not None and server.pid != before and servers.waiting_at(self.entry) is None

        until(serves, "the next process of the mount", SECONDS)
        in_time(os.listdir, self.path)
        until(lambda: named(GUARDIAN), "the guardian", SECONDS)

    def syncfs(self) -> int:
        return syncfs(self.root)

    def write(self) -> bytes:
        """The writer has a session of its own, because a failure of the mount bars it and its ancestors."""
        content = os.urandom(16).hex()
        subprocess.run(["sh", "-c", f"echo {content} > {self.path}/{content[:8]}"], start_new_session=True, check=True)
        return content.encode()

    def has(self, content: bytes) -> bool:
        return contains(self.nodes.layout.disk, content)

    def require_commit(self, call: Callable[[], int], change: Callable[[], bytes] | None = None) -> None:
        content = (change or self.write)()
        with stopped(self.server):
            syncing = threads.submit(call)
            assert waits(syncing), f"{call.__name__} has not waited for the mount"
        assert syncing.result(SECONDS) == 0
        assert self.has(content), f"{call.__name__} has not made a change durable"

    def require_both(self) -> None:
        self.require_commit(sync)
        self.require_commit(self.syncfs)

    def codes(self) -> set[str]:
        checks = json.loads(command("health", "--json", f"--dir={self.nodes.layout.root}", check=False).stdout)[
            "checks"
        ]
        return {each["code"] for each in checks}


@step
def plain(host: Host) -> None:
    host.require_both()
    changes = [(host.write(), threads.submit(call)) for call in (sync, host.syncfs) * 2]
    assert all(call.result(SECONDS) == 0 and host.has(content) for content, call in changes)
    own = [kilobytes(f"/proc/{pid}/smaps_rollup", "Pss_Anon") for pid in of_block()]
    code = max(kilobytes(f"/proc/{pid}/status", "RssFile") for pid in of_block())  # They share that of Python.
    print("kilobytes of the processes of the block:", own, code, flush=True)
    assert len(own) == 3
    assert (sum(own) + code) << 10 < MEMORY_MAX


@step
def mapped(host: Host) -> None:
    """The pages stay mapped, because periodic writeback comes the same way."""
    with (host.path / "mapped").open("w+b") as file:
        file.truncate(1 << 20)
        pages = mmap.mmap(file.fileno(), 0)

    def store() -> bytes:
        content = os.urandom(16)
        pages[::4096] = content * 16
        pages[-16:] = content
        return content

    def fsync() -> int:
        return os.fsync(host.root) or 0

    for call in (sync, host.syncfs, fsync):
        host.require_commit(call, store)
    with open("/proc/self/smaps") as maps:
        assert maps.read().partition(file.name)[2].partition("Rss:")[2].split()[0] == "1024", "pages were dropped"
    pages.close()


@step
def other_tools(host: Host) -> None:
    device = f"/dev/{loop_devices()[0]}"
    for words in (["losetup", "-D"], ["blockdev", "--flushbufs", device], ["blkid", "-p", device]):
        subprocess.run(words, timeout=SECONDS, check=False)
    if shutil.which("pvs"):
        subprocess.run(["pvs", "--config", "devices/pv_min_size=0"], timeout=SECONDS, check=False)
    subprocess.run(["dd", f"if={device}", "of=/dev/null", "bs=4096", "iflag=direct"], timeout=SECONDS, check=True)
    Path("/proc/sys/vm/drop_caches").write_text("3")
    host.require_both()


@step
def dirty_pressure(host: Host) -> None:
    """The machine is at its limit of dirty pages, and the mount holds them."""
    limits = [Path(f"/proc/sys/vm/{name}") for name in ("dirty_background_bytes", "dirty_bytes")]
    for limit, size in zip(limits, (1 << 18, 1 << 20), strict=True):
        limit.write_text(str(size))
    with (host.path / "large").open("w+b") as file:
        file.truncate(8 << 20)
        with mmap.mmap(file.fileno(), 0) as pages:
            filling = threads.submit(pages.write, os.urandom(8 << 20))
            while not filling.done():
                content = host.write()
                assert in_time(host.syncfs) == 0
                assert host.has(content)
            in_time(sync)
            assert host.has(pages[-16:])
    for name, percent in (("dirty_background_ratio", 10), ("dirty_ratio", 20)):
        Path(f"/proc/sys/vm/{name}").write_text(str(percent))


@step
def memory_pressure(host: Host) -> None:
    """A program takes the rest of the memory again and again, until the kernel kills it. A file has most of the memory,
    because a process in user mode cannot map so many pages."""
    helpers, ballast = of_block(), syscalls.memfd_create("ballast")
    available = kilobytes("/proc/meminfo", "MemAvailable") << 10
    os.posix_fallocate(ballast, 0, available - (80 << 20))
    for _ in range(2):
        with subprocess.Popen(["choom", "-n", "1000", "tail", "/dev/zero"]) as greedy:
            while greedy.poll() is None:
                content = host.write()
                assert in_time(host.syncfs) == 0
                assert host.has(content)
        assert greedy.returncode == -signal.SIGKILL
    os.close(ballast)
    assert helpers == of_block()


@step
def end_of_container(host: Host) -> None:
    """The last user of the mount is a process in another mount namespace, which is killed."""
    with subprocess.Popen(["unshare", "--mount", "sh", "-c", "echo; exec sleep 999"], stdout=subprocess.PIPE) as user:
        user.stdout.readline()
        content = host.write()
        host.unmount()
        user.kill()
    assert host.has(content)
    host.require_nothing_left()
    host.mount()


@step
def last_in_its_namespace(host: Host) -> None:
    """The mount has a mount namespace of its own, as in a container. The last process in it makes the unmount."""
    disk, place = host.nodes.layout.root / "alone.img", host.nodes.layout.root / "alone"
    place.mkdir()
    mount = [sys.executable, "-m", "corral.cli.main", "gfs", "mount", "-o", "lockproto=lock_nolock", disk, place]
    devices, outside = loop_devices(), os.readlink("/proc/self/ns/mnt")

    def inside() -> dict[str, int]:
        found = {}
        for pid in procfs.pids():
            with contextlib.suppress(FileNotFoundError):
                name = procfs.name_of(pid).decode().partition(":")[0]
                if name.startswith("corral") and os.readlink(f"/proc/{pid}/ns/mnt") != outside:
                    found[name] = pid
        return found

    for last in ("corral", GUARDIAN, SERVER_NAME, SPARE_NAME):
        disk.unlink(missing_ok=True)
        images.mkfs(disk, 32 << 20, cluster="local", name="alone", journals=1, tell=lambda _: None)
        subprocess.run(["unshare", "--mount", *mount], check=True, capture_output=True)
        until(lambda: GUARDIAN in inside(), "the guardian", SECONDS)
        pids = inside()
        with stopped(*pids.values()):
            for name in sorted(pids, key=last.__eq__):
                os.kill(pids[name], signal.SIGKILL)
                until(lambda name=name: name not in inside(), f"the end of {name}", SECONDS)
        until(lambda: loop_devices() == devices, f"the unmount by {last} (FUSE-57)", SECONDS)
        in_time(sync)


@step
def stopped_helpers(host: Host) -> None:
    for name in (SERVER_NAME, HOLDER_NAME, SPARE_NAME):
        content = host.write()
        os.kill(*named(name), signal.SIGSTOP)
        assert in_time(host.syncfs) == 0
        assert host.has(content)
    host.unmount()
    host.require_nothing_left()
    host.mount()


@step
def restart(host: Host) -> None:
    """No sync fails, and the same processes go on."""
    helpers, before, content = of_block(), host.server, host.write()
    restarting = threads.submit(command, "node", "restart", "1", f"--dir={host.nodes.layout.root}")
    while waits(restarting):
        assert in_time(host.syncfs) == 0
        assert host.has(content)
    restarting.result()
    host.wait_for_successor(before)
    assert helpers == of_block()
    host.require_both()


@step
def failure(host: Host) -> None:
    """Each syncfs that waits gets the error, and a sync does not wait for the next process."""
    before, roots = host.server, [os.open(host.path, os.O_RDONLY) for _ in range(5)]
    host.write()
    with stopped(before):
        calls = [threads.submit(syncfs, root) for root in roots]
        assert all(map(waits, calls))
        os.kill(before, signal.SIGKILL)
    assert [call.result(SECONDS) for call in calls] == [errno.EIO] * len(roots), "FUSE-59"
    for root in roots:
        os.close(root)
    in_time(sync)
    host.wait_for_successor(before)
    in_time(sync)
    assert in_time(host.syncfs) == errno.EIO, "a plain sync has used up the report of the loss"
    host.require_both()


def lose(host: Host, name: str) -> None:
    content = host.write()
    with stopped(host.server):
        syncing = threads.submit(host.syncfs)
        assert waits(syncing)
        os.kill(*named(name), signal.SIGKILL)
        until(lambda: not named(name), f"the end of {name}", SECONDS)
        later = [threads.submit(call) for call in (host.syncfs, host.syncfs, sync)]
        assert all(map(waits, [syncing, *later])), "FUSE-58"
    assert syncing.result(SECONDS) or host.has(content)
    until(lambda: "SYNC_IMPAIRED" in host.codes(), "the report", SECONDS)
    assert host.has(content)
    assert host.has(host.write()), "FUSE-56"
    until(lambda: len(loop_devices()) == 2, "a new block", SECONDS)
    with stopped(host.server):
        syncing = threads.submit(sync)
        assert waits(syncing)
    syncing.result(SECONDS)
    host.unmount()
    host.require_nothing_left()
    host.mount()


@step
def holder_killed(host: Host) -> None:
    lose(host, HOLDER_NAME)


@step
def server_killed(host: Host) -> None:
    lose(host, SERVER_NAME)


@step
def unmounts(host: Host) -> None:
    """The unmount of the kernel waits for the last commit, and an open file keeps the syncs of a detached mount."""
    content = host.write()
    root = os.dup(host.root)
    host.unmount(lazy=True)
    host.root = root
    host.require_commit(host.syncfs, lambda: content)
    file = os.open("last", os.O_WRONLY | os.O_CREAT, dir_fd=root)
    os.write(file, content := os.urandom(16))
    os.close(file)
    in_time(os.close, root)
    assert host.has(content)
    host.require_nothing_left()
    host.mount()


@step
def unmount_in_restart(host: Host) -> None:
    """The command may fail, because the mount does not come back by itself."""
    restarting = threads.submit(command, "node", "restart", "1", f"--dir={host.nodes.layout.root}", check=False)
    successor = until(lambda: (found := servers.waiting_at(host.entry)) and found.starting, "a successor", SECONDS)
    with stopped(successor):
        assert in_time(host.syncfs) == 0
        host.unmount()
    host.require_nothing_left()

    def has_mounted() -> bool:
        with contextlib.suppress(ClusterError):  # corrald may still be restarting.
            host.mount()
            return True
        return False

    until(has_mounted, "a new mount", SECONDS)
    restarting.result(SECONDS)


@step
def mount_and_guardian_killed(host: Host) -> None:
    """Two calls write the block at the kill, and the second one waits with the lock of its page."""
    host.write()
    (device,) = loop_devices()
    with open(f"/dev/{device}", "rb") as block, stopped(*(pids := [host.server, *named(GUARDIAN)])):
        assert waits(first := threads.submit(os.fsync, block))
        assert waits(second := threads.submit(os.fsync, block))
        for pid in pids:
            os.kill(pid, signal.SIGKILL)
        assert not wait([first, second], SECONDS).not_done
    for _ in range(3):
        assert in_time(host.syncfs) == errno.EIO, "FUSE-60"
        in_time(sync)
    host.unmount(lazy=True)
    host.require_nothing_left()
    host.mount()


@step
def all_killed(host: Host) -> None:
    host.write()
    pids = [host.server, *named(GUARDIAN), *of_block()]
    with stopped(*pids):
        syncing = threads.submit(sync)
        assert waits(syncing)
        for pid in pids:
            os.kill(pid, signal.SIGKILL)
        host.unmount(lazy=True)
    syncing.result(SECONDS)
    host.require_nothing_left()
    host.mount()


def keep_syncing(host: Host, until_done: Future) -> list[bytes]:
    """Returns the changes that a syncfs has confirmed although they are not on the disk."""
    missing = []
    while not until_done.done():
        with contextlib.suppress(subprocess.CalledProcessError):
            content = host.write()
            if host.syncfs() == 0 and not host.has(content):
                missing.append(content)
        os.sync()
    return missing


@step
def random_faults(host: Host) -> None:
    """Any process of the mount is killed or stopped during syncs and a restart. SEED repeats the choices."""
    print("seed", seed := int(os.environ.get("SEED") or random.getrandbits(16)), flush=True)
    rng, directory = random.Random(seed), f"--dir={host.nodes.layout.root}"
    for _ in range(int(os.environ.get("ROUNDS", "10"))):
        has_restart, number = rng.random() < 0.5, rng.choice((signal.SIGKILL, signal.SIGKILL, signal.SIGSTOP))
        done: Future = Future()
        syncing = threads.submit(keep_syncing, host, done)
        restart = threads.submit(command, "node", "restart", "1", directory, check=False) if has_restart else None
        time.sleep(rng.random() * (12 if has_restart else 1))
        living = [pid for pid in procfs.pids() if is_of_mount(pid) and not procfs.has_died(pid)]
        victim = rng.choice([*living, *of_block()])
        print(f"  {number.name} to {procfs.name_of(victim).decode()}{' in a restart' * has_restart}", flush=True)
        with contextlib.suppress(ProcessLookupError):
            os.kill(victim, number)
            time.sleep(2)
            os.kill(victim, signal.SIGCONT)
        done.set_result(None)
        assert syncing.result(2 * SECONDS) == []
        wait([restart or done], 2 * SECONDS)
        host.unmount(lazy=True)
        host.require_nothing_left()
        host.nodes.start(1)
        host.nodes.cluster.wait_ready((1, 2), START_SECONDS)
        host.mount()


@step
def no_quorum(host: Host) -> None:
    """A sync waits only for unsynced changes, and the end of the mount ends that wait. This step must be the last."""
    with (host.path / "late").open("w+b") as file:
        file.write(b"old")
        file.flush()
        pages = mmap.mmap(file.fileno(), 0)
    assert (pages[:], in_time(host.syncfs)) == (b"old", 0)
    with stopped(*(host.nodes.cluster.corrald(node).pid for node in (1, 2))):
        time.sleep(DETECT)
        assert in_time(host.syncfs) == 0
        pages[:] = b"new"
        syncing = threads.submit(host.syncfs)
        assert waits(syncing)
        in_time(mounting.abort_and_detach, host.entry)
        assert syncing.result(SECONDS) != 0
        in_time(sync)


def run(directory: Path, names: list[str]) -> None:
    host = Host(directory)
    for name in names or STEPS:
        began = time.monotonic()
        STEPS[name](host)
        print(f"{name}: {time.monotonic() - began:.1f} s", flush=True)
    print(PASSED, flush=True)


if __name__ == "__main__":
    try:
        run(Path(sys.argv[1]), sys.argv[2:])
    except BaseException:
        sys.excepthook(*sys.exc_info())
        os._exit(1)  # A thread may wait in the kernel.
    os._exit(0)
