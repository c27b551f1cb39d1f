"""The verdict about snapshots with one fault each, its metrics, and `corral health` without a cluster."""

import asyncio
import json
import os
import re
import shlex
import subprocess
from pathlib import Path

import msgspec
import pytest
from click.testing import CliRunner
from msgspec.structs import replace

from corral.api.dlm import EX, WaitInfo
from corral.asking import silence
from corral.base import causes
from corral.base.errors import ClusterError
from corral.base.ids import MemberId
from corral.base.text import printable, shell_word
from corral.base.time import SECOND
from corral.cli.main import main
from corral.corrald.hostmounts import RealHostMounts
from corral.guests.pure.records import NAME, Finding, Host
from corral.guests.pure.status import GuestStatus, HostStatus, pack
from corral.ipc import answers
from corral.ipc.answers import DiskWait, FenceSetup, FenceTable, LongLockWait, ParticipantState, StandingDeadlock
from corral.ipc.condition import (
    Absence,
    ChangeLoss,
    DeadLoop,
    FileCondition,
    FileState,
    KeptStatus,
    KnownDatastore,
    LunState,
    MountCondition,
    MountReturn,
    MountState,
    PageLoss,
    ProxmoxStorages,
    QuotaUse,
    Removal,
    ReturnWait,
    ScrubResult,
    StateFailure,
    StateSpace,
    TrimState,
    UnsafeStorage,
    waiting_condition,
)
from corral.ipc.disks import MountDisk
from corral.ipc.freezes import Freeze, FreezeState
from corral.ipc.restart import WaitingMount, WaitKind
from corral.ipc.votes import VoteState
from corral.localcluster.cluster import LocalCluster
from corral.localcluster.layout import Layout, make
from corral.monitor import metrics
from corral.monitor.health import Thresholds, verdict_of
from corral.monitor.metrics.health import health_families
from corral.monitor.silent import unreachable
from corral.monitor.snapshot import NotKnown
from corral.monitor.status import remedy_for
from corral.monitor.verdict import CheckCode, Health, Verdict
from corral.mount import processes
from corral.real.installation import LocalNode, local_node_of
from corral.snapshots.replicas.results import Replica
from tests.support.verdicts import INSTALLATION, MOUNT, NOW, snapshot_of, state_of, with_votes

GONE = NotKnown(answers.NO_LINK)
DEAD = replace(MOUNT, state=MountState.DEAD, reason="it was killed", since=NOW)
RESTARTING = WaitingMount(WaitKind.RESTART, "/srv/data", "/dev/sdb", "rw", "data", NOW - 9, NOW + 111, log="/log")
FAILED = replace(RESTARTING, kind=WaitKind.FAILURE, grace_ends=0, reason="it was killed")
REFUSED = {"attempts": 2, "error": "no journal is free"}

RESTART = "corral node restart"
OUTSIDE = {"outside_ports": [answers.OutsidePort(8, "mount /a", "b:4000")]}  # Only a restart of the node mends this.


def on_2(**fields):
    return snapshot_of({2: state_of(2, **fields)})


FREEZE = Freeze(id="1", state=FreezeState.FROZEN, node=1, user="root", program="backup", begun=0, ends=60)


def versions(*numbers, coming=None):
    views = ({"config_version": number, "config_coming": coming} for number in numbers)
    return snapshot_of({node: state_of(node, view=view) for node, view in enumerate(views, 1)})


def with_file(state, **fields):
    return on_2(condition={"config_file": FileCondition(state, "/etc/corral/cluster.toml", **fields)})


def mounted(mount=MOUNT, **fields):
    return on_2(condition={"mounts": (replace(mount, **fields),)})


DATA = KnownDatastore("data", "/dev/sdb", "/srv/data")
STOPPED = replace(DATA, stopped=True)
MISSING = MountCondition(state=MountState.MISSING, mountpoint="/srv/data", device="/dev/sdb", in_fstab=True)
NO_LUN = replace(MISSING, lacks_device=True)
START = "corral datastore start data"


def with_datastore(*mounts, datastore=DATA, view=None, **facts):
    """Returns a snapshot in which node 2 has these mounts."""
    states = {node: state_of(node, condition={"datastores": (datastore,)}) for node in (1, 3)}
    states[2] = state_of(2, view=view, condition={"datastores": (datastore,), "mounts": mounts, **facts})
    return snapshot_of(states)


def with_guest(
    state="running", problem="", is_fresh=True, records="data", third=MOUNT, finding=None, is_new=True, **fields
):
    """Nodes 1 and 2 have 4 GiB for guests, and node 2 has one."""

    def condition(node, *guests):
        host = Host(node, "boot", 1, 4 << 30, problem=problem * (node == 2), has_records=True)
        host = replace(host, records=records if node == 2 else "data", plans_restores=is_new or node != 2)
        host = replace(host, findings=(finding,) if finding and node == 2 else ())
        return {"statuses": (KeptStatus(NAME, pack(HostStatus(host, 7, guests)), is_fresh or node == 1),)}

    guest = GuestStatus("it's <b>", state, 2, **fields)
    conditions = {1: condition(1), 2: condition(2, guest), 3: {"mounts": (third,)}}
    return snapshot_of({node: state_of(node, condition=each) for node, each in conditions.items()})


def without_3(*absences, **fields):
    """Node 2 alone knows about it, as after a restart of node 1."""
    return snapshot_of({2: state_of(2, (1, 2), condition={"absences": absences}, **fields), 3: GONE}, (1, 2))


def suspecting_3(snapshot):
    membership = msgspec.structs.replace(snapshot.membership, suspect=answers.Suspicion(3, [1, 2], 1, 10.0))
    snapshot.nodes[1] = msgspec.structs.replace(snapshot.nodes[1], membership=membership)
    return snapshot


def waiting(cause, **view):
    return {"waits_for": cause.phrase(), "cause": causes.packed(cause), **view}


def victim(cause, failures):
    pending = answers.PendingVictim(3, 1, 2, "power", False, failures, "", cause.sentence(), causes.packed(cause))
    return without_3(Absence(3, 1, False, NOW), fencing={"victims": [pending]})


def spare_down(*peers):
    def links(peer):
        return [
            answers.NetworkLink(link=number, source="a:1", address="b:1", priority=0, state=state, used=not number)
            for number, state in enumerate(("up", "down" if peer in peers else "up"))
        ]

    return on_2(view={"nodes": [replace(each, links=links(each.id)) for each in state_of(2).membership.nodes]})


