"""The verdict about a cluster: its status, and the checks that have failed (docs/reference/health.md).

`health.py` makes it from a snapshot. Codes and the keys of `--json` never change; sentences may.
"""

from enum import StrEnum
from typing import Final

import msgspec

from corral.base.ids import NodeId


class Health(StrEnum):
    """The status of a verdict, and the severity of a check. The position is the exit status of a Nagios plugin."""

    OK = "ok"
    WARNING = "warning"  # programs work, and an operator should look soon
    ERROR = "error"  # programs fail or wait, or a node has failed
    UNKNOWN = "unknown"  # no corrald answers

    @property
    def number(self) -> int:
        return list(Health).index(self)


class CheckCode(StrEnum):
    """The checks. Among those of one severity, causes come before their effects."""

    CORRALD_UNREACHABLE = "CORRALD_UNREACHABLE"
    NO_QUORUM = "NO_QUORUM"
    FENCE_BLOCKED = "FENCE_BLOCKED"
    NODE_FAILED = "NODE_FAILED"
    STORAGE_REFUSED = "STORAGE_REFUSED"
    PORT_CLOSED = "PORT_CLOSED"
    FILESYSTEM_DAMAGED = "FILESYSTEM_DAMAGED"
    DISK_SILENT = "DISK_SILENT"
    MOUNT_DEAD = "MOUNT_DEAD"
    MOUNT_WITHDRAWN = "MOUNT_WITHDRAWN"
    MOUNT_NOT_ANSWERING = "MOUNT_NOT_ANSWERING"
    DEADLOCK = "DEADLOCK"
    FILESYSTEM_FULL = "FILESYSTEM_FULL"
    CERTIFICATE_ENDED = "CERTIFICATE_ENDED"
    GUEST_HOOK_FAILS = "GUEST_HOOK_FAILS"
    GUEST_DOWN = "GUEST_DOWN"
    NODE_NOT_KNOWN = "NODE_NOT_KNOWN"
    NODE_STOPPED = "NODE_STOPPED"
    NODE_ABSENT = "NODE_ABSENT"
    NODE_NOT_JOINED = "NODE_NOT_JOINED"
    QUORUM_AT_RISK = "QUORUM_AT_RISK"
    SUSPENDED = "SUSPENDED"
    STATE_NOT_WRITABLE = "STATE_NOT_WRITABLE"
    DATASTORE_STOPPED = "DATASTORE_STOPPED"
    MOUNT_RESTARTING = "MOUNT_RESTARTING"
    MOUNT_MISSING = "MOUNT_MISSING"
    PROXMOX_STORAGE_LOST = "PROXMOX_STORAGE_LOST"
    PROGRAMS_BARRED = "PROGRAMS_BARRED"
    LOOP_DEVICE_DEAD = "LOOP_DEVICE_DEAD"
    CHANGES_LOST = "CHANGES_LOST"
    MAPPED_WRITES_LOST = "MAPPED_WRITES_LOST"
    STATE_DISK_LOW = "STATE_DISK_LOW"
    FENCE_MAY_FAIL = "FENCE_MAY_FAIL"
    PROXMOX_STORAGE_UNSAFE = "PROXMOX_STORAGE_UNSAFE"
    GUEST_HOST_UNFIT = "GUEST_HOST_UNFIT"
    GUEST_STATES_UNKNOWN = "GUEST_STATES_UNKNOWN"
    GUEST_NOT_PROTECTED = "GUEST_NOT_PROTECTED"
    GUEST_CANNOT_START = "GUEST_CANNOT_START"
    GUEST_CANNOT_MIGRATE = "GUEST_CANNOT_MIGRATE"
    GUEST_MEMORY_LOW = "GUEST_MEMORY_LOW"
    GUEST_MISPLACED = "GUEST_MISPLACED"
    GUEST_EDIT_KEPT = "GUEST_EDIT_KEPT"
    GUEST_SNAPSHOT_FAILED = "GUEST_SNAPSHOT_FAILED"
    GUEST_MOVE_UNFINISHED = "GUEST_MOVE_UNFINISHED"
    GUEST_REPLICA_LATE = "GUEST_REPLICA_LATE"
    GUEST_REPLICA_DOUBTED = "GUEST_REPLICA_DOUBTED"
    NOTICE_FAILED = "NOTICE_FAILED"
    CONFIG_OUTDATED = "CONFIG_OUTDATED"
    LINK_DOWN = "LINK_DOWN"
    MTU_DIFFERS = "MTU_DIFFERS"
    LINK_DROPS_LARGE_PACKETS = "LINK_DROPS_LARGE_PACKETS"
    LINK_LOSES_PACKETS = "LINK_LOSES_PACKETS"
    CLOCK_DIFFERS = "CLOCK_DIFFERS"
    PATH_LOST = "PATH_LOST"
    LUN_SLOW = "LUN_SLOW"
    CONFIG_DIFFERS = "CONFIG_DIFFERS"
    PORT_OUTSIDE_RANGE = "PORT_OUTSIDE_RANGE"
    CONFIG_NOT_APPLIED = "CONFIG_NOT_APPLIED"
    FILESYSTEM_FROZEN = "FILESYSTEM_FROZEN"
    LONG_WAIT = "LONG_WAIT"
    SYNC_IMPAIRED = "SYNC_IMPAIRED"
    KERNEL_LACKS_LOCK = "KERNEL_LACKS_LOCK"
    DIRECT_IO_SLOW = "DIRECT_IO_SLOW"
    CLONES_TAKE_TURNS = "CLONES_TAKE_TURNS"
    NOT_COMPILED = "NOT_COMPILED"
    DISCARD_FAILED = "DISCARD_FAILED"
    SCRUB_FOUND_BAD_BLOCKS = "SCRUB_FOUND_BAD_BLOCKS"
    SCRUB_OVERDUE = "SCRUB_OVERDUE"
    TRIM_FAILED = "TRIM_FAILED"
    FILESYSTEM_NEARLY_FULL = "FILESYSTEM_NEARLY_FULL"
    QUOTA_NEARLY_FULL = "QUOTA_NEARLY_FULL"
    FILESYSTEM_CAN_GROW = "FILESYSTEM_CAN_GROW"
    TRUST_OUTDATED = "TRUST_OUTDATED"
    CERTIFICATE_ENDS_SOON = "CERTIFICATE_ENDS_SOON"
    NOT_CHECKED = "NOT_CHECKED"

    @property
    def severity(self) -> Health:
        if self is CheckCode.CORRALD_UNREACHABLE:
            return Health.UNKNOWN
        return Health.ERROR if self in _ERRORS else Health.WARNING


