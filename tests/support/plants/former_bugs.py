"""Bugs that were mended, each with the change that takes its mend back. `tests/sim/seeds.txt` names them."""

from typing import NamedTuple

from corral.dlm.recovery import Recovery
from corral.gfs.tools.fsck.evidence import lostwrites
from corral.guests.pure import rules
from corral.node.supervision.portcheck import PortTests
from tests.support.engines import keys_pair
from tests.support.gfs.quotas import QuotaWork
from tests.support.plants.source import rewrite


class Bug(NamedTuple):
    """The function `name` of `owner` gets `new` in place of `old`. The error of a seed then matches `caught_by`."""

    caught_by: str
    owner: object
    name: str
    old: str
    new: str

    def plant(self, patch):
        rewrite(patch, self.owner, self.name, self.old, self.new)


BUGS = {
    "awaited_values_are_not_reported": Bug("DLM-9", Recovery, "_send_locks", "self._send_awaited()", "()"),
    "undone_times_count_as_a_lost_write": Bug(
        "CRASH-FSCK", lostwrites, "_is_newer", "differs_only_in_times(logged, dinode)", "False"
    ),
    "a_lost_packet_counts_as_a_firewall": Bug("firewalls", PortTests, "_connect_ns", "CONNECT_MIN_NS", "SECOND"),
    "a_start_is_not_noted_before_its_host_fails": Bug("GUEST-4", rules, "_with_unrecorded_run", "was_running=True", ""),
    "a_source_stays_the_home": Bug("GUEST-4", rules, "_with_unrecorded_run", " or may_have_moved", ""),
    # These two were bugs of a checker and of a workload.
    "allowed_writers_count_as_fenced": Bug("FENCE-14", keys_pair.Host, "go_alone", "pair.barred.discard(self.me)", "0"),
    "a_full_quota_counts_as_a_failure": Bug(
        "the quota of directory", QuotaWork, "_write", "not direct or error.errno != ENOSPC", "True"
    ),
}  # fmt: skip
