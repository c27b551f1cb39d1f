"""The checker of GFS-44 and GFS-45. It looks at the mount when a discard begins and when it ends."""

from collections.abc import Callable
from typing import Any

from corral.gfs.disk.format import BLOCK, FREE
from corral.gfs.disk.rgrp import count_state, get
from corral.gfs.locking.glock import RGRP, UN
from corral.gfs.volume import Volume


def discards_in(seed: int) -> bool:
    """Returns whether the mounts of this seed have the option `discard`."""
    return seed % 8 == 6


def check_discards(disk: Any, volume: Callable[[], Volume]) -> None:
    """Makes every discard of `disk` raise AssertionError if it breaks a rule. `volume` returns the disk's mount."""
    discard = disk.discard

    async def checked(offset: int, length: int) -> bool:
        _check(volume(), offset // BLOCK, length // BLOCK)
        supported: bool = await discard(offset, length)
        _check(volume(), offset // BLOCK, length // BLOCK)
        return supported

    disk.discard = checked


def _check(volume: Volume, number: int, count: int) -> None:
    if volume.withdrawn is not None:
        return  # it keeps its locks until its process is gone
    groups = (glock.cached for glock in volume.locks.table.glocks.values() if glock.kind == RGRP and glock.cached)
    rgrp = next((each for each in groups if each.contains(number) and each.contains(number + count - 1)), None)
    blocks = f"{count} blocks from {number} are discarded"
    assert rgrp is not None, f"GFS-45 {blocks}, which lie in no group of this mount"
    assert rgrp.glock.state != UN, f"GFS-45 {blocks}, but another node may have their group"
    start = number - rgrp.data0
    assert _are_free(rgrp.bits, start, start + count), f"GFS-45 {blocks}, but they are in use"
    assert _are_free(rgrp.available_bits, start, start + count), f"GFS-44 {blocks}, but their release is not durable"


def _are_free(bits: bytearray, start: int, end: int) -> bool:
    inner = bits[start + 3 >> 2 : end >> 2]
    edges = (*range(start, min(start + 3, end)), *range(max(start, end - 3), end))
    return count_state(inner, FREE) == 4 * len(inner) and all(get(bits, index) == FREE for index in edges)