def measured(links):
    """`links` has the fields of the link from one node to another."""
    good = answers.NetworkLink(
        link=0, source="a:1", address="b:1", priority=0, state="up", used=True, small_packets="pass"
    )

    def state(node):
        peers = state_of(node).membership.nodes
        nodes = [replace(each, links=[replace(good, **links.get((node, each.id), {}))]) for each in peers]
        return state_of(node, view={"nodes": nodes})

    return snapshot_of({node: state(node) for node in (1, 2, 3)})


LOSSY, NARROW = {"small_packets": "lost", "recent_loss": 0.1}, {"large_packets": "lost", "large_size": 8972}


def ends(**installation):
    return on_2(condition={"installation": replace(INSTALLATION, **installation)})


def lock_wait(seconds, group="dlm:orders"):
    return LongLockWait(group, 7, WaitInfo(MemberId(2, 1, 1), 1, 1, b"x", EX, None, seconds * SECOND))


def failed(snapshot, **thresholds):
    return [(check.code, check.node) for check in verdict_of(snapshot, Thresholds(**thresholds)).checks]


ALONE = state_of(1, (1,), view=waiting(causes.NoQuorum(1, 3, 2), quorate=False, active=False))
RECOVERY = waiting(causes.RecoveryPending("gfs:data", (2,)))
BARE = VoteState(present=2, expected=3, needed=2, may_fail=0)
NEW = {"votes": 0, "withheld_votes": 1, "state": "NEVERUP"}
STANDBY = {"standby": True}
# The code, the snapshot, the node of the worst check, and the command of its next step.
DU = "du -xhd 1 --exclude=.snapshots /srv/data | sort -h"
FAULTS = [
    ("NO_QUORUM", snapshot_of({1: ALONE, 2: GONE, 3: GONE}), 1, "corral cman status"),
    ("FENCE_BLOCKED", victim(causes.FenceRetry(3, "no route", 1.0), 2), 3, "corral fence ack 3"),
    ("FENCE_BLOCKED", victim(causes.FenceOperator(3), 0), 3, "corral fence ack 3"),
    ("NODE_FAILED", victim(causes.FenceAgent(3, "power", "fence_apc", 1.0), 0), 3, "systemctl start corrald"),
    ("NODE_FAILED", suspecting_3(without_3(Absence(3, 1, False, NOW))), 3, "corral cman join"),
    ("NODE_STOPPED", without_3(Absence(3, 1, True, NOW)), 3, "systemctl start corrald"),
    ("NODE_ABSENT", without_3(), 3, "systemctl start corrald"),
    ("NODE_ABSENT", snapshot_of(members=(1, 2)), 3, "corral cman status"),
    ("NODE_ABSENT", with_votes(without_3(), gamma={"state": "NEVERUP"}), 3, "systemctl start corrald"),
    ("NODE_ABSENT", with_votes(without_3(), gamma=NEW | {"state": "DOWN"}), 3, "systemctl start corrald"),
    ("NODE_NOT_JOINED", with_votes(without_3(), gamma=NEW), 3, "systemctl start corrald"),
    ("QUORUM_AT_RISK", with_votes(without_3(), BARE, gamma=STANDBY), None, "systemctl start corrald"),
    ("FENCE_BLOCKED", with_votes(victim(causes.FenceOperator(3), 0), gamma=STANDBY), 3, "corral fence ack 3"),
    ("NODE_NOT_KNOWN", snapshot_of({2: NotKnown(answers.NO_ANSWER)}), 2, "corral status"),
    ("MOUNT_DEAD", mounted(DEAD, in_fstab=True), 2, "mount /srv/data"),
    ("MOUNT_DEAD", mounted(DEAD, mountpoint="/a b", options="ro"), 2, "corral gfs mount /dev/sdb '/a b' -o ro"),
    ("MOUNT_DEAD", mounted(DEAD, namespace_pid=9), 2, "nsenter --mount --target 9 corral gfs mount /dev/sdb /srv/data"),
    ("MOUNT_DEAD", mounted(DEAD, waiting=replace(FAILED, error=causes.HELD), in_fstab=True), 2, "mount /srv/data"),
    ("MOUNT_DEAD", with_datastore(replace(DEAD, waiting=replace(FAILED, error=causes.HELD))), 2, START),
    ("MOUNT_DEAD", mounted(DEAD, waiting=FAILED), 2, "corral status"),
    ("MOUNT_DEAD", mounted(DEAD, waiting=replace(FAILED, **REFUSED)), 2, "tail /log"),
    ("MOUNT_RESTARTING", mounted(state=MountState.STARTING, waiting=RESTARTING), 2, "corral status"),
    ("MOUNT_RESTARTING", mounted(state=MountState.STARTING, waiting=replace(RESTARTING, **REFUSED)), 2, "tail /log"),
    ("PROGRAMS_BARRED", mounted(barred=(7, 8)), 2, "ps -f -p 7,8"),
    ("PROGRAMS_BARRED", mounted(nfsd_barred=True), 2, "systemctl restart nfs-server"),
    ("LOOP_DEVICE_DEAD", mounted(dead_loops=(DeadLoop("/dev/loop3", "/srv/data/a"),)), 2, "losetup -d /dev/loop3"),
    ("MOUNT_WITHDRAWN", mounted(DEAD, state=MountState.WITHDRAWN), 2, "corral gfs mount /dev/sdb /srv/data"),
    ("DISK_SILENT", on_2(disks=[MountDisk("data", 70, "/dev/sdb", waited_ns=6 * SECOND)]), 2, "dmesg | tail -n 40"),
    ("MOUNT_NOT_ANSWERING", mounted(state=MountState.NOT_ANSWERING), 2, "kill -CONT 70"),
    (
        "MOUNT_NOT_ANSWERING",
        mounted(state=MountState.NOT_ANSWERING, stalled_seconds=9),
        2,
        "grep . /proc/70/task/*/stack",
    ),
    ("MOUNT_MISSING", mounted(state=MountState.MISSING, in_fstab=True), 2, "mount /srv/data"),
    ("MOUNT_MISSING", mounted(state=MountState.MISSING, in_fstab=True, mountpoint="/a\nb"), 2, r"mount $'/a\012b'"),
    ("MOUNT_MISSING", mounted(NO_LUN), 2, "mount /srv/data"),
    ("MOUNT_MISSING", with_datastore(MISSING), 2, START),
    ("MOUNT_MISSING", with_datastore(replace(MISSING, mountpoint="/behind/a/link")), 2, START),
    ("MOUNT_MISSING", with_datastore(replace(MISSING, device="/dev/sdc", mountpoint="/b")), 2, "mount /b"),
    ("MOUNT_MISSING", with_datastore(MISSING, view={"active": False}), 2, "corral cman status"),
    ("MOUNT_MISSING", with_datastore(NO_LUN, view={"active": False}), 2, START),
    ("MOUNT_DEAD", with_datastore(replace(DEAD, waiting=FAILED, lacks_device=True)), 2, START),
    ("DATASTORE_STOPPED", with_datastore(datastore=STOPPED), None, START),
    ("PROXMOX_STORAGE_LOST", with_datastore(MOUNT, proxmox=ProxmoxStorages(("data",))), None, START),
    (
        "PROXMOX_STORAGE_UNSAFE",
        with_datastore(MOUNT, proxmox=ProxmoxStorages(unsafe=(UnsafeStorage("data", "old", "has the type nfs"),))),
        None,
        "",
    ),
    ("NOT_CHECKED", with_datastore(MOUNT, proxmox=ProxmoxStorages(error="no")), 2, "systemctl status pve-cluster"),
    ("NOT_COMPILED", ends(uncompiled_prefix="/opt/corral"), 2, "corral upgrade"),
    ("STATE_NOT_WRITABLE", ends(state_failure=StateFailure("/state", "Read-only")), 2, "dmesg | tail -n 40"),
    ("FILESYSTEM_DAMAGED", mounted(damaged_blocks=1), 2, "corral gfs fsck /dev/sdb"),
    ("FILESYSTEM_DAMAGED", mounted(marked_damaged=True), 2, "corral gfs fsck /dev/sdb"),
    ("FILESYSTEM_DAMAGED", mounted(damaged_journal="journal 1: a commit"), 2, "corral gfs fsck /dev/sdb"),
    ("SYNC_IMPAIRED", mounted(sync_lack="syncfs does nothing there"), 2, "fuser -vm /srv/data"),
    ("KERNEL_LACKS_LOCK", mounted(kernel_lack="the mount cannot open its files by handle"), 2, "uname -r"),
    ("DIRECT_IO_SLOW", mounted(threads_off="it cannot start a thread"), 2, RESTART),
    ("DIRECT_IO_SLOW", mounted(direct_off="there is no memory", in_fstab=True), 2, "mount /srv/data"),
    ("CHANGES_LOST", mounted(lost_changes=ChangeLoss(NOW, 3)), 2, "corral gfs ack /srv/data"),
    ("MAPPED_WRITES_LOST", mounted(lost_pages=PageLoss(1, "/array (inode 7)", "Disk quota exceeded")), 2, ""),
    ("CLONES_TAKE_TURNS", mounted(takes_turns=True), 2, "corral gfs enable-parking /srv/data"),
    ("DISCARD_FAILED", mounted(discard_error="the host is full"), 2, "corral gfs trim /srv/data"),
    ("PATH_LOST", mounted(lun=LunState(paths=2, working_paths=1)), 2, "corral gfs check-device /dev/sdb"),
    ("GUEST_HOOK_FAILS", with_guest(finding=Finding("hook", "libvirt cannot run the hook")), 2, ""),
    ("GUEST_DOWN", with_guest("failed", why="it has crashed"), None, "corral guest start -- " + shell_word("it's <b>")),
    ("GUEST_DOWN", with_guest("waiting", why="it may still run"), None, "corral guest list"),
    ("GUEST_NOT_PROTECTED", with_guest(risk="a block job runs"), 2, "corral guest list"),
    ("GUEST_HOST_UNFIT", with_guest(problem="it has no watchdog"), 2, "journalctl -e -u 'corral-guests@*'"),
    ("GUEST_HOST_UNFIT", with_guest(is_fresh=False), 2, "journalctl -e -u 'corral-guests@*'"),
    ("GUEST_HOST_UNFIT", with_guest(records="other"), 1, "journalctl -e -u 'corral-guests@*'"),
    (
        "GUEST_HOST_UNFIT",
        with_guest(third=replace(MOUNT, options="lost=kill")),
        3,
        "journalctl -e -u 'corral-guests@*'",
    ),
    ("GUEST_DOWN", with_guest(finding=Finding("paused", "no space", ("it's <b>",))), None, "corral guest list"),
    (
        "GUEST_STATES_UNKNOWN",
        replace(snapshot_of(), permanent={"corral:guests:records": b'{"datastore": "data", "guests": 2}'}),
        None,
        "journalctl -e -u 'corral-guests@*'",
    ),
    ("GUEST_NOT_PROTECTED", with_guest(hosts=(2,)), 2, "corral guest list"),
    ("GUEST_NOT_PROTECTED", with_guest("stopped", hosts=(9,)), None, "corral guest list"),
    ("GUEST_NOT_PROTECTED", with_guest(finding=Finding("risk", "libvirt would end it")), 2, "corral guest list"),
    ("GUEST_CANNOT_START", with_guest(finding=Finding("start", "its secret is missing", ("it's <b>",))), 2, ""),
    ("GUEST_CANNOT_MIGRATE", with_guest(finding=Finding("send", "its medium is missing", ("it's <b>",))), 2, ""),
    ("GUEST_CANNOT_MIGRATE", with_guest(finding=Finding("receive", "another CPU", ("it's <b>",))), 2, ""),
    ("GUEST_CANNOT_MIGRATE", with_guest(finding=Finding("unreached", "Permission denied", node=1)), 2, ""),
    ("NOT_CHECKED", with_guest(finding=Finding("unchecked", "no answer")), 2, "journalctl -e -u 'corral-guests@*'"),
    ("GUEST_HOST_UNFIT", with_guest(is_new=False), 2, "systemctl try-restart 'corral-guests@*'"),
    ("GUEST_MISPLACED", with_guest(hosts=(1,)), 2, "corral guest migrate -- " + shell_word("it's <b>")),
    ("GUEST_EDIT_KEPT", with_guest(finding=Finding("edit", "/var/lib/web.xml", ("web",))), 2, "rm /var/lib/web.xml"),
    (
        "GUEST_SNAPSHOT_FAILED",
        with_guest(finding=Finding("snapshot", "it is full", ("web",))),
        2,
        "corral snapshot list --quick -- web",
    ),
    *(
        (
            "GUEST_REPLICA_LATE",
            with_guest(replicas=(Replica("b:/r", *fields, 60, doubt=""),)),
            2,
            shlex.join(("corral", "snapshot", "send", "--", "it's <b>", "b:/r")),
        )
        for fields in ((0, ""), (int(NOW) - 1100, ""), (int(NOW), "it is full"))
    ),
    *(
        (
            "GUEST_REPLICA_DOUBTED",
            with_guest(replicas=(Replica("b:/r", int(NOW), "", 60, *fields),)),
            2,
            shlex.join(("corral", "snapshot", "verify", "--", "it's <b>", "b:/r")),
        )
        for fields in ((0, "unread"), (int(NOW) - 9, "damaged"), (0, "unchecked"), (0, "of a later release"))
    ),
    *(
        (
            "GUEST_REPLICA_DOUBTED",
            with_guest(replicas=(Replica("b:/r", int(NOW), "", 60, *fields),)),
            2,
            shlex.join(("corral", "snapshot", "verify", "--", "it's <b>", "b:/r")),
        )
        for fields in ((), (int(NOW) - 15 * 86400, ""))  # A released host has sent it, or no host asks any more.
    ),
    (
        "GUEST_REPLICA_DOUBTED",
        with_guest(replicas=(Replica("b:/r", int(NOW), "", 60, doubt="partial"),)),
        2,
        shlex.join(("corral", "snapshot", "send", "--", "it's <b>", "b:/r")),
    ),
    (
        "GUEST_MOVE_UNFINISHED",
        with_guest(finding=Finding("move", "it is full", ("web",))),
        2,
        "corral guest move --abort -- web",
    ),
    (
        "NOTICE_FAILED",
        on_2(condition={"statuses": (KeptStatus("corral:notices", b'{"sent":{"since":0},"error":"no mail"}', True),)}),
        2,
        "systemctl restart corral-notify",
    ),
    ("GUEST_MEMORY_LOW", with_guest(memory=5 << 30), 2, "corral guest list"),
    ("NOT_CHECKED", on_2(condition={"statuses": (KeptStatus("backup", b"", False),)}), 2, ""),
    ("LUN_SLOW", mounted(lun=LunState(500, 0.1, 0.3)), 2, "corral top images"),
    ("QUOTA_NEARLY_FULL", mounted(fullest_quota=QuotaUse("user", 7, 90)), None, "corral gfs quota list /srv/data"),
    ("CLOCK_DIFFERS", snapshot_of({2: state_of(2, condition={"now": NOW - 10})}), 2, "timedatectl"),
    (
        "MTU_DIFFERS",
        snapshot_of(
            {
                node: state_of(node, condition={"installation": replace(INSTALLATION, mtus={0: 1500, 1: mtu})})
                for node, mtu in ((1, 9000), (2, 1500))
            }
        ),
        2,
        "ip address",
    ),
    ("FILESYSTEM_FULL", mounted(free_bytes=0), None, DU),
    ("TRIM_FAILED", mounted(trim=TrimState(NOW, NOW, "no discard")), None, "corral gfs scrub --due /srv/data"),
    ("TRIM_FAILED", mounted(trim=TrimState(NOW - 15 * 86400)), None, "corral gfs scrub --due /srv/data"),
    ("SCRUB_FOUND_BAD_BLOCKS", mounted(scrub=ScrubResult(NOW, rewritten=1)), None, "corral gfs scrub /srv/data"),
    ("SCRUB_OVERDUE", mounted(scrub=ScrubResult(NOW - 36 * 86400)), None, "corral gfs scrub /srv/data"),
    ("SCRUB_OVERDUE", mounted(scrub=ScrubResult(), since=NOW - 36 * 86400), None, "corral gfs scrub /srv/data"),
    ("FILESYSTEM_CAN_GROW", mounted(spare_bytes=1 << 30), None, "corral gfs grow /srv/data"),
    ("FILESYSTEM_FROZEN", mounted(freeze=FREEZE, waited_seconds=9), None, "corral gfs thaw /srv/data"),
    ("FILESYSTEM_NEARLY_FULL", mounted(free_bytes=100 << 20), None, DU),
    (
        "PORT_CLOSED",
        on_2(view={"closed_ports": [causes.ClosedPort("dlm:a", 2, 3, "c:7401", "")]}),
        3,
        "nft list ruleset",
    ),
    ("PORT_OUTSIDE_RANGE", on_2(view=OUTSIDE), 2, RESTART),
    ("STORAGE_REFUSED", on_2(fencing={"storage": "no key"}), 2, "corral fence check"),
    ("FENCE_MAY_FAIL", on_2(condition={"fence_problems": ("no agent",)}), 2, "corral fence check"),
    ("LINK_DOWN", spare_down(1, 3), 2, "corral link list"),
    ("LINK_DOWN", spare_down(1), None, "corral link list"),
    ("LINK_LOSES_PACKETS", measured({(1, 2): LOSSY, (2, 3): LOSSY}), 2, "corral link list"),
    ("LINK_LOSES_PACKETS", measured({(1, 2): LOSSY, (3, 2): {"recent_loss": 0.05}}), 2, "corral link list"),
    ("LINK_LOSES_PACKETS", measured({(1, 2): LOSSY, (3, 2): {"recent_loss": 0.01}}), None, "corral link list"),
    ("LINK_LOSES_PACKETS", measured({(1, 2): LOSSY, (2, 3): LOSSY, (3, 1): LOSSY}), None, "corral link list"),
    ("LINK_DROPS_LARGE_PACKETS", measured({(1, 2): NARROW, (3, 2): NARROW}), 2, "corral link list"),
    ("LINK_DROPS_LARGE_PACKETS", measured({(1, 2): NARROW, (2, 1): NARROW}), None, "corral link list"),
    ("CONFIG_DIFFERS", on_2(condition={"config_digests": {"[cman]": "11"}}), 2, ""),
    ("CONFIG_OUTDATED", versions(3, 2, 3), 2, "corral cman status"),
    ("CONFIG_NOT_APPLIED", with_file(FileState.EDITED, keys=("detect",)), 2, "corral config apply"),
    ("CONFIG_NOT_APPLIED", with_file(FileState.INVALID, error="it is not TOML"), 2, "corral config reset"),
    ("CONFIG_NOT_APPLIED", with_file(FileState.FAILED, error="Read-only file system"), 2, ""),
    ("NOT_CHECKED", with_file(FileState.NOT_READ), 2, "journalctl -e -u corrald"),
    ("CERTIFICATE_ENDED", ends(certificate_ends=NOW), 2, ""),
    ("STATE_DISK_LOW", ends(state_disk=StateSpace("/state", 1 << 40, 255 << 20, 0)), 2, "df -h /state"),
    ("STATE_DISK_LOW", ends(state_disk=StateSpace("/state", 1 << 40, 1 << 39, 0, 99)), 2, "df -h /state"),
    ("NODE_FAILED", without_3(Absence(3, 1, True, NOW, "its disk is full")), 3, "systemctl start corrald"),
    ("TRUST_OUTDATED", ends(certificate_problem="/etc/corral/pki cannot be written"), 2, ""),
    ("CERTIFICATE_ENDS_SOON", ends(authority_ends=NOW + 1), 2, ""),
    ("DEADLOCK", on_2(deadlocks=[StandingDeadlock("a cycle")]), 2, "corral explain"),
    ("LONG_WAIT", on_2(lock_waits=[lock_wait(5)]), 2, "corral explain"),
    ("LONG_WAIT", on_2(disk_waits=[DiskWait("data", 70, 3, 6 * SECOND)]), 2, "corral top"),
    ("LONG_WAIT", mounted(waited_seconds=6), 2, "corral explain"),
    ("LONG_WAIT", mounted(state=MountState.STARTING, since=NOW - 6), 2, "corral status"),
    ("LONG_WAIT", on_2(view=RECOVERY, condition={"stopped_seconds": 6}), 2, "corral cman history"),
    ("SUSPENDED", on_2(view=waiting(causes.NoLease(), lease=False)), 2, "corral cman history"),
    ("NOT_CHECKED", on_2(condition={"mounts_error": "it hangs"}), 2, "journalctl -e -u corrald"),
    ("NOT_CHECKED", on_2(fencing={"fence_setup": FenceSetup(False, [], [])}), 2, "journalctl -e -u corrald"),
    ("NOT_CHECKED", mounted(filesystem="other", free_bytes=None), None, ""),
    (
        "NOT_CHECKED",
        on_2(silent=[8], participants=[ParticipantState("2.1", 8, "lock service", [], False, "")]),
        2,
        "journalctl -e -u corrald",
    ),
]


