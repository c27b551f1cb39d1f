"""GFS-27: a removed file stays while a kernel knows it, and its space comes back afterwards."""

import pytest

from corral.api.gfs import ROOT, Changes
from corral.base.time import SECOND
from corral.gfs.cache.kernel.caches import KernelCaches
from corral.gfs.locking.glock import INODE, IOPEN
from corral.gfs.ops.kernel.lingering import PAUSE_MIN
from corral.gfs.ops.references import FREEING_MAX, PAUSE_MAX
from tests.support.engines.gfs.nodes import ME
from tests.support.plants.beside import caught_by
from tests.unit.gfs.pair import O_RDWR, Pair


class Site(Pair):
    def __init__(self):
        super().__init__()
        self.pruned = []
        self.kernel.forget_unused = self.prune

    async def prune(self, inos):
        self.pruned += inos
        return True

    def sleep(self, time):
        self.run(self.world.sleep_until(self.world.now() + time))

    @property
    def freed(self):
        return self.one.volume.counts["reclaimed"] + self.two.volume.counts["reclaimed"]

    def unmount_clean(self):
        self.run(self.cluster.unmount())
        self.run(self.cluster.check())


@pytest.mark.parametrize("remover", ["one", "two"])
def test_a_file_that_only_the_kernel_holds_stays_usable_until_it_is_forgotten(remover):
    site = Site()
    ino = site.file(b"x" * 50_000)
    site.run(getattr(site, remover).unlink(ROOT, b"file", ME))
    site.sleep(10 * SECOND)
    assert site.read(site.one, ino) == b"x" * 50_000
    assert site.run(site.one.setattr(ino, Changes(mode=0o600), None, ME))[0].nlink == 0
    assert site.freed == 0
    site.one.forget(ino, 1)
    site.sleep(PAUSE_MIN)
    assert site.freed == 1
    site.unmount_clean()


