"""Commands that write to a device without a mount keep each other away."""

from collections.abc import Callable, Coroutine
from errno import EBUSY
from random import Random
from typing import Any

import pytest

from corral.base.time import SECOND
from corral.gfs.disk.device import Device
from corral.gfs.disk.format import BLOCK, CLAIM_AT
from corral.gfs.disk.superblock import MountRefused
from corral.gfs.mount import mount
from corral.gfs.tools import mkfs
from corral.gfs.tools.claim import SETTLE, WATCH, Claim
from corral.gfs.tools.fsck import check as fsck
from corral.gfs.tools.inuse import refuse_mounted
from tests.support.gfs.world import MemoryDisk, World

PLACE = slice(CLAIM_AT * BLOCK, (CLAIM_AT + 1) * BLOCK)
Command = Callable[[Claim], Coroutine[Any, Any, Any]]


async def quiet() -> None:
    """No write is under way."""


class Machines:
    """Several machines that have one disk."""

    def __init__(self, seed: int = 0) -> None:
        self.world = World(Random(seed))
        self.disk = MemoryDisk(self.world, 8192)
        self.watched = 0

    def claim(self) -> Claim:
        return Claim(self.world, self.disk, self._watching, self._check)  # type: ignore[arg-type]

    async def _check(self, superblock) -> None:
        await refuse_mounted(self.world, self.disk, lambda: None, superblock)  # type: ignore[arg-type]

    def _watching(self) -> None:
        self.watched += 1

    def mkfs(self, claim: Claim | None = None) -> Coroutine[Any, Any, Any]:
        return mkfs.format(self.world, self.disk, cluster="c", name="n", journal_blocks=256, claim=claim)  # type: ignore[arg-type]

    def repair(self, claim: Claim | None = None) -> Coroutine[Any, Any, Any]:
        return fsck.check(self.world, self.disk, repair=True, claim=claim)  # type: ignore[arg-type]

    def together(self, command: Command, delays: list[int]) -> list[Any]:
        """The results of the same command on several machines, which begin it after these times; None: refused."""
        results: list[Any] = []

        async def one(delay: int) -> None:
            claim = self.claim()
            await self.world.sleep_until(self.world.now() + delay)
            try:
                results.append(await command(claim))
            except OSError as error:
                results.append(None if error.errno == EBUSY else error)
            finally:
                await claim.end(quiet)

        async def every() -> None:
            for task in [self.world.spawn(one(delay), "a machine") for delay in delays]:
                await task

        self.world.run(every())
        return results


@pytest.mark.parametrize("seed", range(5))
def test_of_several_mkfs_at_once_one_makes_the_filesystem(seed: int) -> None:
    machines = Machines(seed)
    made = [result for result in machines.together(machines.mkfs, [0, 0, SETTLE // 4, SETTLE // 2]) if result]
    assert len(made) == 1
    assert machines.world.run(fsck.check(machines.world, machines.disk)).clean  # type: ignore[arg-type]
    assert not any(machines.disk.content[PLACE])


@pytest.mark.parametrize("seed", range(5))
def test_of_several_repairs_at_once_one_is_made(seed: int) -> None:
    machines = Machines(seed)
    machines.world.run(machines.mkfs())
    assert len([report for report in machines.together(machines.repair, [0, 0, SETTLE // 2]) if report]) == 1


def test_a_command_is_refused_while_another_writes() -> None:
    machines = Machines()
    long = machines.claim()
    machines.world.run(long.take())
    machines.world.run(machines.world.sleep_until(machines.world.now() + 300 * SECOND))
    assert machines.together(machines.mkfs, [0]) == [None]
    assert machines.watched == 1
    machines.world.run(long.end(quiet))
    assert machines.together(machines.mkfs, [0]) != [None]
    assert machines.watched == 1


def test_the_claim_of_a_killed_command_ends() -> None:
    machines = Machines()
    machines.world.run(machines.claim().take())
    machines.world.abandon()
    begun = machines.world.now()
    assert machines.together(machines.mkfs, [0]) != [None]
    assert machines.watched == 1
    assert machines.world.now() - begun >= WATCH


def test_a_repair_writes_nothing_to_a_disk_without_a_filesystem() -> None:
    machines = Machines()
    machines.disk.content[:] = b"x" * len(machines.disk.content)
    claim = machines.claim()
    with pytest.raises(MountRefused):
        machines.world.run(machines.repair(claim))
    machines.world.run(claim.end(quiet))
    assert machines.disk.content == b"x" * len(machines.disk.content)


def test_a_mount_in_the_meantime_is_seen() -> None:
    machines = Machines()
    world = machines.world
    world.run(machines.mkfs())

    async def mounted_later() -> None:
        await world.sleep_until(world.now() + SETTLE // 2)
        filesystem = await mount(world, machines.disk, None, slot=0)  # type: ignore[arg-type]
        await filesystem.start(None)
        filesystem.finish(None)
        await filesystem.go_live()

    mounting = world.spawn(mounted_later(), "a mount on another machine")
    assert machines.together(machines.mkfs, [0]) == [None]
    assert mounting.done()
    assert not any(machines.disk.content[PLACE])


def test_a_command_that_is_stopped_early_leaves_the_disk_as_it_was() -> None:
    machines = Machines()
    machines.disk.content[:] = b"x" * len(machines.disk.content)
    claim = machines.claim()
    machines.world.spawn(claim.take(), "mkfs")
    while machines.disk.content[PLACE] == b"x" * BLOCK:
        machines.world.step()
    machines.world.run(claim.end(quiet))
    assert machines.disk.content == b"x" * len(machines.disk.content)


def test_a_command_that_stood_still_stops_when_another_has_taken_over() -> None:
    machines = Machines()
    still = machines.claim()
    machines.world.run(still.take())
    machines.world.abandon()  # its timers do not run
    assert machines.together(machines.mkfs, [0]) != [None]
    before = bytes(machines.disk.content)
    device = Device(machines.world, machines.disk, still.guard)  # type: ignore[arg-type]
    with pytest.raises(OSError, match="another"):
        machines.world.run(device.write(100, [b"y" * BLOCK]))
    machines.world.run(still.end(quiet))
    assert machines.disk.content == before


def test_a_device_with_a_bad_block_can_be_repaired() -> None:
    machines = Machines()
    machines.world.run(machines.mkfs())
    machines.disk.fail_writes = lambda offset: offset == PLACE.start
    assert machines.together(machines.repair, [0]) != [None]