def test_a_single_lossy_pair_names_both_ends():
    (check,) = verdict_of(measured({(3, 2): LOSSY})).checks
    assert re.search(r"of node 2\b.* and node 3\b", check.next_step)


@pytest.mark.parametrize("absences", [(), (Absence(3, 1, True, NOW),)], ids=["absent", "stopped"])
def test_an_absent_node_is_named_with_its_address_and_the_cause_of_its_link(absences):
    snapshot = without_3(*absences)
    nodes = snapshot.membership.nodes
    nodes[2] = replace(nodes[2], address="10.0.0.3:7400", link="down", why=causes.NoHeartbeats().sentence())
    (check,) = verdict_of(snapshot).checks
    assert "there is no link to 10.0.0.3:7400: " in check.cause
    assert "open for UDP" in check.cause


@pytest.mark.parametrize(
    ("state", "words"),
    [
        (TrimState(), "is off; only a datastore on a thin LUN needs it, see `corral datastore trim --help`"),
        (TrimState(error="no discard"), "is off: no discard"),
        (TrimState(NOW), "was turned on 1 minute ago, and none has ended yet"),
        (TrimState(1, NOW - 7200), "is on, and the last one has ended 2 hours ago"),
    ],
)
def test_the_nightly_trim_is_shown(state, words):
    lines = verdict_of(mounted(trim=state)).lines()
    assert lines == ["HEALTH_OK", f"[trim] the nightly trim of filesystem data {words}"]


