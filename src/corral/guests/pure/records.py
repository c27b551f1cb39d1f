"""The record of a protected guest, and the announcement of a host (docs/internals/design/guests.md)."""

from collections.abc import Callable, Collection, Iterable
from enum import StrEnum
from typing import Annotated, Final, NamedTuple

import msgspec

from corral.snapshots.definition import Definition, Obstacle
from corral.snapshots.replicas.results import Replica

NAME: Final = "corral:guests"  # The port and the status have this name.
OFF_PROOFS: Final = ("powered", "manual")  # A fence with one of these proofs has ended the guests too.
OVERLAY: Final = ".overlay"  # `corral guest snapshot` adds this to the name of an image.
PRIORITY_MAX: Final = 100
EVERY_MIN: Final = 10  # These two limit the seconds between scheduled snapshots.
EVERY_MAX: Final = 366 * 86400
TARGETS_MAX: Final = 4
ISOLATION_S: Final = 60  # These three are defaults of `corral guest serve`.
EVACUATION_S: Final = 300
WATCHDOG: Final = "/dev/watchdog"
TAKEN: Final = f"the fencing of this node uses {WATCHDOG}; name a second device with --watchdog"
OUTDATED: Final = "its service corral-guests is older than 0.5.0"
RESTART: Final = "systemctl try-restart 'corral-guests@*'"

# The records have been on these datastores, and are on the last one now. Of two such lists, the longer one is newer.
LocationHistory = Annotated[tuple[str, ...], msgspec.Meta(min_length=1)]


def needs_watchdog(proofs: Collection[str]) -> bool:
    """Returns whether any fence method of a host would leave its guests running. `proofs` has the kind of proof that
    each method gives."""
    return not set(proofs) <= set(OFF_PROOFS)


class Wanted(StrEnum):
    """The desired state of a protected guest."""

    ON = "on"
    STOPPING = "stopping"  # An operator has asked for the end of a guest that still runs.
    OFF = "off"
    FAILED = "failed"  # The guest stays off until an operator starts it.


class End(StrEnum):
    """The reason why the QEMU of a guest has ended on one host."""

    STOPPED = "stopped"  # It was shut down, destroyed or saved on purpose.
    MIGRATED = "migrated"
    CRASHED = "crashed"  # This includes SIGKILL.
    FAILED = "failed"  # It has not started.
    EVACUATED = "evacuated"  # The service has shut it down, because its host shuts down.
    LOST = "lost"  # Its host has failed.
    UNKNOWN = "unknown"


class Runner(msgspec.Struct, frozen=True):
    """An entry in a guest's record for a host on which QEMU may be running the guest. `since` is the time of the start,
    by the clock of that `boot`.

    If the host is isolated, it halts the guest within `ends_after` seconds; 0 means that it does not. `is_watched` is
    False while the service of the host is stopped. `has_successor` is set once a migration to another host has been
    admitted."""

    node: int
    boot: str
    incarnation: int
    since: float
    ends_after: float = 0
    is_watched: bool = True
    is_up: bool = False
    is_incoming: bool = False
    has_successor: bool = False


class Restart(msgspec.Struct, frozen=True):
    """An attempt to start a guest after a failure. `at` is the time of day, which no decision uses."""

    at: int
    source: int
    target: int
    cause: str


class Schedule(msgspec.Struct, frozen=True):
    """A running guest gets a snapshot in each period of `every` seconds. `keep` is a rule of snapshots/retention.py.
    Each snapshot goes to the targets in `send`, with at most `bandwidth` bytes a second unless that is 0."""

    every: Annotated[int, msgspec.Meta(ge=EVERY_MIN, le=EVERY_MAX)]
    keep: Annotated[dict[str, int], msgspec.Meta(min_length=1)]
    send: Annotated[tuple[str, ...], msgspec.Meta(max_length=TARGETS_MAX)] = ()
    bandwidth: Annotated[int, msgspec.Meta(ge=0, le=1 << 50)] = 0


