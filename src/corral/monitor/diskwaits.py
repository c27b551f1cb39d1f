"""The writes that wait for the shared disk on one node (gfs/room.py): for `corral status` and `corral explain`."""

from typing import Any, Final

from corral.base.errors import ClusterError
from corral.base.time import MILLISECOND, SECOND
from corral.base.words import count
from corral.monitor.lockwaits import FILESYSTEM, Ask

SHOWN_NS: Final = 100 * MILLISECOND  # shorter waits are left out


async def disk_waits(ask: Ask) -> list[dict[str, Any]]:
    """One entry for each mount or program with such writes. Earlier versions report none."""
    try:
        participants = await ask("figures")
    except ClusterError:
        return []
    return [
        _entry(participant["pid"], group.removeprefix(FILESYSTEM), figures)
        for participant in participants
        for group, figures in (participant["figures"] or {}).items()
        if group.startswith(FILESYSTEM) and figures.get("writes_waited_ns", 0) >= SHOWN_NS
    ]


def _entry(pid: int, filesystem: str, figures: dict[str, Any]) -> dict[str, Any]:
    writes, waited = figures["writes_waiting"], figures["writes_waited_ns"] / SECOND
    text = (
        f"filesystem {filesystem} has {count(writes, 'write')} waiting for the disk, the oldest since {waited:.1f} s: "
        "programs write faster than the disk does; `corral top` shows their files"
    )
    return {"kind": "disk", "text": text, "pid": pid, "filesystem": filesystem, "writes": writes, "waited": waited}