def test_a_bundled_openssl_is_named_and_is_no_fault():
    status, line = verdict_of(ends(bundled_openssl="OpenSSL 3.6.5")).lines()
    assert status == "HEALTH_OK"
    assert line.startswith("[library] corral uses its bundled OpenSSL 3.6.5 on node 2")


def test_the_last_scrub_is_shown_and_a_new_filesystem_is_healthy():
    never = verdict_of(mounted(scrub=ScrubResult(), since=NOW - 86400))
    step = "root can check its metadata with `corral gfs scrub MOUNTPOINT`"
    assert never.lines() == ["HEALTH_OK", f"[scrub] filesystem data was never scrubbed; {step}"]
    assert verdict_of(mounted(scrub=ScrubResult(NOW - 3 * 86400))).lines()[1:] == [
        "[scrub] the last scrub of filesystem data has ended 3 days ago, with no finding"
    ]
    damaged = verdict_of(mounted(scrub=ScrubResult(NOW, damaged=2), marked_damaged=True))
    assert [check.code for check in damaged.checks] == [CheckCode.FILESYSTEM_DAMAGED]
    assert damaged.scrubs[0].endswith("with 2 damaged blocks")


def test_a_removed_node_is_told_to_stop_and_not_to_start_the_others():
    cause, alone = causes.RemovedNode("it was removed"), state_of(1, (1,), view={"quorate": False})
    here, second, third = alone.membership.nodes
    view = replace(alone.membership, nodes=[here, replace(second, cause=causes.packed(cause), why=cause.error), third])
    (check,) = verdict_of(snapshot_of({1: replace(alone, membership=view), 2: GONE, 3: GONE})).checks
    assert (check.code, check.command) == (CheckCode.NO_QUORUM, "systemctl disable --now corrald")
    assert "was removed" in check.cause
    assert "was removed" in remedy_for(view)