_ERRORS: Final = frozenset(
    {
        CheckCode.NO_QUORUM,
        CheckCode.FENCE_BLOCKED,
        CheckCode.NODE_FAILED,
        CheckCode.STORAGE_REFUSED,
        CheckCode.PORT_CLOSED,
        CheckCode.FILESYSTEM_DAMAGED,
        CheckCode.DISK_SILENT,
        CheckCode.MOUNT_DEAD,
        CheckCode.MOUNT_WITHDRAWN,
        CheckCode.MOUNT_NOT_ANSWERING,
        CheckCode.DEADLOCK,
        CheckCode.FILESYSTEM_FULL,
        CheckCode.CERTIFICATE_ENDED,
        CheckCode.GUEST_HOOK_FAILS,
        CheckCode.GUEST_DOWN,
    }
)


class HealthCheck(msgspec.Struct, frozen=True, kw_only=True):
    """A check that has failed."""

    code: CheckCode
    severity: Health
    node: NodeId | None  # None if it concerns the cluster or a filesystem
    fields: msgspec.Struct  # the facts from which the sentences were made; their type depends on the code
    cause: str
    next_step: str  # it ends with `command`, if there is one
    command: str = ""  # for a shell


class Verdict(msgspec.Struct, frozen=True):
    """The result of all health checks. `checks` are in the order of their codes, so the worst one is the first.
    `maintenance` has a sentence for each node on standby or in a shutdown, and `scrubs` one for the last scrub of each
    filesystem.
    `losses` has one for each mount that has lost changes in a failure, until that is acknowledged. `trims` has one
    for the nightly trim of each filesystem. `networks` is a documented field of the JSON, and always empty.
    `libraries` has one for each bundled OpenSSL that is in use."""

    status: Health
    checks: tuple[HealthCheck, ...] = ()
    maintenance: tuple[str, ...] = ()
    scrubs: tuple[str, ...] = ()
    losses: tuple[str, ...] = ()
    trims: tuple[str, ...] = ()
    networks: tuple[str, ...] = ()
    libraries: tuple[str, ...] = ()

    def lines(self) -> list[str]:
        """The status with the failed codes and their nodes, and then two lines for each check."""
        nodes: dict[CheckCode, dict[NodeId | None, None]] = {}
        for check in self.checks:
            nodes.setdefault(check.code, {})[check.node] = None
        named = ((code, ", ".join(str(node) for node in each if node)) for code, each in nodes.items())
        failed = "; ".join(f"{code} (node {where})" if where else code for code, where in named)
        lines = [f"HEALTH_{self.status.name}" + (f": {failed}" if failed else "")]
        for check in self.checks:
            lines += [f"[{check.severity}] {check.code}: {check.cause}", f"    what to do: {check.next_step}"]
        lines += [f"[loss] {sentence}" for sentence in self.losses]
        lines += [f"[maintenance] {sentence}" for sentence in self.maintenance]
        lines += [f"[library] {sentence}" for sentence in self.libraries]
        lines += [f"[trim] {sentence}" for sentence in self.trims]
        return [*lines, *(f"[scrub] {sentence}" for sentence in self.scrubs)]
