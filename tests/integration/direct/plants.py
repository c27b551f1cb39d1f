"""A planted bug for the processes of real mounts."""

from corral.gfs.ops.copies import Copies
from tests.support.plants.source import rewrite


def a_remap_is_committed_without_a_flush(patch):
    for name in ("_remap_run", "_park"):
        rewrite(patch, Copies, name, "volume.journal.running.flush_first = volume.device.flushes + 1", "pass")