@pytest.mark.parametrize("wait", [RESTARTING, FAILED], ids=["restart", "failure"])
def test_a_waiting_mount_has_one_check_with_its_attempts_and_the_last_error(wait):
    mount = waiting_condition(9, replace(wait, **REFUSED))
    (check,) = verdict_of(mounted(mount)).checks
    assert "2 attempts to start one failed: no journal is free" in check.cause
    assert wait.reason in check.cause


def test_a_restart_is_known_from_the_mounts_that_keep_its_locks():
    keeping = state_of(2, (1, 2), condition={"mounts": (replace(MOUNT, kept_for=(3,)),)})
    checks = verdict_of(snapshot_of({2: keeping, 3: GONE}, (1, 2))).checks
    assert [(each.code, each.node) for each in checks] == [("NODE_ABSENT", 3), ("MOUNT_RESTARTING", 3)]


def test_a_mount_that_waits_is_reported_without_its_corrald(monkeypatch):
    guardians = {9: replace(FAILED, socket="/run/a.sock", **REFUSED), 10: replace(FAILED, socket="/run/b.sock")}
    monkeypatch.setattr("corral.monitor.ownmounts.waiting_mounts", lambda: guardians)
    verdict = unreachable("/run/a.sock", "it does not run")
    assert (verdict.status, [each.code for each in verdict.checks]) == (
        "unknown",
        ["CORRALD_UNREACHABLE", "MOUNT_DEAD"],
    )
    assert "no journal is free" in verdict.checks[1].cause
    assert verdict.checks[1].command == "systemctl start corrald"


def test_a_node_without_a_quorum_advises_neither_a_mount_nor_to_switch_the_other_one_off():
    here = victim(causes.FenceOperator(3), 0).known[2]
    missing = replace(here.condition, mounts=(replace(MOUNT, state=MountState.MISSING, in_fstab=True),))
    here = replace(here, membership=replace(here.membership, quorate=False, active=False), condition=missing)
    checks = {each.code: each for each in verdict_of(snapshot_of({1: here, 2: GONE, 3: GONE})).checks}
    assert "may be the one that works" in checks[CheckCode.FENCE_BLOCKED].next_step
    assert checks[CheckCode.MOUNT_MISSING].command == "corral cman status"


