"""A mount point outlives the crash of its process: who gets errors, and who goes on
(docs/internals/design/restart.md)."""

import asyncio
import json
import os
import shlex
import signal
import subprocess

import pytest

from corral.fuse.kernelusers import loop_devices
from corral.fuse.mounting import is_dead
from corral.fuse.mounttable import mounted_at
from corral.fuse.users import named, users_of
from corral.monitor.explain.openers import find_openers
from corral.mount import processes
from tests.integration.commands import command
from tests.integration.puppets import Staying
from tests.support.real.stories import until

pytestmark = [pytest.mark.fuse, pytest.mark.root, pytest.mark.slow]
ATTEMPTS = 4


@pytest.fixture(scope="module")
def whole(tmp_path_factory):
    cluster = Staying(tmp_path_factory.mktemp("failed") / "c", nodes=2, detect=2)
    try:
        cluster.restore()
        yield cluster
    finally:
        cluster.end()


@pytest.fixture
def options():
    return "noidlecommit"


@pytest.fixture
def cluster(whole, options):
    """Node 1 has a new mount, which remembers no failure."""
    whole.cluster.up()
    whole.mount_again(2)
    whole.remount(1, options)
    yield whole
    whole.end_puppets()


def test_programs_that_may_have_lost_something_get_errors_and_all_others_go_on(cluster, tmp_path):
    other = cluster.puppet(2)
    other("os.mkdir('a'); [open(f'a/{name}', 'w').write('old') for name in ('w', 'r', 'l', 'm')]")
    writer, locker, mapper, closer, syncer, reader, unlocker, idle = (cluster.puppet(1) for _ in range(8))
    writer(
        "f = os.open('a/w', os.O_WRONLY); older = subprocess.Popen(['sh', '-c', 'read x; ls a'], stdin=-1, stdout=-1)"
    )
    locker("f = os.open('a/l', os.O_RDONLY); fcntl.flock(f, fcntl.LOCK_EX); os.read(f, 1)")
    mapper("f = os.open('a/m', os.O_RDWR); m = mmap.mmap(f, 3); os.close(f); m[0]")
    reader("f = os.open('a/r', os.O_RDONLY); os.read(f, 1)")
    unlocker("f = os.open('a/r', os.O_RDONLY); fcntl.lockf(f, fcntl.LOCK_SH); fcntl.lockf(f, fcntl.LOCK_UN)")
    idle("os.chdir('a')")
    bound = tmp_path / "bound"
    bound.mkdir()
    subprocess.run(["mount", "--bind", cluster.mount(1) / "a", bound], check=True)
    try:
        syncer("f = os.open('a/s', os.O_WRONLY | os.O_CREAT); os.write(f, b'kept'); os.fsync(f); os.close(f)")
        device = mounted_at(str(cluster.mount(1))).device
        closer("f = os.open('a/c', os.O_WRONLY | os.O_CREAT); os.write(f, b'lost'); os.close(f)")
        old = cluster.crash(1)

        assert other("f = os.open('a/l', os.O_RDONLY); fcntl.flock(f, fcntl.LOCK_EX)") is None
        other("open('a/r', 'r+').write('new')")
        assert sorted(idle("os.listdir()"))[-4:] == ["m", "r", "s", "w"]
        cluster.server(1, other_than=old)
        assert mounted_at(str(cluster.mount(1))).device == device
        assert reader("os.read(f, 9)") == b"ew"
        assert syncer("open('a/s').read()") == (bound / "s").read_text() == "kept"
        assert writer("os.write(f, b'x')") == locker("os.read(f, 1)") == "EIO"
        for barred in (writer, locker, mapper):
            assert barred("open('a/r').read()") == "EIO"
        assert closer("open('a/r').read()") == "EIO" or other("open('a/c').read()") == "lost"
        assert unlocker("os.read(f, 3)") == b"new"
        assert writer("subprocess.run(['cat', 'a/r'], capture_output=True).stdout") == b""
        assert writer("older.communicate(b'')[0]") == b""
        assert other("open('a/w').read()") == "old"
    finally:
        subprocess.run(["umount", "-i", "-l", bound], check=True)