class Restoring(msgspec.Struct, frozen=True):
    """The intent to restore a snapshot whose files are on these datastores. With `is_replacing`, some files of the
    guest may have been replaced, so only a complete restore ends the intent, or the return of all files that
    have left. With `is_new`, the restore has made this record, which is removed if it is undone.

    With `of`, the guest with that UUID is restored, and this one only stays off because it shares a replaced disk."""

    id: str
    datastores: tuple[str, ...]
    is_replacing: bool = False
    is_new: bool = False
    of: str = ""

    @property
    def text(self) -> str:
        return f"{'a disk that it shares' if self.of else 'a snapshot of it'} is being restored"


class MoveOrder(msgspec.Struct, frozen=True):
    """The files of a guest should move `to` a datastore, or to a directory of one. With a `source`, only the files on
    that datastore are meant. At most `bandwidth` bytes are copied in a second, unless that is 0."""

    to: str
    source: str = ""
    bandwidth: Annotated[int, msgspec.Meta(ge=0, le=1 << 50)] = 0


class MovedFile(msgspec.Struct, frozen=True):
    """One file of a move. `old` and `new` begin with the name of their datastore, and the guest opens them by
    `old_name` and `new_name`. `inode` and `size` are the number and the allocated bytes of the old file.

    If a block job copies the file, `disk` is its target, such as vda. `backing` is the backing file of the new image.
    In the last stage, `unused` is the one of both paths that must be removed, if any."""

    old: str
    new: str
    old_name: str
    new_name: str
    inode: int
    size: int
    is_written: bool = True
    disk: str = ""
    backing: str = ""
    unused: str = ""


class Stage(StrEnum):
    """The state of a move."""

    COPYING = "copying"  # The files of a stopped guest are copied.
    MIRRORING = "mirroring"  # Block jobs copy the disks of a running guest.
    SWITCHING = "switching"  # The guest is paused, and its jobs may pivot.
    CLEANING = "cleaning"  # The unused files are removed.


class Moving(msgspec.Struct, frozen=True):
    """The intent to move files of a guest. With `resumes`, the move may have paused the guest."""

    id: str
    stage: Stage
    files: tuple[MovedFile, ...]
    resumes: bool = False


