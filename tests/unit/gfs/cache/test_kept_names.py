"""GFS-20: the kernel may keep the name of a directory for a moment, and waits for its end if the name has changed."""

from typing import Any

import pytest

from corral.api.gfs import RENAME_EXCHANGE, REPLY_HELD, ROOT, Caller, Changes
from corral.base.time import MILLISECOND, SECOND
from corral.gfs.cache.kernel.keptnames import LASTING, LATE, LOOK, NAMES_MAX, PAUSE, PROGRESS, VALID
from corral.gfs.ops.names import MUCH_USED
from tests.support.engines.gfs.nodes import ME
from tests.unit.gfs.pair import Pair

SILENT = Caller(0, 0, 77)  # a thread that sends no other request
SOON = 10 * MILLISECOND


class Site(Pair):
    """Node one uses the directories /top/a and /other/b much."""

    def __init__(self) -> None:
        super().__init__()
        self.top, self.other = (self.run(self.one.mkdir(ROOT, name, 0o755, ME)).ino for name in (b"top", b"other"))
        self.a, self.b = self.much_used(self.top, b"a"), self.much_used(self.other, b"b")
        for name in (b"top", b"other"):
            self.run(self.two.lookup(ROOT, name, ME))

    def much_used(self, parent: int, name: bytes) -> int:
        ino = self.run(self.one.mkdir(parent, name, 0o755, ME)).ino
        self.run(self.one.lookup(parent, name, ME))
        for _ in range(MUCH_USED):
            self.run_again(ME, ino)
        return int(ino)

    def run_again(self, caller: Caller, directory: int = ROOT) -> None:
        with pytest.raises(FileNotFoundError):
            self.run(self.one.lookup(directory, b"nothing", caller))

    def lease(self, parent: int, name: bytes, caller: Caller = ME) -> int:
        """Only a name that was looked up before gets one."""
        self.run(self.one.lookup(parent, name, ME))
        valid = self.run(self.one.lookup(parent, name, caller)).entry_valid_ns
        self.run_again(ME)
        return int(valid)

    def wait(self, directory: int) -> int:
        """The time until the kernel may use this directory."""
        began = self.world.now()
        _, valid = self.run(self.one.getattr(directory, None))
        assert valid
        return self.world.now() - began

    def sleep(self, time: int) -> None:
        self.run(self.world.sleep_until(self.world.now() + time))

    def rename(self, node: Any, old: tuple[int, bytes], new: tuple[int, bytes], flags: int = 0) -> None:
        self.run(node.rename(*old, *new, flags, ME))

    def change_elsewhere(self, directory: int) -> None:
        self.run(self.two.setattr(directory, Changes(mode=0o700), None, ME))


def test_only_the_name_of_a_much_used_directory_is_kept() -> None:
    site = Site()
    site.run(site.one.mkdir(site.top, b"unused", 0o755, ME))
    site.run(site.one.mknod(site.top, b"file", 0o644, 0, ME))
    assert [site.lease(site.top, name) for name in (b"a", b"unused", b"file")] == [VALID, 0, 0]


def test_no_name_is_kept_for_an_unknown_thread_or_while_replies_are_held_back() -> None:
    site = Site()
    assert site.lease(site.top, b"a", Caller(0, 0, 0)) == 0
    site.one.volume.device.may_write = lambda: False
    assert site.lease(site.top, b"a") == 0


def test_no_name_is_kept_if_the_mount_has_turned_that_off() -> None:
    site = Site()
    site.one.volume.options.keep_names = False
    assert site.lease(site.top, b"a") == 0


def test_a_change_beside_a_kept_name_causes_no_wait() -> None:
    site = Site()
    site.lease(site.top, b"a")
    site.run(site.two.mkdir(site.top, b"beside", 0o755, ME))
    assert site.wait(site.top) < SOON
    assert site.lease(site.top, b"a") == VALID


@pytest.mark.parametrize("change", ["rmdir", "rename", "replace"])
def test_the_kernel_waits_for_the_end_of_a_changed_name_and_the_other_node_does_not(change: str) -> None:
    site = Site()
    site.lease(site.top, b"a")
    began = site.world.now()
    if change == "rmdir":
        site.run(site.two.rmdir(site.top, b"a", ME))
    else:
        site.rename(site.two, (site.top, b"a"), (site.other, b"b"), RENAME_EXCHANGE if change == "replace" else 0)
    assert site.world.now() - began < SOON
    site.wait(site.top)
    assert LASTING <= site.world.now() - began < LASTING + SOON
    assert not site.kernel.names


def test_no_other_reply_lets_the_kernel_use_the_directory() -> None:
    site = Site()
    site.lease(site.top, b"a")
    site.run(site.two.rmdir(site.top, b"a", ME))
    assert site.run(site.one.lookup(ROOT, b"top", ME)).attr_valid_ns == 0
    assert site.run(site.one.setattr(site.top, Changes(mode=0o700), None, ME))[1] == 0


def test_a_lease_counts_from_when_its_thread_has_run() -> None:
    site = Site()
    site.kernel.running[SILENT.pid] = 0
    site.lease(site.top, b"a", SILENT)
    site.sleep(SECOND)
    site.run_again(SILENT)
    site.run(site.two.rmdir(site.top, b"a", ME))
    assert site.wait(site.top) > LASTING - SOON