def test_a_barred_mapping_cannot_change_the_pages_of_the_next_program(cluster):
    barred = cluster.puppet(1)
    barred("f = os.open('shared', os.O_RDWR | os.O_CREAT); os.write(f, b'a' * 4096); os.fsync(f); m = mmap.mmap(f, 0)")
    cluster.server(1, other_than=cluster.crash(1))
    healthy = cluster.puppet(1)
    assert healthy("f = os.open('shared', os.O_RDWR); m = mmap.mmap(f, 0); m[0] = ord('b')") is None
    barred.begin("m[1] = ord('X')")
    assert barred.process.wait(60) == -signal.SIGBUS
    assert healthy("m.flush()") == "EIO", "changes through the barred mapping may be lost"
    healthy("m.flush()")
    assert healthy("os.fstat(f).st_ino") == cluster.puppet(2)("os.stat('shared').st_ino")
    assert cluster.puppet(2)("open('shared').read(3)") == "baa"


def test_a_node_id_never_names_the_file_that_has_got_the_block_of_a_removed_one(cluster):
    other, reader = cluster.puppet(2), cluster.puppet(1)
    other("os.mkdir('b'); open('b/old', 'w').write('old')")
    reader("f = os.open('b/old', os.O_RDONLY); os.read(f, 1)")
    number = reader("os.fstat(f).st_ino")
    guardian = cluster.guardian(1)
    os.kill(guardian, signal.SIGSTOP)
    try:
        old = cluster.crash(1)
        other("os.unlink('b/old')")
        name = "b/new"

        def has_the_block():
            # Other files are removed, because the allocator does not return to a cluster of blocks that was full.
            found = other(f"(open({name!r}, 'w').write('new'), os.stat({name!r}).st_ino)")[1] == number
            if not found:
                other(f"os.unlink({name!r}); os.fsync(d := os.open('b', os.O_RDONLY)); os.close(d)")
            return found

        until(has_the_block, "a new file in the same block")
    finally:
        os.kill(guardian, signal.SIGCONT)
    cluster.server(1, other_than=old)
    assert reader(f"(open({name!r}).read(), os.stat({name!r}).st_ino)") == ("new", number)
    assert reader("os.read(f, 2)") in ("ESTALE", "EIO")


def test_a_call_that_waits_for_the_node_can_be_killed_and_the_mount_unmounted(cluster):
    waiter, killed, asking = (cluster.puppet(1) for _ in range(3))
    mode = f"os.lstat('{cluster.mount(1)}').st_mode"
    before = asking(mode)
    processes.kill([processes.read_pid_file(cluster.layout.node(1).pid)])
    until(lambda: (found := cluster.waiting(1)) and "corrald" in found.error, "the guardian to wait for corrald")
    entry = cluster.cluster.status()["nodes"]["1"]
    assert (entry["mounted"], entry["waiting_mount"]) == (False, True)
    for puppet in (waiter, killed):
        puppet.begin("os.listdir() is not None")
    assert asking(mode) == before, "FUSE-32"
    assert not waiter.has_result(0)
    killed.process.terminate()
    assert killed.process.wait(60) == -signal.SIGTERM
    cluster.start(1)
    assert waiter.result() is True

    cluster.end_puppets()
    processes.kill([processes.read_pid_file(cluster.layout.node(1).pid)])
    until(lambda: cluster.waiting(1), "the guardian to wait")
    guardian = cluster.keeper(1)
    subprocess.run(["umount", "-i", cluster.mount(1)], check=True, timeout=60)
    assert not processes.wait_gone([guardian], 60)


@pytest.mark.parametrize("options", ["lost=kill"])
def test_the_option_lost_kills_the_programs(cluster):
    writer, idle = cluster.puppet(1), cluster.puppet(1)
    writer("f = os.open('killed', os.O_WRONLY | os.O_CREAT); os.fsync(f)")
    cluster.crash(1)
    assert writer.process.wait(60) == -signal.SIGKILL
    assert "killed" in until(lambda: (names := idle("os.listdir()")) != "EIO" and names, "a listing")


def test_a_killed_guardian_is_replaced(cluster):
    first = cluster.guardian(1)
    os.kill(first, signal.SIGKILL)
    until(lambda: cluster.guardian(1) != first, "another guardian")
    cluster.server(1, other_than=cluster.crash(1))
    assert cluster.puppet(1)("os.mkdir('guarded')") is None


@pytest.mark.parametrize("options", ["noautoremount"])
def test_with_noautoremount_the_mount_is_dead_and_its_guardian_ends(cluster):
    guardian = cluster.guardian(1)
    cluster.crash(1)
    until(lambda: is_dead(str(cluster.mount(1))), "a dead mount")
    until(lambda: processes.has_died(guardian), "the end of the guardian")