class Guest(msgspec.Struct, frozen=True):
    """The record of a protected guest.

    The libvirt of `home` has the valid definition. While `home` is 0, only the record has it. `starter` is the host
    that is about to start the guest, and `attempts` has the host of each recent start that has followed a crash or a
    failed start. `end` and `reason` describe its last failure, until it runs again.

    Guests with the same `apart` avoid each other. If `hosts` is not empty, the guest may run only there. `returns_to`
    is the host that the guest has left for a maintenance. `destination` is the host that its home has chosen for a
    migration. `recorded_at` is the time of day at which its home has last recorded its state, or 0 if that is unknown.
    It is compared only with the times of files. No host starts the guest while it has `restoring`. `snapshots` has the
    time of day and the name of its last snapshots, and `replicas` the results of its last transfers. Unless
    `captured_at` is 0, the guest has neither run nor been changed since the snapshot of that time. `restored_at` is
    the time of day of its last restore since the schedule was set, or 0. With `autostart`, the guest gets libvirt's
    autostart back when its protection ends."""

    definition: Definition
    home: int
    priority: Annotated[int, msgspec.Meta(ge=0, le=PRIORITY_MAX)] = 0
    wanted: Wanted = Wanted.OFF
    runners: tuple[Runner, ...] = ()
    starter: int = 0
    attempts: tuple[int, ...] = ()
    end: End | None = None
    reason: str = ""
    restarts: tuple[Restart, ...] = ()
    version: int = 0
    apart: str = ""
    hosts: tuple[int, ...] = ()
    returns_to: int = 0
    destination: int = 0
    recorded_at: float = 0
    schedule: Schedule | None = None
    restoring: Restoring | None = None
    moving: Moving | None = None
    snapshots: tuple[tuple[int, str], ...] = ()
    replicas: tuple[Replica, ...] = ()
    captured_at: int = 0
    restored_at: int = 0
    autostart: bool = False

    @property
    def uuid(self) -> str:
        return self.definition.uuid

    @property
    def name(self) -> str:
        return self.definition.name

    @property
    def targets(self) -> tuple[str, ...]:
        return self.schedule.send if self.schedule else ()

    @property
    def is_pinned(self) -> bool:
        """Returns whether `hosts` names just the host that has the guest. After a restore or a move, that host has not
        taken the definition yet."""
        return len(self.hosts) == 1 and self.home in (0, *self.hosts)

    @property
    def obstacle(self) -> str:
        """Returns the reason why no service may start the guest, or "". A tie to a host is none for a pinned guest. It
        stays in the definition, so that it counts again after a change of `hosts` (GUEST-4)."""
        return self.definition.doubt if self.is_pinned else self.definition.obstacle

    @property
    def images(self) -> set[str]:
        """Returns the paths of all images that the record names, also those of backups, block jobs and a move."""
        known = self.definition
        moved = (path for each in (self.moving.files if self.moving else ()) for path in (each.old_name, each.new_name))
        disks = *known.disks.values(), *(known.stored_disks or {}).values()
        return {
            *disks,
            *known.backing,
            *known.on_datastores,
            *known.backups,
            *known.running_backup,
            *known.mirrors,
            *moved,
        }

    @property
    def restarts_at_home(self) -> bool:
        """Returns whether a guest with an obstacle may still start where it has its local file."""
        return bool(self.home) and self.definition.obstacle_kind is Obstacle.LOCAL_FILE

    def may_use(self, node: int) -> bool:
        return node in self.hosts or not self.hosts

    def runner_on(self, node: int) -> Runner | None:
        return next((each for each in self.runners if each.node == node), None)

    def runs_only_on(self, node: int) -> bool:
        return [(each.node, each.is_up) for each in self.runners] == [(node, True)]

    def runners_beside(self, node: int) -> tuple[Runner, ...]:
        return tuple(each for each in self.runners if each.node != node)


class Records(NamedTuple):
    """All records by UUID. `damaged` has the error of each record that cannot be read."""

    guests: dict[str, Guest]
    damaged: dict[str, str]

    def disks_beside(self, uuid: str) -> set[str]:
        others = (guest for guest in self.guests.values() if guest.uuid != uuid)
        return {path for guest in others for path in guest.definition.disks.values()}


class ImageList(msgspec.Struct, frozen=True):
    """The images that the running guests of a host were seen to use as their disks, no earlier than the time of day
    `at`. If an overlay or a copy of such an image has not changed since then, the guest has not switched to that file.

    `unprotected` has all files of the host's guests without a record, whether they run or not. It is None if the host
    does not list them, as in version 0.5.0."""

    at: float = 0
    images: frozenset[str] = frozenset()
    unprotected: frozenset[str] | None = None


class Domain(NamedTuple):
    """A guest in the libvirt of this host. `end` is None while it is active. `is_up` is False while an active guest
    starts, ends, is paused for a migration, or is halted. `has_io_error` is set while QEMU pauses it for a failed
    request. `pause` explains any other state in which it does not run, unless a user has paused it (states.py). With
    `can_resume`, it is paused and libvirt could continue it. `has_crashed` refers to its operating system."""

    name: str
    end: End | None
    is_up: bool = False
    memory: int = 0
    has_io_error: bool = False
    pause: str = ""
    can_resume: bool = False
    has_crashed: bool = False
    autostart: bool = False


