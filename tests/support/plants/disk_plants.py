"""Bugs planted into the handling of a disk that is silent or fails (tests/plants.py runs them)."""

import pytest

from corral.base.time import SECOND
from corral.node.supervision.disktimeout import DiskWatch
from corral.node.supervision.killed import KilledProcesses
from corral.node.supervision.participants import Local
from corral.node.supervision.supervisor import Supervisor
from corral.participant.filesystem.mount import NativeMount
from corral.participant.filesystem.unflushed import Unflushed
from corral.participant.filesystem.watcheddisk import WatchedDisk
from corral.participant.writehold import WriteHold
from tests.support.mounts import outages
from tests.support.mounts.outages import scenario
from tests.support.plants.node_plants import Plant


def holds_do_not_drain(patch: pytest.MonkeyPatch) -> None:
    async def drain(self: WriteHold, number: int) -> None:
        self._confirm(number)

    patch.setattr(WriteHold, "_drain", drain)


def released_writes_are_not_checked(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(NativeMount, "_recheck", lambda _self: None)


def caches_are_trusted(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Unflushed, "add", lambda _self, _write: None)


def writes_are_repeated_at_once(patch: pytest.MonkeyPatch) -> None:
    right = WatchedDisk._pause
    patch.setattr(WatchedDisk, "_pause", lambda self, request, error, writes: right(self, request, error, writes=False))


def waits_for_the_disk_count(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(DiskWatch, "_spare", lambda _self, _local, _wait: None)


def pauses_count_as_alone(patch: pytest.MonkeyPatch) -> None:
    """The whole age of the oldest request counts as soon as the disk answers another mount."""
    right = DiskWatch._judge

    def judge(self: DiskWatch, local: Local, seen, members, passed: int) -> None:
        right(self, local, seen, members, max(seen.disk.waited_ns - 5 * SECOND, passed))

    patch.setattr(DiskWatch, "_judge", judge)


def every_cut_succeeds(patch: pytest.MonkeyPatch) -> None:
    right = KilledProcesses._cut_off

    async def succeeds(_local: Local) -> bool:
        return True

    async def cut_off(self: KilledProcesses, local: Local) -> None:
        self.cut_off = succeeds
        await right(self, local)

    patch.setattr(KilledProcesses, "_cut_off", cut_off)


def an_open_socket_shows_life(patch: pytest.MonkeyPatch) -> None:
    async def nothing(self: Supervisor, local: Local) -> None:
        pass

    patch.setattr(Supervisor, "_evict_if_ending", nothing)


def a_stuck_mount_gets_recover(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(KilledProcesses, "_limit", lambda self, _local: self._timing.recover_ns)


PLANTS = (
    Plant(holds_do_not_drain, ("DISK-1",), scenario(outages.held_mount)),
    Plant(released_writes_are_not_checked, ("DISK-2",), scenario(outages.release_without_lease)),
    Plant(caches_are_trusted, ("DISK-3",), scenario(outages.lost_cache)),
    Plant(writes_are_repeated_at_once, ("DISK-4",), scenario(outages.late_write)),
    Plant(waits_for_the_disk_count, ("DISK-5",), scenario(outages.paused_replay)),
    Plant(pauses_count_as_alone, ("DISK-6",), scenario(outages.paused_replay)),
    Plant(every_cut_succeeds, ("DISK-7",), scenario(outages.lost_paths)),
    Plant(an_open_socket_shows_life, ("DISK-8",), scenario(outages.killed_without_paths)),
    Plant(a_stuck_mount_gets_recover, ("DISK-9",), outages.others_go_on(5)),
)