def test_a_script_learns_that_its_command_has_lost_a_change(cluster):
    """A periodic commit can come between the change and the crash, so there are several attempts."""
    other = cluster.puppet(2)
    for attempt in range(ATTEMPTS):
        script, earlier = cluster.puppet(1, "setsid"), cluster.puppet(1, "setsid")
        script(f"os.makedirs('{attempt}/before/below'); {sync(attempt)}")
        old = cluster.server(1)
        script(f"subprocess.run(['mv', '{attempt}/before', '{attempt}/after']); os.kill({old.pid}, signal.SIGKILL)")
        cluster.server(1, other_than=old)
        if other(f"os.listdir('{attempt}')") == ["before"]:
            break
    else:
        pytest.fail("no crash has lost the change")
    later = cluster.puppet(1, "setsid")
    assert script("os.listdir()") == "EIO"
    assert [later(sync(attempt)), later(sync(attempt)), later(sync("."))] == ["EIO", None, "EIO"]
    assert [earlier(sync(".")), earlier(sync("."))] == ["EIO", None]
    assert [later(sync(f"{attempt}/before/below")) for _ in range(2)] == ["EIO", None], "FUSE-30"
    health = ("--socket", str(cluster.layout.node(2).socket), "health")
    until(lambda: "[loss] the mount" in command(*health, check=False).stdout, "the loss in health (FUSE-31)")
    cluster.restart(1)
    by_ssh = "subprocess.run(['setsid', '-w', 'sync', '.'], capture_output=True).returncode"
    assert [later(by_ssh), later(by_ssh), later(sync("."))] == [1, 0, None], "FUSE-35"

    def warnings():
        checks = json.loads(command(*health, "--json", check=False).stdout)["checks"]
        return [check for check in checks if check["code"] == "CHANGES_LOST"]

    ack = shlex.split(until(warnings, "the warning")[0]["command"])[1:]
    assert "is acknowledged" in command(*ack).stdout
    assert not warnings()
    assert json.loads(command(*ack, "--json").stdout) == {"at": 0, "files": 0}
    assert script("os.mkdir('unbarred')") == "EIO"
    command(*ack, f"--unbar={script('os.getpid()')}")
    assert script("os.mkdir('unbarred')") is None


def sync(path):
    return f"os.fsync(os.open('{path}', os.O_RDONLY))"


def test_a_loop_device_is_named_as_an_opener_and_as_dead(cluster):
    image, socket = cluster.mount(1) / "image", str(cluster.layout.node(1).socket)
    cluster.puppet(1)("f = os.open('image', os.O_WRONLY | os.O_CREAT); os.ftruncate(f, 1 << 20); os.fsync(f)")
    cluster.end_puppets()

    def dead_loops():
        mounts = cluster.ask(1, "node.state")["condition"]["mounts"]
        return [loop["device"] for mount in mounts for loop in mount["dead_loops"]]

    device = subprocess.check_output(["losetup", "--find", "--show", image], text=True).strip()
    try:
        openers, _ = asyncio.run(find_openers(socket, str(image)))
        assert [(each.node, each.program) for each in openers if not each.pid] == [(1, device)]
        assert dead_loops() == []
        cluster.server(1, other_than=cluster.crash(1))
        until(lambda: dead_loops() == [device], "the report of the dead loop device")
    finally:
        subprocess.run(["losetup", "--detach", device], check=True)
    until(lambda: not dead_loops(), "the end of that report")


@pytest.mark.parametrize("options", ["lost=kill"])
def test_the_option_lost_ends_a_container_with_its_disk_and_frees_the_loop_device(cluster, tmp_path):
    """The monitor mounts the disk in a namespace of its own, as lxc-start does. The container has no file open."""
    image = cluster.mount(1) / "container.raw"
    subprocess.run(["setsid", "-w", "mkfs.ext4", "-q", image, "4M"], check=True, capture_output=True)
    monitor, idle = cluster.puppet(1, "setsid", "unshare", "--mount"), cluster.puppet(1)
    assert monitor(f"subprocess.call(['mount', '-o', 'loop', 'container.raw', '{tmp_path}'])") == 0
    assert monitor(f"subprocess.call(['sync', '--file-system', '{tmp_path}'])") == 0
    first = f"import os, sys; os.chroot('{tmp_path}'); os.chdir('/'); print(flush=True); sys.stdin.read()"
    monitor(f"first = subprocess.Popen([sys.executable, '-c', {first!r}], stdin=-1, stdout=-1); first.stdout.read(1)")
    assert "the loop device /dev/loop" in named(users_of(str(cluster.mount(1))))
    cluster.server(1, other_than=cluster.crash(1))
    assert monitor("first.wait(30)") == -signal.SIGKILL
    monitor.end()
    assert "container.raw" in idle("os.listdir()")
    until(lambda: not loop_devices(mounted_at(str(cluster.mount(1))).device), "the end of the loop device")
