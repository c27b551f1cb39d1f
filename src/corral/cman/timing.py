"""Every timer of the cluster, derived from the two options `detect` and `recover`.

A link without heartbeats stays up for `detect`. `recover` limits a round, a stalled process and a flapping link.
All other lengths are derived here and nowhere else. `table()` returns them for `corral cman timing`.

The lease: L = detect - heartbeat - rho * detect. The newest counter of a peer is first echoed at most one heartbeat
after its arrival, and services wait L(1 + rho) after that echo. The sum is below `detect`. So after a plain crash,
which is noticed `detect` after the last heartbeat, services wait no longer than the detection takes.

rho limits how much faster the CLOCK_BOOTTIME of one node may run than that of another. The kernel lets NTP change the
rate by 500 ppm, and crystals differ by about 100 ppm, so two nodes differ by less than 1,300 ppm. The value 5,000
leaves room for a chrony whose `maxslewrate` is at most 2,000. The default of chrony is higher, so it must be limited on
cluster nodes.
"""

from typing import Final, final

from corral.base.errors import ConfigurationError
from corral.base.time import FOREVER, MILLISECOND, SECOND, Instant, Nanoseconds

RHO_PPM: Final = 5_000
MILLION: Final = 1_000_000

# With less, a loop turn on a busy machine would take longer than a heartbeat interval.
DETECT_MIN: Final = 50 * MILLISECOND
DETECT_MAX: Final = 600_000 * MILLISECOND
HEARTBEATS_PER_DETECT: Final = 10
RECOVER_PER_DETECT: Final = 5
REJOIN_PER_RECOVER: Final = 3  # 30 s by default, which a port of a switch needs with the classic spanning tree
LULL_MAX: Final = 250 * MILLISECOND  # below the pause between attempts to fence a node, however long `detect` is
WAIT_MAX: Final = SECOND  # short enough to ask within the pause between attempts to fence a node
RETURN_MAX: Final = 600 * SECOND
DISK_MIN: Final = (
    30 * SECOND
)  # a disk may be busy for others; Linux waits as long before it checks the state of a command


def guard_of(lease_ns: Nanoseconds) -> Nanoseconds:
    """L(1 + rho), rounded up: when this time has passed on this node, a lease of L has ended on every node's clock."""
    return lease_ns + (lease_ns * RHO_PPM + MILLION - 1) // MILLION


