"""The nightly trim of each filesystem, as `corral health` shows and judges it (docs/storage/trim.md)."""

from collections.abc import Iterator
from typing import Final

from corral.base.ids import NodeId
from corral.base.text import shell_word
from corral.ipc.condition import TrimState
from corral.monitor.findings import HealthFinding
from corral.monitor.scrubs import DAY, ago, working_mounts
from corral.monitor.snapshot import Snapshot
from corral.monitor.steps import NextStep, Site
from corral.monitor.verdict import CheckCode

OVERDUE_SECONDS: Final = 14 * DAY


class LastTrim(HealthFinding, frozen=True):
    """The nightly trim of one filesystem. `age_seconds` counts from the end of the last trim, or without one from the
    trial."""

    filesystem: str
    state: TrimState
    age_seconds: int
    seen_by: NodeId
    mountpoint: str

    def cause(self, site: Site, node: NodeId) -> str:
        subject, state = f"the nightly trim of filesystem {self.filesystem}", self.state
        if not state.since:
            return f"{subject} is off" + f": {state.error}" * bool(state.error)
        if state.error:
            return f"{subject} has failed: {state.error}"
        if not state.finished:
            return f"{subject} was turned on {ago(self.age_seconds)}, and none has ended yet"
        return f"{subject} is on, and the last one has ended {ago(self.age_seconds)}"

    def note(self, site: Site) -> str:
        """Returns the sentence that follows the checks."""
        step = "; only a datastore on a thin LUN needs it, see `corral datastore trim --help`"
        return self.cause(site, self.seen_by) + step * (not self.state.since and not self.state.error)

    def next_step(self, site: Site, node: NodeId) -> NextStep:
        first = "remove the cause" if self.state.error else "see `systemctl status corral-scrub.timer`"
        text = f"turn it off with `corral datastore trim {self.filesystem} off`, or {first} and begin it now"
        return site.step(self.seen_by, text, f"corral gfs scrub --due {shell_word(self.mountpoint)}")


def last_trims(snapshot: Snapshot) -> Iterator[tuple[CheckCode | None, LastTrim]]:
    """Yields the state of each filesystem for which a mount knows it, with the check that it fails."""
    mounts = working_mounts(snapshot)
    mounts.sort(key=lambda each: (each[2].filesystem, not each[2].read_only, each[0] == snapshot.asked))
    best = {mount.filesystem: (node, now, mount, mount.trim) for node, now, mount in mounts if mount.trim is not None}
    for name, (node, now, mount, state) in best.items():
        age = max(0, now - (state.finished or state.since))
        fails = state.since and (state.error or age > OVERDUE_SECONDS)
        yield CheckCode.TRIM_FAILED if fails else None, LastTrim(name, state, age, node, mount.mountpoint)