def test_a_datastore_without_its_lun_is_named_with_the_cause():
    assert verdict_of(with_datastore(NO_LUN)).lines()[1:] == [
        "[warning] MOUNT_MISSING: the datastore data is not mounted at /srv/data on node 2 (beta); its device /dev/sdb "
        "is missing",
        "    what to do: present its LUN to node 2 (beta) again, or repair the paths to it, and then mount it: "
        + START,
    ]
    (check,) = verdict_of(with_datastore(replace(MISSING, reason="it is another LUN"))).checks
    assert check.cause.endswith("on node 2 (beta); the last attempt has failed: it is another LUN")
    (check,) = verdict_of(with_datastore(replace(DEAD, lacks_device=True))).checks
    assert re.search(r"\(datastore data\) is dead .*; its device /dev/sdb is missing$", check.cause)


def test_a_stopped_datastore_has_one_check_that_names_the_hosts_with_a_mount():
    def stopped_with(third):
        newest = state_of(2, view={"config_version": 2}, condition={"datastores": (STOPPED,), "mounts": ()})
        behind = {"view": {"config_version": 1, "config_coming": 2}}
        nodes = {
            node: state_of(node, condition={"datastores": (DATA,), "mounts": (mount,)}, **behind)
            for node, mount in ((1, MISSING), (3, third))
        }
        (check,) = verdict_of(snapshot_of(nodes | {2: newest})).checks
        return check

    assert stopped_with(MISSING).cause == "the datastore data is stopped, so no host mounts it, also after a boot"
    check = stopped_with(replace(MOUNT, state=MountState.DETACHED))
    assert check.cause == "the datastore data is stopped, but is still mounted on node 3 (gamma)"
    assert "`corral datastore stop data`" in check.next_step


def test_only_a_host_that_mounts_a_datastore_needs_its_storage():
    assert failed(with_datastore(proxmox=ProxmoxStorages(("data",)))) == []
    assert failed(with_datastore(MOUNT, proxmox=ProxmoxStorages())) == []


@pytest.mark.parametrize(("mounts", "hosts"), [((), "0 of 3, stopped"), ((MOUNT,), "1 of 3, stopped")])
def test_the_list_shows_a_stopped_datastore(monkeypatch, mounts, hosts):
    other = KnownDatastore("other", "/dev/sdc", "/srv/other")
    state = state_of(1, condition={"datastores": (STOPPED, other), "mounts": mounts})

    async def look(_socket):
        return snapshot_of({1: state, 2: GONE, 3: GONE}), {}

    monkeypatch.setattr("corral.cli.monitor.datastores._look", look)
    words = ["--socket", "/nonexistent", "datastore", "list"]
    assert hosts in CliRunner().invoke(main, words).output
    listed = json.loads(CliRunner().invoke(main, [*words, "--json"]).output)["datastores"]
    assert [(each["name"], each["stopped"]) for each in listed] == [("data", True), ("other", False)]


def test_a_healthy_cluster_is_ok():
    assert verdict_of(snapshot_of()) == Verdict(Health.OK)
    assert verdict_of(snapshot_of()).lines() == ["HEALTH_OK"]


@pytest.mark.parametrize(("code", "snapshot", "node", "command"), FAULTS, ids=[fault[0] for fault in FAULTS])
def test_a_fault_fails_its_check(code, snapshot, node, command):
    verdict = verdict_of(snapshot)
    check = verdict.checks[0]
    assert (check.code, check.node, check.command) == (code, node, command)
    assert verdict.status == check.severity == CheckCode(code).severity
    assert check.next_step.endswith(command)
    assert json.loads(json.dumps(msgspec.to_builtins(verdict)))["checks"][0]["code"] == code


def test_the_text_names_the_node_on_which_the_command_runs():
    assert verdict_of(mounted(DEAD, in_fstab=True)).lines() == [
        "HEALTH_ERROR: MOUNT_DEAD (node 2)",
        "[error] MOUNT_DEAD: the mount /srv/data on node 2 (beta) is dead since 2027-01-15 08:00:00 UTC, and programs "
        "get errors there: it was killed",
        "    what to do: on node 2 (beta), mount it again: mount /srv/data",
    ]


def test_facts_below_their_thresholds_are_ok():
    assert failed(on_2(lock_waits=[lock_wait(4)], view=RECOVERY, condition={"stopped_seconds": 4})) == []
    assert failed(mounted(free_bytes=101 << 20)) == []
    assert failed(with_guest(memory=4 << 30)) == failed(with_guest("stopped", memory=5 << 30)) == []
    assert failed(mounted(free_bytes=101 << 20), used_percent=80) == [("FILESYSTEM_NEARLY_FULL", None)]
    assert failed(snapshot_of(), certificate_days=364) == []
    assert len(failed(snapshot_of(), certificate_days=365)) == 6


def test_a_fault_that_all_nodes_see_is_reported_once():
    low = {"mounts": (replace(MOUNT, free_bytes=50 << 20),), "stopped_seconds": 9}
    seen = {"view": RECOVERY, "condition": low, "deadlocks": [StandingDeadlock("a cycle")]}
    cause = causes.RecoveryPending("gfs:data", (2,), causes.RoundBlocked("gfs:data", "a repair"))
    states = {1: state_of(1, **seen), 2: state_of(2, **seen | {"view": waiting(cause)}), 3: state_of(3, **seen)}
    assert failed(snapshot_of(states)) == [("DEADLOCK", 1), ("LONG_WAIT", 2), ("FILESYSTEM_NEARLY_FULL", None)]


def test_a_wait_for_a_lock_of_a_filesystem_is_not_reported_again_as_an_operation():
    snapshot = on_2(lock_waits=[lock_wait(9, "dlm:data")], condition={"mounts": (replace(MOUNT, waited_seconds=9),)})
    assert [check.fields.kind for check in verdict_of(snapshot).checks] == ["lock"]


def test_the_newest_report_about_an_absent_node_counts_and_a_clean_leave_outweighs_a_lost_contact():
    assert failed(without_3(Absence(3, 1, True, NOW), Absence(3, 2, False, NOW))) == [("NODE_FAILED", 3)]
    assert failed(without_3(Absence(3, 2, False, NOW), Absence(3, 2, True, 0))) == [("NODE_STOPPED", 3)]