@final
class Timing:
    """The derived lengths, all in nanoseconds. A node has one such object, which follows the configuration."""

    def __init__(
        self,
        detect_ns: Nanoseconds,
        recover_ns: Nanoseconds = 0,
        heartbeats_per_detect: int = HEARTBEATS_PER_DETECT,
    ) -> None:
        """Derives all times from `detect_ns`. A `recover_ns` of 0 means the default, 5 x detect."""
        self._heartbeats_per_detect: Final = heartbeats_per_detect
        self.change(detect_ns, recover_ns)

    def change(self, detect_ns: Nanoseconds, recover_ns: Nanoseconds = 0, other_ns: Nanoseconds = 0) -> None:
        """Derives all times again. `other_ns` is a shorter `detect` that other nodes may use during a change, and for
        which the heartbeats must be frequent enough."""
        if not DETECT_MIN <= detect_ns <= DETECT_MAX:
            raise ConfigurationError(
                f"detect is {detect_ns / MILLISECOND:g} ms; it must be between {DETECT_MIN // MILLISECOND} and "
                f"{DETECT_MAX // MILLISECOND} ms"
            )
        recover_ns = recover_ns or RECOVER_PER_DETECT * detect_ns
        if recover_ns < 2 * detect_ns:
            raise ConfigurationError(
                f"recover is {recover_ns / MILLISECOND:g} ms; it must be at least twice detect "
                f"({detect_ns / MILLISECOND:g} ms)"
            )
        self.detect_ns = detect_ns
        self.recover_ns = recover_ns
        self.heartbeat_ns = min(detect_ns, other_ns or detect_ns) // self._heartbeats_per_detect
        self.probe_ns = detect_ns // 2
        self.late_ns = self.heartbeat_ns // 4
        self.lease_ns = detect_ns - self.heartbeat_ns - detect_ns * RHO_PPM // MILLION
        self.guard_ns = guard_of(self.lease_ns)
        self.settle_ns = 2 * self.heartbeat_ns
        self.lull_ns = min(self.settle_ns, LULL_MAX)
        self.form_ns = detect_ns
        self.rejoin_ns = REJOIN_PER_RECOVER * recover_ns
        self.phase_ns = detect_ns
        self.retry_ns = self.heartbeat_ns
        self.patience_ns = 2 * detect_ns
        self.reprieve_ns = detect_ns // 2
        self.stalled_ns = max(recover_ns, 2 * self.patience_ns)  # It outlasts the wait for the next coordinator.
        self.wait_ns = min(detect_ns, WAIT_MAX)
        self.disk_ns = max(4 * recover_ns, DISK_MIN)
        self.shaky_after_ns = 3 * detect_ns // 10
        self.shaky_for_ns = 3 * recover_ns

    def return_ns(self, exclusions: int) -> Nanoseconds:
        """The wait of the suspect before it joins, after it was left out so many times."""
        return min(self.recover_ns << min(exclusions - 1, 16), max(self.recover_ns, RETURN_MAX))

    def back_off_ns(self, attempt: int, node: int) -> Nanoseconds:
        """The pause after the `attempt`-th failed agreement in a row. It doubles each time up to `detect`. It differs
        slightly from node to node, so that two coordinators do not collide again."""
        return min(self.retry_ns << min(attempt, 8), self.detect_ns) + (node % 32) * (self.retry_ns // 32)

    def table(self) -> list[tuple[str, Nanoseconds, str]]:
        """Name, length and meaning of every timer, for `corral cman timing`."""
        return [
            ("detect", self.detect_ns, "a link without a heartbeat or an echo for this long is down"),
            ("recover", self.recover_ns, "bounds a round, a stalled participant or corrald, and a flapping link"),
            ("heartbeat", self.heartbeat_ns, "interval of heartbeats to every peer"),
            ("probe", self.probe_ns, "with another cluster's membership: interval of asking whether a corrald runs"),
            ("late", self.late_ns, "a node that wakes this much too late was stalled, and does not blame its peers"),
            ("lease", self.lease_ns, "services may act this long after the sending of a heartbeat a quorum has echoed"),
            ("guard", self.guard_ns, "services of a new view wait this long after the last echo to a lost member"),
            ("quiet", self.guard_ns, "after a start that no clean stop preceded a node neither votes nor echoes"),
            ("settle", self.settle_ns, "a node that appeared waits this long for others that appear with it"),
            ("lull", self.lull_ns, "a node joins this long after a fence agent, unless the next member's agent begins"),
            ("form", self.form_ns, "the first view waits this long for configured nodes not seen yet"),
            ("rejoin", self.rejoin_ns, "the first quorum after an outage waits at most this long for late members"),
            ("phase", self.phase_ns, "a member that does not answer in an agreement for this long is asked again"),
            ("retry", self.retry_ns, "first pause after a failed agreement; doubled up to detect"),
            ("wait", self.wait_ns, "a node that may not join yet asks again after this long"),
            ("patience", self.patience_ns, "a coordinator that proposes nothing for this long is passed over"),
            ("reprieve", self.reprieve_ns, "a view without a node whose state disk may be back waits this long for it"),
            ("disk", self.disk_ns, "a node whose state disk is silent for this long is left out if there is a quorum"),
            ("shaky_after", self.shaky_after_ns, "a link with a gap or a round trip this long counts against its ends"),
            (
                "shaky_for",
                self.shaky_for_ns,
                "it counts for this long; the node with the most such links is the suspect",
            ),
        ]


@final
class Awake:
    """Measures the time in which this node ran, for an engine that waits for its peers. If this node or the whole
    machine was stalled, the peers are not blamed for missing messages of that time."""

    def __init__(self, timing: Timing, now: Instant) -> None:
        self._timing = timing
        self._lost: Nanoseconds = 0
        self._stepped_at: Instant = now

    def deadline(self, due: Instant) -> Instant:
        """Returns when to call the engine for a deadline in this time. That is at least once per heartbeat interval, so
        that a stall shows."""
        return due if due == FOREVER else min(due, self._stepped_at + self._timing.heartbeat_ns) + self._lost

    def step(self, now: Instant, deadline: Instant) -> Instant:
        """Converts `now` to this time. `deadline` is the time at which the engine should have been called."""
        late = now - deadline
        if late > self._timing.late_ns:
            self._lost += late
        self._stepped_at = now - self._lost
        return self._stepped_at