def test_the_kernel_is_asked_to_forget_a_file_that_another_node_has_removed():
    site = Site()
    ino = site.file(b"x")
    site.run(site.two.unlink(ROOT, b"file", ME))
    site.sleep(PAUSE_MIN // 2)
    assert (site.pruned, site.kernel.names) == ([ino, ino], []), "at the hand-over, and after the removal"
    site.sleep(PAUSE_MIN)
    assert site.kernel.names == [(ROOT, b"file")]
    asked = len(site.pruned)
    site.sleep(10 * SECOND)
    assert asked < len(site.pruned) < asked + 8, "again, after pauses that grow"


def test_a_file_that_only_a_watch_holds_is_freed():
    site = Site()
    ino = site.file(b"x")

    async def open_by_handle(node, _generation, _path):
        if not (await site.one.getattr(node, None))[0].nlink:
            site.one.forget(node, 1)

    site.kernel.learn_size = open_by_handle
    site.run(site.two.unlink(ROOT, b"file", ME))
    site.sleep(SECOND)
    assert (site.pruned[0], site.freed) == (ino, 1), "GFS-98"


@caught_by("GFS-98", test_a_file_that_only_a_watch_holds_is_freed)
def test_plant_only_the_names_of_a_removed_file_are_dropped(patch: pytest.MonkeyPatch) -> None:
    async def show_removal(_self, _inode):
        return

    patch.setattr(KernelCaches, "show_removal", show_removal)


@pytest.mark.parametrize("is_used", [False, True])
def test_files_that_another_node_removes_together_are_forgotten_before_they_leave(is_used):
    site = Site()
    inos = [site.run(site.one.mknod(ROOT, b"%d" % number, 0o100644, 0, ME)).ino for number in range(20)]

    async def prune(numbers):
        for ino in numbers:
            if not (is_used and ino == inos[-1]):
                site.one.forget(ino, 1)
        return True

    async def leave():
        """The lock manager of this test delays each callback by itself, where a real one gets them in one message."""
        locks = site.one.volume.locks
        for ino in inos:
            locks.give_up(locks.table.get(INODE, ino))

    site.kernel.forget_unused = prune
    site.run(leave())
    for number in range(20):
        site.run(site.two.unlink(ROOT, b"%d" % number, ME))
    site.sleep(PAUSE_MIN)
    assert site.freed == site.two.volume.counts["reclaimed"] == 20 - is_used, "GFS-27"
    assert set(site.kernel.inodes) & set(inos) == ({inos[-1]} if is_used else set())
    site.one.forget(inos[-1], 1)
    site.sleep(PAUSE_MIN)
    site.unmount_clean()


def test_the_name_of_a_new_file_is_not_dropped_for_the_old_one():
    """That would unmount what is mounted on it."""
    site = Site()
    site.file(b"x")
    site.run(site.two.unlink(ROOT, b"file", ME))
    site.run(site.two.mkdir(ROOT, b"file", 0o755, ME))
    site.run(site.one.lookup(ROOT, b"file", ME))
    site.sleep(SECOND)
    assert site.kernel.names == []


def test_a_name_that_is_missing_in_a_removed_directory_does_not_keep_it():
    site = Site()
    ino = site.run(site.one.mkdir(ROOT, b"gone", 0o755, ME)).ino
    site.run(site.two.rmdir(ROOT, b"gone", ME))
    site.sleep(SECOND)
    with pytest.raises(FileNotFoundError):
        site.run(site.one.lookup(ino, b"missing", ME))
    site.sleep(PAUSE_MIN)
    assert site.kernel.names == [(ROOT, b"gone"), (ino, b"missing")]


def test_the_remover_frees_a_file_that_a_read_only_mount_has_used_last():
    site = Site()
    ino = site.file(b"x")
    site.run(site.two.unlink(ROOT, b"file", ME))
    site.one.volume.options.read_only = True
    site.sleep(10 * SECOND)
    site.one.forget(ino, 1)
    site.sleep(PAUSE_MAX)
    assert site.two.volume.counts["reclaimed"] == 1


def test_an_unmount_frees_the_files_that_the_kernel_has_not_forgotten():
    site = Site()
    site.file(b"x")
    site.run(site.two.unlink(ROOT, b"file", ME))
    site.sleep(PAUSE_MIN)
    site.unmount_clean()
    assert site.freed == 1


def test_a_lookup_takes_no_lock_but_that_of_the_file():
    site = Site()
    ino = site.run(site.two.mknod(ROOT, b"file", 0o100644, 0, ME)).ino
    site.run(site.one.lookup(ROOT, b"file", ME))
    site.run(site.one.getattr(ino, None))
    assert all((IOPEN, ino) not in node.volume.locks.table.glocks for node in (site.one, site.two))


def test_files_that_are_forgotten_together_are_freed_a_limited_number_at_a_time():
    site = Site()
    inos = [site.run(site.one.mknod(ROOT, b"%d" % each, 0o100644, 0, ME)).ino for each in range(FREEING_MAX + 99)]
    for each in range(len(inos)):
        site.run(site.one.unlink(ROOT, b"%d" % each, ME))
    for ino in inos:
        site.one.forget(ino, 1)
    assert 0 < site.freed < 99, "GFS-53: only the first ones are freed within the request"
    assert len(site.one.volume.freeing) == FREEING_MAX
    site.unmount_clean()
    assert site.freed == len(inos)


def test_a_write_at_its_limit_waits_for_a_removed_file_that_another_kernel_still_knows():
    site = Site()
    site.run(site.two.switch_quotas(on=True))
    top = site.run(site.two.mkdir(ROOT, b"top", 0o755, ME)).ino
    site.run(site.two.set_quota("directory", top, 100_000, 0))
    ino = site.file(b"x" * 60_000)
    site.run(site.two.rename(ROOT, b"file", top, b"file", 0, ME))

    async def prune(_inos):
        await site.world.sleep_until(site.world.now() + PAUSE_MIN // 4)
        site.one.forget(ino, 1)
        return True

    site.kernel.forget_unused = prune
    site.run(site.two.unlink(top, b"file", ME))
    _, opened = site.run(site.two.create(top, b"next", 0o644, O_RDWR, ME))
    assert site.run(site.write(site.two, opened.handle, b"y" * 60_000)) == 60_000
