"""Makes parts of the page from corrald's answers: the cluster, the lease and the mounts.

An answer may be missing, or may come from another version without some of its fields. Then the page shows less.
"""

from collections.abc import Callable, Mapping
from typing import Any, Final, NamedTuple, final

from corral.base.causes import unpacked
from corral.base.text import encodable
from corral.ipc.control import MOUNT
from corral.monitor.fencesetup import warnings_of
from corral.monitor.remedies import remedy_of

MOUNTS_MAX: Final = 100

Answers = dict[str, Any]  # by question
Part = dict[str, Any]


def unreachable(reason: str) -> Part:
    """The cluster, when corrald does not answer."""
    return {"error": reason, "nodes": [], "waits_for": "", "remedy": ""}


def as_sent(sentence: str, _cause: object) -> object:
    return sentence


def timeless(sentence: str, cause: object) -> object:
    """A value in place of a sentence, which stays the same while only the seconds of a wait change."""
    found = unpacked(cause, sentence)
    return found and found.timeless()


def cluster(answers: Answers, shown: Callable[[str, object], object] = as_sent) -> Part:
    status = answers["cman.status"]
    fence = answers.get("fence.status", {})
    victims = {victim["node"]: shown(_fencing(victim), victim.get("cause")) for victim in fence.get("victims", ())}
    return {
        "error": "",
        "cluster": status["cluster"],
        "node": status["node"],
        "provider": status.get("provider", "native"),
        "view": f"{status['epoch']}.{status['coordinator']}",
        "quorate": status["quorate"],
        "active": status["active"],
        "lease": status["lease"],
        "waits_for": shown(status["waits_for"], status.get("cause")),
        "remedy": remedy_of(unpacked(status.get("cause"), status["waits_for"])),
        "storage": fence.get("storage", ""),
        "fence_warnings": warnings_of(status),
        "nodes": [
            {
                "id": node["id"],
                "name": node["name"] or f"node {node['id']}",
                "address": node["address"],
                "member": node["member"],
                "link": node["link"],
                "why": shown(node.get("why", ""), node.get("cause")),
                "state": node.get("state", ""),
                "fence": victims.get(node["id"], ""),
            }
            for node in status["nodes"]
        ],
    }


def _fencing(victim: Mapping[str, Any]) -> str:
    """The state of its fencing, in a few words."""
    if victim["waits_for"]:
        return str(victim["waits_for"])
    if victim["last_error"]:
        return f"the last attempt failed: {victim['last_error']}"
    return f"fencing runs, by method {victim['method']}" if victim["running"] else "fencing will begin"


def lease(answers: Answers) -> Part:
    """The time for which the node may go on without an answer of a quorum, and how long that is after each answer. It
    always changes, so it is not stored."""
    lengths = {timer["name"]: timer["seconds"] for timer in answers.get("timing", ())}
    left = answers.get("statistics", {}).get("lease_seconds")
    return {"left": left if left is None else round(left, 2), "length": lengths.get("lease")}


class Counted(NamedTuple):
    """What a mount has done since its start. `waiting`: operations now."""

    pid: int
    at: float
    read: int
    written: int
    operations: int


@final
class Mounts:
    """Keeps the counters of the last answer, because a rate needs two."""

    def __init__(self) -> None:
        self._before: dict[str, Counted] = {}

    def part(self, participants: list[dict[str, Any]], now: float) -> list[Part]:
        """`participants`: the answer to `figures`. `now`: seconds of a clock that only rises."""
        found: list[Part] = []
        counted: dict[str, Counted] = {}
        for participant in participants:
            figures = participant["figures"]
            if figures is None:
                if participant["purpose"].startswith(MOUNT):
                    path = participant["purpose"].removeprefix(MOUNT)
                    found.append({"path": path, "state": "does not answer"})
                continue
            fuse = figures.get("fuse")
            if fuse is None or not fuse.get("mountpoint"):
                continue
            path = encodable(fuse["mountpoint"])
            filesystem = next((name for name in figures if name.startswith("gfs:")), "")
            operations = sum(fuse.get("requests", {}).values())
            this = Counted(participant["pid"], now, fuse.get("read_bytes", 0), fuse.get("write_bytes", 0), operations)
            before = self._before.get(path, this)
            counted[path] = this
            found.append(
                {
                    "path": path,
                    "filesystem": filesystem.removeprefix("gfs:"),
                    "state": _state(figures.get(filesystem, {})),
                    "waiting": fuse.get("waiting", 0),
                    **_rates(before, this),
                }
            )
        self._before = counted
        return sorted(found, key=lambda mount: str(mount["path"]))[:MOUNTS_MAX]


def dead(path: str) -> Part:
    """A mount whose process has ended."""
    return {
        "path": encodable(path),
        "state": "dead; `corral status` shows how to mount it again",
    }


def _state(figures: Mapping[str, Any]) -> str:
    if figures.get("withdrawn") is not None:
        return f"has given up: {figures['withdrawn']}"
    return "recovers" if figures.get("gate_closed") else ""


def _rates(before: Counted, this: Counted) -> dict[str, float | None]:
    """For each second; None if there is no earlier answer of the same process."""
    seconds = this.at - before.at
    if seconds <= 0 or before.pid != this.pid:
        return dict.fromkeys(("read", "written", "operations"))
    return {
        "read": round((this.read - before.read) / seconds),
        "written": round((this.written - before.written) / seconds),
        "operations": round((this.operations - before.operations) / seconds, 1),
    }