def test_a_node_that_has_left_counts_as_stopped_while_its_corrald_still_answers():
    ending = state_of(3, view=waiting(causes.GuardPending(), active=False))
    for incarnation, code in ((1, "NODE_STOPPED"), (0, "NODE_ABSENT")):
        here = state_of(1, (1, 2), condition={"absences": (Absence(3, incarnation, True, NOW),)})
        assert failed(snapshot_of({1: here, 3: ending}, (1, 2))) == [(code, 3)]


def test_a_fence_table_that_differs_names_the_odd_node_also_when_that_one_is_asked():
    def compared(node):
        tables = [FenceTable(other, "same" if (other == 1) == (node == 1) else "different") for other in (1, 2, 3)]
        return state_of(node, view={"fence_setup": FenceSetup(True, [], tables)})

    (check,) = verdict_of(snapshot_of({node: compared(node) for node in (1, 2, 3)})).checks
    assert (check.code, check.node, check.fields.part, check.fields.groups) == (
        "CONFIG_DIFFERS", 1, "[fence]", [[2, 3], [1]]
    )  # fmt: skip


def test_a_change_that_is_under_way_fails_no_check():
    assert failed(versions(3, 2, 2, coming=3)) == []
    assert failed(with_file(FileState.NEWER, version=3)) == []


@pytest.mark.parametrize("local", ["", "/tmp/c"])
@pytest.mark.parametrize("members", [(1, 2), (1, 2, 3)], ids=["absent", "silent"])
def test_no_step_restarts_a_node_that_the_quorum_needs(local, members):
    here = state_of(1, members, condition={"installation": replace(INSTALLATION, local_cluster=local)})
    check = verdict_of(snapshot_of({1: here, 2: state_of(2, members, OUTSIDE), 3: GONE})).checks[-1]
    assert check.command == ""
    assert check.next_step.endswith("would cost the quorum now, so first bring back node 3 (gamma)")


@pytest.mark.parametrize(("two_node", "command"), [(True, RESTART), (False, "")])
def test_one_of_two_nodes_restarts_only_if_the_other_continues_alone(two_node, command):
    votes = VoteState(present=2, expected=2, needed=2, may_fail=int(two_node), two_node=two_node)
    pair = {"nodes": state_of(1).membership.nodes[:2], "votes": votes} | OUTSIDE
    snapshot = replace(snapshot_of(), nodes={node: state_of(node, (1, 2), pair) for node in (1, 2)})
    assert [check.command for check in verdict_of(snapshot).checks] == [command, command]


@pytest.mark.parametrize(
    ("nodes", "tie_breaker", "restarts"),
    [
        ({"beta": {"votes": 2}}, None, False),
        ({"beta": {"votes": 2}}, 2, False),
        ({"beta": {"votes": 2}}, 1, True),
        ({"alpha": {"votes": 0}, "gamma": {"votes": 0}}, None, False),
        ({"beta": {"votes": 0}}, None, True),
    ],
)
def test_the_votes_decide_whether_a_step_may_restart_a_node(nodes, tie_breaker, restarts):
    snapshot = with_votes(on_2(view=OUTSIDE), replace(BARE, tie_breaker=tie_breaker), **nodes)
    assert verdict_of(snapshot).checks[0].command == (RESTART if restarts else "")


@pytest.mark.parametrize("stopped", [True, False])
def test_the_absence_of_a_node_on_standby_is_maintenance(stopped):
    verdict = verdict_of(with_votes(without_3(Absence(3, 1, stopped, NOW)), replace(BARE, may_fail=1), gamma=STANDBY))
    assert verdict.lines() == [
        "HEALTH_OK",
        "[maintenance] node 3 (gamma) is on standby, and is not a member; `corral node resume 3` ends that",
    ]


def test_a_loss_of_changes_is_shown_with_its_node_its_time_and_its_files():
    assert verdict_of(mounted(lost_changes=ChangeLoss(86400, 3))).lines() == [
        "HEALTH_OK",
        "[loss] the mount /srv/data on node 2 (beta) has failed at 1970-01-02 00:00:00 UTC with unsynced changes of "
        "3 files; check what programs wrote there in the seconds before",
    ]


@pytest.mark.parametrize(("age", "status"), [(-60, "warning"), (86399, "warning"), (86400, "ok")])
def test_a_loss_of_changes_is_a_warning_for_a_day(age, status):
    verdict = verdict_of(mounted(lost_changes=ChangeLoss(NOW - age, 3)))
    assert (verdict.status, len(verdict.losses)) == (status, 1)


def test_only_the_mounts_that_standby_keeps_away_are_maintenance():
    returning = replace(DEAD, returns=MountReturn(Removal.NODE, ReturnWait.STANDBY))
    for snapshot in (mounted(state=MountState.MISSING), mounted(returning)):
        verdict = verdict_of(with_votes(snapshot, beta=STANDBY))
        assert verdict.status is Health.OK
        assert "node 2 (beta) is on standby; not mounted there: /srv/data" in verdict.maintenance[0]
    assert failed(with_votes(mounted(DEAD), beta=STANDBY)) == [("MOUNT_DEAD", 2)]


def test_a_node_that_only_keeps_its_vote_needs_no_mounts():
    verdict = verdict_of(on_2(condition={"mounts": (MISSING,)}, view=waiting(causes.VoteNeeded((1,), 60))))
    assert verdict.lines() == [
        "HEALTH_OK",
        "[maintenance] node 2 (beta) shuts down, and keeps its vote for the mounts of other nodes; see `corral status`",
    ]


def test_a_witness_needs_no_mounts():
    assert verdict_of(with_votes(mounted(state=MountState.MISSING), beta={"witness": True})) == Verdict(Health.OK)


def test_a_detached_mount_is_no_finding():
    assert failed(mounted(state=MountState.DETACHED)) == []


@pytest.mark.parametrize("word", ["/a b", "/a'b\n1\\n$HOME", "\x1b[31m\u202eä\x85", "/\udcff7"])
def test_a_shell_reads_a_printed_word_as_it_was(word):
    command = printable(f"printf %s {shell_word(word)}")
    assert subprocess.check_output(["bash", "-c", command]) == os.fsencode(word)


def test_a_local_cluster_that_is_down_is_started_with_its_mounts(tmp_path):
    assert unreachable("", "no answer", str(tmp_path)).checks[0].command == f"corral up --dir {tmp_path}"
    Layout(tmp_path).disk.touch()
    assert unreachable("", "no answer", str(tmp_path)).checks[0].command == f"corral up --dir {tmp_path} --mount"


def test_a_local_corrald_that_is_silent_is_continued_and_not_started(tmp_path):
    layout = Layout(tmp_path.resolve())
    layout.config.touch()
    (check,) = unreachable(str(layout.node(2).socket), silence(1)).checks
    assert check.command == f"corral node resume 2 --dir {layout.root}"


