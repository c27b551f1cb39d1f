"""Restarts the guests of libvirt when their host fails (docs/internals/design/guests.md).

This application of corral uses only the public API and `corral.snapshots`, and keeps its state on a datastore.

Each host runs two processes. The *service* starts guests and keeps their state. The *keeper* halts the guests of a host
that has lost the cluster. The package uses these terms:

    record          the file on the datastore with the definition and the state of one protected guest
    runner          an entry in a record for a host on which QEMU may be running the guest
    home            the host on which a guest runs or ran last; only its libvirt has the guest's definition
    starter         the host that is about to start a guest
    obstacle        a sentence in a record that explains why the guest must not be restarted now; it has a kind
    tie             an obstacle that is no doubt about data, such as a local disk; it does not stop a pinned guest
    pinned          limited by its rule to the one host that has it
    copy            the definitions and snapshots of a guest in the libvirt of one host
    guest report    the report of a host about which guests run there, and how the others have ended
    image list      the list of the images that were in use on one host at some time
    record summary  the permanent status with the datastore of the records and their number
    locations       the location history: the datastores on which the records have been, with the present one last
    halted          suspended with SIGSTOP, so that the same QEMU process can continue later
    step            one round in which a service reads the records, asks libvirt, and stores the changes

GUEST-1 to GUEST-12 and MOVE-1 to MOVE-4 are invariants (docs/internals/invariants.md). Imports go down this list, and
other packages use only the programs and the names below.

    programs   `main` starts the `keeper` and the service, and `operations` sends the requests of `corral guest`
    serving    the service: it restarts, migrates and moves guests, and makes and sends their snapshots
    adapters   libvirt, QEMU, the records and the images on the datastores, and the files of this host
    pure       the records, the rules for their changes, and the decisions

The program `hook` imports nothing of corral, so any layer may use it. Installed hooks name its file, and running
keepers name the module `main`, so these two must not move.
"""

# isort: off
from corral.guests.pure.summary import (
    RECORD_SUMMARY, LOST_LUN, UNPROTECTED, RecordSummary, UnprotectedList, decode_summary, is_accounted_for,
    unpack_unprotected,
)  # fmt: skip
from corral.guests.pure.records import (
    CANNOT_RECEIVE, CANNOT_SEND, CANNOT_START, EVACUATION_S, EVERY_MAX, EVERY_MIN, ISOLATION_S, KEPT_EDIT, NAME,
    NO_SNAPSHOT, OUTDATED, PRIORITY_MAX, RESTART, TAKEN, TARGETS_MAX, UNCHECKED, UNFINISHED_MOVE, UNREACHED, WATCHDOG,
    Host, MoveOrder, Schedule, floor_refusal, needs_watchdog, AT_RISK, HOOK_FAILS,
)  # fmt: skip
from corral.guests.pure.status import (
    ACTIVE, NO_SERVICE, GuestStatus, Overview, Unprotected, doubt_about, is_recent, is_reported, overview, unpack,
    without_place,
)  # fmt: skip

__all__ = [
    "ACTIVE", "AT_RISK", "CANNOT_RECEIVE", "CANNOT_SEND", "CANNOT_START", "EVACUATION_S", "EVERY_MAX", "EVERY_MIN",
    "HOOK_FAILS", "ISOLATION_S", "KEPT_EDIT", "LOST_LUN", "NAME", "NO_SERVICE", "NO_SNAPSHOT", "OUTDATED",
    "PRIORITY_MAX", "RECORD_SUMMARY", "RESTART", "TAKEN", "TARGETS_MAX", "UNCHECKED", "UNFINISHED_MOVE", "UNPROTECTED",
    "UNREACHED", "WATCHDOG", "GuestStatus", "Host", "MoveOrder", "Overview", "RecordSummary", "Schedule", "Unprotected",
    "UnprotectedList", "decode_summary", "doubt_about", "floor_refusal", "is_accounted_for", "is_recent", "is_reported",
    "needs_watchdog", "overview", "unpack", "unpack_unprotected", "without_place",
]  # fmt: skip