class GuestReport(msgspec.Struct, frozen=True):
    """The report of a host about its guests, by UUID. The host has asked its libvirt no earlier than `at`. `images` has
    the result of `definition.image_digests` for the present or the last run of each guest. `causes` has the reason for
    which corral has killed a guest."""

    at: float
    active: frozenset[str]
    ends: dict[str, End]
    images: dict[str, frozenset[str]] = {}
    causes: dict[str, str] = {}


# These are the kinds of a Finding. A reader ignores a kind that it does not know.
CANNOT_START: Final = "start"  # The host could not start the guests.
CANNOT_RECEIVE: Final = "receive"  # The host could start the guests, but they could not migrate to it.
CANNOT_SEND: Final = "send"  # The guests could not migrate away from the host.
UNREACHED: Final = "unreached"  # The host cannot connect to the libvirt of another one.
PAUSED: Final = "paused"  # The guests stand still on the host.
UNCHECKED: Final = "unchecked"  # The host could not finish its checks.
NO_SNAPSHOT: Final = "snapshot"  # A scheduled snapshot is overdue, or a restore cannot be completed.
UNFINISHED_MOVE: Final = "move"  # The host cannot end an interrupted move.
AT_RISK: Final = "risk"  # A setting of the host may leave each of its guests off.
HOOK_FAILS: Final = "hook"  # libvirt cannot run the hook, so its restart would end all guests of the host.
KEPT_EDIT: Final = "edit"  # The host has a change of a definition that the record lacks.
UNRESTORED: Final = "it cannot start"  # The text of a NO_SNAPSHOT about a restore begins with these words.


class Finding(msgspec.Struct, frozen=True):
    """A fault that a host has found. It concerns the `guests` with these names, or the other host `node`."""

    kind: str
    text: str
    guests: tuple[str, ...] = ()
    node: int = 0


def is_about_restore(finding: Finding) -> bool:
    return finding.kind == NO_SNAPSHOT and finding.text.startswith(UNRESTORED)


class Host(msgspec.Struct, frozen=True, tag="host"):
    """The state that a host announces to the others. It takes no guests while it has a `problem`, or while `is_away` is
    set for maintenance.

    `memory` is the number of bytes that its protected guests may use together. A host that cannot write the records
    adds its `guest_report`, so that the other hosts record the ends of its guests."""

    node: int
    boot: str
    incarnation: int
    memory: int = 0
    datastores: tuple[str, ...] = ()
    uri: str = ""
    address: str = ""
    problem: str = ""
    is_away: bool = False
    records: str = ""  # The host keeps the records on the datastore of this name.
    has_records: bool = False
    guest_report: GuestReport | None = msgspec.field(default=None, name="testimony")
    version: int = 2  # A service of 0.5.0 gives no guest with a rule to a host that announces less.
    findings: tuple[Finding, ...] = ()
    locations: tuple[str, ...] = msgspec.field(default=(), name="trail")  # This is a `LocationHistory`, or empty.
    plans_restores: bool = False  # Each service from version 0.5.0 on sets this.

    @property
    def takes_guests(self) -> bool:
        return self.has_records and not self.problem and not self.is_away


def with_floor(host: Host) -> Host:
    """Returns the announcement of another service, marked as unable to take guests if it is older than 0.5.0.

    GUEST-12  A service before version 0.5.0 gets no guest, no request and no duty, and no guest migrates away from it.
              Its runners and its guest report count as those of any host, so its guests never run twice.

    Nothing can stop such a service, and its guests go on. So it counts as a host that cannot use the records, and not
    as an absent one."""
    return host if host.plans_restores else msgspec.structs.replace(host, has_records=False, problem=OUTDATED)


def floor_refusal(hosts: Iterable[Host], label: Callable[[int], str]) -> str:
    """Returns a sentence with the next step if any of these hosts has a service before version 0.5.0, or ""."""
    if not (labels := ", ".join(label(each.node) for each in hosts if not each.plans_restores)):
        return ""
    return (
        f"the service corral-guests on {labels} is older than 0.5.0; run `{RESTART}` there, which leaves the guests "
        "running"
    )
