"""Thirty guests on three nodes write clones of one template, while snapshots come and go and a node is killed."""

import os
import re
import shutil
import subprocess
from contextlib import ExitStack, contextmanager
from random import Random

import pytest

from corral.snapshots import directories
from tests.support.forms import sized
from tests.support.real.directio import MIB
from tests.support.real.stories import TIMEOUT, Mounted, until

pytestmark = [
    pytest.mark.fuse,
    pytest.mark.root,
    pytest.mark.slow,
    pytest.mark.skipif(shutil.which("fio") is None, reason="needs fio (apt-get install fio)"),
]

NODES = (1, 2, 3)
SECTOR = 512
TEMPLATE = Random(1).randbytes(2 * MIB)
WRITES = sized(16, 256)  # of each guest in each turn
FIO = """fio --thread --direct=1 --ioengine=libaio --iodepth=8 --rw=randwrite --bssplit=512/10:4k/60:12k/20:64k/10
    --blockalign=512 --norandommap --fdatasync=8 --end_fsync=1 --fallocate=none --invalidate=0
    --verify=pattern --verify_backlog=8 --verify_fatal=1 --verify_state_save=0"""
ENDLESS = "--time_based --runtime=1h --rate_iops=10"


class Pool:
    """A directory with the images of ten guests. In each turn, a guest writes a pattern of its own."""

    def __init__(self, mounted, number, logs):
        self.mounted, self.number, self.logs = mounted, number, logs
        self.images = {f"guest{guest}": TEMPLATE for guest in range(10 * number, 10 * number + 10)}
        self.turn = 0
        self.snapshots = {}  # Each has the content that its images had when it was made.
        self.path(number).mkdir()
        for name in self.images:
            subprocess.run(["cp", mounted.mount(number) / "template", self.path(number) / name], check=True)

    def path(self, node):
        return self.mounted.mount(node) / f"pool{self.number}"

    def pattern(self, name):
        return bytes([int(name.removeprefix("guest")), self.turn])

    @contextmanager
    def guests(self, node, *, is_endless=False):
        """Begins a turn, and yields fio when a write has arrived."""
        self.turn += 1
        command = f"{FIO} {ENDLESS if is_endless else f'--number_ios={WRITES}'}".split()
        for name in self.images:
            (self.logs / name).unlink(missing_ok=True)
            command += [f"--name={name}", f"--filename={self.path(node) / name}", f"--write_iolog={self.logs / name}"]
            command += [f"--verify_pattern=0x{self.pattern(name).hex()}", f"--randseed=0x{self.pattern(name).hex()}"]
        last = self.path(node) / name
        before = last.stat().st_mtime_ns
        with subprocess.Popen(command, stdout=subprocess.DEVNULL) as fio:
            try:
                until(lambda: fio.poll() is not None or last.stat().st_mtime_ns != before, "the guests to begin")
                yield fio
            finally:
                fio.kill()

    def written(self, name):
        """Returns the content of an image with all writes of this turn."""
        content = bytearray(self.images[name])
        writes = re.findall(r" write (\d+) (\d+)", (self.logs / name).read_text())
        for offset, size in ((int(offset), int(size)) for offset, size in writes):
            content[offset : offset + size] = self.pattern(name) * (size // 2)
        return bytes(content)

    def end_turn(self, node, *, has_crashed=False):
        """Checks the images and the snapshot of this turn through a node. After a crash fio's log is incomplete, and an
        image may lack the writes that followed its snapshot."""
        snapshot = self.snapshots.get(self.turn)
        for name, before in self.images.items():
            after = self.pattern(name) * (len(before) // 2) if has_crashed else self.written(name)
            found = self.images[name] = (self.path(node) / name).read_bytes()
            assert after != before
            assert not wrong_sectors(found, snapshot[name] if has_crashed else after, after), name
            assert not wrong_sectors(snapshot[name] if snapshot else before, before, after), f"the snapshot of {name}"

    @contextmanager
    def subject(self, node):
        subject = directories.subject_of(str(self.path(node)), {"home": str(self.mounted.mount(node))})
        try:
            yield subject
        finally:
            subject.unlock()

    def read_snapshot(self, subject, turn):
        place = subject.place("home") / f"{subject.find(f'turn{turn}').id}@home"
        return {name: (place / name).read_bytes() for name in self.images}

    def make_snapshot(self, node):
        with self.subject(node) as subject:
            directories.create(subject, f"turn{self.turn}", None, "", "")
            self.snapshots[self.turn] = self.read_snapshot(subject, self.turn)

    def delete_snapshot(self, node):
        with self.subject(node) as subject:
            turn = min(self.snapshots)
            kept, found = self.snapshots.pop(turn), self.read_snapshot(subject, turn)
            assert not [name for name in kept if kept[name] != found[name]], "a snapshot has changed"
            subject.lock()
            subject.delete(f"turn{turn}")


def wrong_sectors(found, one, other):
    assert len(found) == len(one)
    sectors = [] if found == other else [slice(at, at + SECTOR) for at in range(0, len(found), SECTOR)]
    return [each.start for each in sectors if found[each] not in (one[each], other[each])]


@pytest.fixture
def mounted(tmp_path):
    found = Mounted(tmp_path / "c", size=512 * MIB, detect=2)
    try:
        found.restore()
        yield found
    finally:
        found.end()


def test_thirty_clones_keep_their_data_and_return_their_space(mounted, tmp_path):
    free = os.statvfs(mounted.mount(1)).f_bfree
    (mounted.mount(1) / "template").write_bytes(TEMPLATE)
    one, two, three = pools = [Pool(mounted, node, tmp_path) for node in NODES]
    assert os.statvfs(mounted.mount(1)).f_bfree > free - 2 * len(TEMPLATE) // 4096, "the images are no clones"

    with ExitStack() as stack:
        guests = [stack.enter_context(pool.guests(pool.number)) for pool in pools]
        for pool in pools:
            pool.make_snapshot(pool.number)
        assert [fio.wait(TIMEOUT) for fio in guests] == [0, 0, 0]
    for pool in pools:
        pool.end_turn(pool.number % 3 + 1)

    with three.guests(3, is_endless=True) as victim, one.guests(1) as first, two.guests(2) as second:
        three.make_snapshot(3)
        one.delete_snapshot(3)  # The node dies while it frees these files.
        mounted.cluster.kill(3)
        two.make_snapshot(2)
        three.delete_snapshot(1)
        assert (first.wait(TIMEOUT), second.wait(TIMEOUT), bool(victim.wait(TIMEOUT))) == (0, 0, True)
    for pool in pools:
        pool.end_turn(2 if pool is one else 1, has_crashed=pool is three)

    mounted.restore()
    with ExitStack() as stack:  # Each guest has moved to the next node.
        guests = [stack.enter_context(pool.guests(pool.number % 3 + 1)) for pool in pools]
        one.make_snapshot(2)
        two.delete_snapshot(1)
        assert [fio.wait(TIMEOUT) for fio in guests] == [0, 0, 0]
    for pool in pools:
        pool.end_turn(pool.number)
        pool.delete_snapshot(pool.number)
    assert (mounted.mount(3) / "template").read_bytes() == TEMPLATE

    subprocess.run(["rm", "-r", *mounted.mount(1).iterdir()], check=True)
    for node in NODES:
        mounted.cluster.mounts.unmount(node)
    mounted.cluster.fsck()
    mounted.mount_again(1)  # A node learns only after half a minute what the others have freed, unless they unmount.
    assert os.statvfs(mounted.mount(1)).f_bfree == free
