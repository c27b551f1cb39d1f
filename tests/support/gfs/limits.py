"""Limits of the filesystem that a short simulation does not reach, made small for some seeds.

What happens at a limit (a lock that leaves, data that does not fit into one job) then meets everything else that the
simulation does.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from random import Random
from typing import Any

from corral.gfs.cache import data, dirtylimit, inodetable
from corral.gfs.disk import device, extent
from corral.gfs.disk import format as fmt
from corral.gfs.journal import journal, ordered, slices
from corral.gfs.ops import parking, prefetch, releases
from corral.gfs.space import allocation

CHOICES: tuple[tuple[Any, str, tuple[int, ...]], ...] = (
    (inodetable, "INODES_MAX", (6, 12, 20_000)),
    (inodetable, "SHED_STEP", (1,)),
    (prefetch, "BESIDE_MAX", (3,)),
    (journal, "HANDOVER_ALL", (0, 0, 8, 512)),
    (ordered, "FEW", (0, 2, 8)),
    (data, "TAKE_MAX", (0, 8192, 256 << 10)),
    (data, "DIRTY_START", (1, 50_000, 4 << 20)),
    (prefetch, "ANY_ORDER_MAX", (2, 10_000)),
    (extent, "ROOT_ITEMS", (1, fmt.ROOT_ITEMS)),
    (extent, "NODE_ITEMS", (3,)),
    (fmt, "HEIGHT_MAX", (16,)),
    (allocation, "BITMAPS_MAX", (0, 1, 1024)),
    (dirtylimit, "LOAD_MAX", (4, 30, 12288)),
    (data, "POOLED_MIN", (fmt.BLOCK, 3 * fmt.BLOCK, data.POOLED_MIN)),
    (device, "POOLED_RUN", (1, device.POOLED_RUN)),
    (slices, "PLACES", (1, 2, slices.PLACES)),
    (slices, "QUICK", (slices.QUICK, 0)),
    (fmt, "FEATURES_COMPATIBLE", (fmt.MAY_PARK, fmt.MAY_PARK, fmt.MAY_PARK, 0)),
    (parking, "PARKED_MAX", (3, 12, parking.PARKED_MAX)),
    (releases, "DELAY", (30, 1000, releases.DELAY)),
    (releases, "HOLD_STEPS", (1, releases.HOLD_STEPS)),
    (releases, "PATIENCE", (5, 300)),
    (releases, "MISSES", (1, releases.MISSES)),
)


def bitmaps_in(seed: int) -> int:
    """Returns the number of bitmaps in a resource group of this seed."""
    return 4 if seed % 8 == 5 else 1


@contextmanager
def small_limits(seed: int) -> Iterator[None]:
    rng = Random(seed + 3)
    before = [(module, name, getattr(module, name)) for module, name, _ in CHOICES]
    for module, name, values in CHOICES:
        setattr(module, name, rng.choice(values))
    try:
        yield
    finally:
        for module, name, value in before:
            setattr(module, name, value)
