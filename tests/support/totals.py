"""The totals of the long runs, and the next seed of each."""

import fcntl
import json
from collections import defaultdict
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

RESULTS: Final = Path(__file__).parents[2] / "campaign" / "totals.json"
SUMS: Final = ("seeds", "full", "virtual_seconds", "operations", "faults", "cpu_seconds", "failed")


def read_totals(path: Path) -> dict[str, dict[str, Any]]:
    empty = {"next_seed": 1, **dict.fromkeys(SUMS, 0), "commit": "", "seeds_at_commit": 0}
    return defaultdict(empty.copy, json.loads(path.read_text()) if path.exists() else {})


def record(path: Path, body: str, commit: str, first: int, sums: Mapping[str, float]) -> None:
    """Adds a batch of seeds to the totals. Several campaigns may run at once."""
    path.parent.mkdir(exist_ok=True)
    with path.with_suffix(".lock.tmp").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        totals = read_totals(path)
        mine = totals[body]
        mine |= {key: round(mine[key] + value) for key, value in sums.items()}
        mine["next_seed"] = max(mine["next_seed"], first + sums["seeds"])
        mine["seeds_at_commit"], mine["commit"] = seeds_at(mine, commit) + sums["seeds"], commit
        rows = ",\n".join(f" {json.dumps(name)}: {json.dumps(each)}" for name, each in sorted(totals.items()))
        path.with_suffix(".tmp").write_text(f"{{\n{rows}\n}}\n")
        path.with_suffix(".tmp").replace(path)


def seeds_at(totals: Mapping[str, Any], commit: str) -> int:
    return totals["seeds_at_commit"] if totals["commit"] == commit else 0