def test_a_thread_that_sleeps_again_has_run() -> None:
    site = Site()
    site.lease(site.top, b"a", SILENT)
    site.run(site.two.rmdir(site.top, b"a", ME))
    assert LASTING < site.wait(site.top) < LOOK + LASTING + SOON


@pytest.mark.parametrize(("used", "least", "most"), [(PROGRESS, 0, 2 * LASTING), (PROGRESS - 1, LATE - SECOND, LATE)])
def test_a_runnable_thread_has_run_when_it_has_used_a_processor(used: int, least: int, most: int) -> None:
    site = Site()
    site.kernel.running[SILENT.pid] = SECOND
    site.lease(site.top, b"a", SILENT)
    site.sleep(SECOND)
    site.kernel.running[SILENT.pid] += used
    site.run(site.two.rmdir(site.top, b"a", ME))
    assert least < site.wait(site.top) < most


def test_the_wait_is_bounded_if_a_look_at_the_threads_does_not_end() -> None:
    site = Site()
    site.kernel.runnable = lambda _threads: site.world.future()  # type: ignore[method-assign]
    site.lease(site.top, b"a", SILENT)
    site.run(site.two.rmdir(site.top, b"a", ME))
    assert LATE < site.wait(site.top) < LATE + SECOND


def test_a_lease_in_a_held_reply_does_not_end() -> None:
    site = Site()
    site.kernel.running[SILENT.pid] = REPLY_HELD
    site.lease(site.top, b"a", SILENT)
    site.sleep(2 * LATE)
    site.run(site.two.rmdir(site.top, b"a", ME))
    site.kernel.running.clear()
    assert site.wait(site.top) > LASTING


def test_an_old_name_ends_while_the_new_one_is_used() -> None:
    site = Site()
    site.lease(site.top, b"a")
    site.rename(site.one, (site.top, b"a"), (site.other, b"moved"))
    for _ in range(50):
        site.sleep(SOON)
        valid = site.lease(site.other, b"moved")
    assert valid == VALID
    site.change_elsewhere(site.top)
    assert site.wait(site.top) < SOON


def test_a_lease_moves_with_a_rename_on_this_node() -> None:
    site = Site()
    site.lease(site.top, b"a")
    site.rename(site.one, (site.top, b"a"), (site.other, b"moved"))
    assert site.wait(site.top) + site.wait(site.other) < SOON
    site.run(site.two.rmdir(site.other, b"moved", ME))
    assert site.wait(site.other) > LASTING - SOON


def test_a_lease_moves_with_a_lookup_of_a_new_name() -> None:
    """The reply that the silent thread applies late makes the new name valid."""
    site = Site()
    site.lease(site.top, b"a", SILENT)
    site.rename(site.two, (site.top, b"a"), (site.other, b"moved"))
    site.run(site.one.lookup(site.other, b"moved", ME))
    site.run(site.two.rmdir(site.other, b"moved", ME))
    assert site.wait(site.other) > LASTING - SOON


def test_a_directory_that_another_node_has_moved_gets_no_lease_for_a_while() -> None:
    """A late reply with the old name would move the valid name back."""
    site = Site()
    site.rename(site.two, (site.top, b"a"), (site.top, b"moved"))
    for _ in range(MUCH_USED + 1):
        site.run_again(ME, site.a)
    assert site.lease(site.top, b"moved") == 0
    site.sleep(LATE)
    assert site.lease(site.top, b"moved") == VALID


def test_a_rename_of_a_replaced_name_moves_the_doubt() -> None:
    site = Site()
    site.lease(site.top, b"a")
    site.rename(site.two, (site.top, b"a"), (site.other, b"b"), RENAME_EXCHANGE)
    site.rename(site.one, (site.top, b"a"), (ROOT, b"moved"))
    assert ROOT in site.kernel.voided
    assert site.wait(ROOT) > LASTING - SOON


def test_the_use_of_a_new_name_does_not_prolong_the_wait() -> None:
    async def use() -> None:
        for _ in range(100):
            for name in (b"moved", b"b"):
                await site.one.lookup(site.other, name, ME)
            await site.world.sleep_until(site.world.now() + SOON)

    site = Site()
    site.lease(site.top, b"a")
    site.rename(site.one, (site.top, b"a"), (site.other, b"moved"))
    site.change_elsewhere(site.top)
    site.world.spawn(use(), "use")
    assert site.wait(site.top) < LASTING + SOON


def test_after_a_wait_a_directory_gives_no_lease_for_a_while() -> None:
    site = Site()
    site.much_used(site.top, b"second")
    site.lease(site.top, b"a")
    site.run(site.two.rmdir(site.top, b"a", ME))
    site.wait(site.top)
    assert site.lease(site.top, b"second") == 0
    site.sleep(PAUSE)
    assert site.lease(site.top, b"second") == VALID


def test_leases_are_few_and_leave_nothing() -> None:
    site = Site()
    names = [b"%d" % number for number in range(NAMES_MAX + 5)]
    for name in names:
        site.much_used(site.top, name)
    assert sum(site.lease(site.top, name, SILENT) > 0 for name in names) == NAMES_MAX
    site.sleep(SECOND)
    site.lease(site.other, b"b")
    kept = site.one.volume.kernel.names
    assert (len(kept._leases), list(kept._parents), kept._replies) == (1, [site.other], {})