def test_fstab_is_read_as_mount_reads_it(tmp_path):
    fstab = tmp_path / "fstab"
    fstab.write_bytes(b'/dev/a /b\\303\\244r corral socket="/s,1",ro\n/dev/b /crlf corral socket="/s,1"\r\n')

    async def look():
        return await RealHostMounts("/s,1", tmp_path / "notes", fstab).look((), ())

    assert [each.path for each in asyncio.run(look()).expected] == ["/bär", "/crlf"]


def test_corrald_finds_the_devices_that_are_missing(tmp_path):
    fstab, devices = tmp_path / "fstab", ("/dev/null", "/dev/disk/by-id/none", "LABEL=data")
    fstab.write_text("".join(f"{device} /{at} corral socket=/s\n" for at, device in enumerate(devices)))

    async def look():
        return await RealHostMounts("/s", tmp_path / "notes", fstab).look((), ())

    assert asyncio.run(look()).missing_devices == {"/dev/disk/by-id/none"}


def test_a_user_without_permission_is_not_told_to_start_anything(monkeypatch, tmp_path):
    def refuse(*_arguments):
        raise PermissionError(13, "Permission denied")

    monkeypatch.setattr("socket.socket.connect", refuse)
    done = CliRunner().invoke(main, ["--socket", str(tmp_path / "socket"), "health", "--json"])
    (check,) = json.loads(done.output)["checks"]
    assert (check["fields"]["denied"], check["command"]) == (True, "")


def test_the_wait_for_a_paused_node_names_the_command_that_continues_it(tmp_path):
    layout, said = Layout(tmp_path), []
    cluster = LocalCluster(layout, make(layout, 1), said.append)
    files = layout.node(1)
    files.pid.parent.mkdir(exist_ok=True)
    process = processes.spawn(["sleep", "600"], log=files.log, pid_file=files.pid)
    try:
        cluster.pause(1)
        os.waitpid(process.pid, os.WUNTRACED)
        with pytest.raises(ClusterError, match="paused"):
            cluster.wait_ready([1], 0)
    finally:
        processes.kill([process])
    assert said == [f"waiting for node 1, which is paused; `corral node resume 1 --dir {tmp_path}` continues it"]


def test_a_local_cluster_has_its_own_commands():
    local = {"installation": replace(INSTALLATION, local_cluster="/tmp/a b")}
    mounts = (replace(DEAD, mountpoint="/tmp/a b/node2/mnt"), DEAD)
    states = {1: state_of(1, (1, 2), condition=local), 2: state_of(2, condition=local | {"mounts": mounts}), 3: GONE}
    assert [check.command for check in verdict_of(snapshot_of(states)).checks] == [
        "corral node start 2 --dir '/tmp/a b' --mount",
        "corral --socket '/tmp/a b/node2/corrald.sock' gfs mount /dev/sdb /srv/data",
        "corral node start 3 --dir '/tmp/a b'",
    ]


def test_corrald_knows_the_layout_of_a_local_cluster(tmp_path):
    layout = Layout(tmp_path.resolve())
    files = layout.node(12)
    assert local_node_of(str(files.socket)) is None
    layout.config.touch()
    assert local_node_of(str(files.socket)) == LocalNode(layout.root, 12, files.socket, files.mount, files.log)


# --- every code has everything ---------------------------------------------------------------------------------------


def samples(verdict):
    return {
        (sample.name, *sample.labels.values()): sample.value
        for family in health_families(verdict)
        for sample in family.samples
    }


@pytest.fixture(scope="module")
def verdicts():
    return [unreachable("/socket", "no answer"), *(verdict_of(fault[1]) for fault in FAULTS)]


@pytest.mark.parametrize("code", CheckCode)
def test_every_code_has_a_test_a_metric_a_rule_and_a_section(code, verdicts):
    verdict = next(verdict for verdict in verdicts if verdict.checks[0].code == code)
    series = "corral_health_check", code, code.severity
    assert samples(Verdict(Health.OK))[series] == 0
    assert samples(verdict)[series] == 1
    assert samples(verdict)["corral_health_status",] == verdict.status.number
    rules = Path(metrics.__file__).with_name("rules.yml").read_text()
    assert re.search(rf'alert: \w+\n +expr: .*corral_health_check.*code="{code}"', rules)
    assert f'code="{code}"' in Path(__file__).with_name("alerts.yml").read_text()
    page = (Path(__file__).parents[3] / "docs/reference/health.md").read_text()
    word = "Not known" if code.severity is Health.UNKNOWN else code.severity.capitalize()
    assert f"\n### {code}\n\n{word}. " in page


def test_the_codes_are_ordered_by_severity_because_the_first_check_gives_the_status():
    numbers = [code.severity.number for code in CheckCode]
    assert numbers == sorted(numbers, reverse=True)


def test_a_metric_has_the_next_step():
    verdict = verdict_of(mounted(DEAD, in_fstab=True))
    assert samples(verdict)["corral_health_step", "MOUNT_DEAD", "2", "mount /srv/data"] == 1


# --- the command -----------------------------------------------------------------------------------------------------


def test_the_status_is_3_when_nothing_is_known(tmp_path):
    for arguments in (["--socket", str(tmp_path / "none"), "health"], ["health", "--dir", str(tmp_path)]):
        done = CliRunner().invoke(main, arguments)
        assert (done.exit_code, done.output.splitlines()[0]) == (3, "HEALTH_UNKNOWN: CORRALD_UNREACHABLE")
    assert json.loads(CliRunner().invoke(main, [*arguments, "--json"]).output)["status"] == "unknown"
    assert CliRunner().invoke(main, ["health", "--used-percent", "101"]).exit_code == 3


@pytest.mark.parametrize(
    ("address", "error", "is_cut_off"),
    [("a:1", "a:1 did not answer", True), ("a:1", "no process listens on a:1", False), ("127.0.0.1:1", "", False)],
)
def test_a_node_that_reaches_no_host_first_doubts_its_own_network(address, error, is_cut_off):
    here = state_of(1, (1,), view={"quorate": False})
    cause = causes.packed(causes.NoConnection(error))
    nodes = [replace(each, address=address, cause=cause) for each in here.membership.nodes]
    here = replace(here, membership=replace(here.membership, nodes=nodes))
    checks = verdict_of(snapshot_of({1: here, 2: GONE, 3: GONE})).checks
    assert [(each.node, each.fields.cut_off) for each in checks[:3]] == [(node, is_cut_off) for node in (1, 2, 3)]


def test_a_node_without_quorum_does_not_report_the_members():
    states = {1: state_of(1, (), view={"quorate": False})}
    assert failed(snapshot_of(states, (2, 3))) == [("NO_QUORUM", 1)]
