"""The checks of `corral health`: pure functions from a snapshot to a verdict (docs/reference/health.md).

A fact that is not known fails a check, so the verdict is `ok` only if every member has answered every question.
"""

from collections.abc import Iterable, Iterator, Sequence
from typing import Final, NamedTuple

from msgspec.structs import replace

from corral.api.cman import LOCKSPACE_PREFIX
from corral.base import causes
from corral.base.capabilities import TOO_OLD
from corral.base.ids import NO_VIEW, NodeId
from corral.base.time import SECOND
from corral.base.view import QuorumRecord
from corral.guests import NAME as GUESTS
from corral.ipc.answers import NO_ANSWER, NO_LINK, ConfiguredNode, MembershipState, NodeState
from corral.ipc.condition import (
    Absence,
    FileState,
    KnownDatastore,
    MountCondition,
    MountState,
    NodeCondition,
)
from corral.monitor import delays, findings
from corral.monitor.damage import Damage
from corral.monitor.datastorechecks import check_datastores
from corral.monitor.datastores import configured_datastores
from corral.monitor.findings import HealthFinding
from corral.monitor.guests import check_guests
from corral.monitor.hostchecks import Failed, bundled_openssl, check_hosts
from corral.monitor.linkchecks import check_links
from corral.monitor.losses import ChangesLost
from corral.monitor.notices import check_notices
from corral.monitor.remedies import failed_connections, is_cut_off, removal_of
from corral.monitor.scrubs import last_scrubs
from corral.monitor.snapshot import NotKnown, Snapshot
from corral.monitor.steps import Site
from corral.monitor.trims import last_trims
from corral.monitor.verdict import CheckCode, Health, HealthCheck, Verdict
from corral.snapshots import holding_on

FULL_PERCENT: Final = 99
DAY: Final = 24 * 3600
CLUSTER: Final = 0  # in place of a node


class Thresholds(NamedTuple):
    wait_seconds: int = 5  # from which the log reports a wait for a lock, too
    used_percent: int = 90
    certificate_days: int = 30
    latency_ms: int = 100


DEFAULTS: Final = Thresholds()


def verdict_of(snapshot: Snapshot, thresholds: Thresholds = DEFAULTS) -> Verdict:
    scrubs, trims = list(last_scrubs(snapshot)), list(last_trims(snapshot))
    failed = [
        *_quorum(snapshot),
        *_nodes(snapshot),
        *_versions(snapshot),
        *_margin(snapshot),
        *check_links(snapshot),
        *_configurations(snapshot),
        *_ports(snapshot),
        *_files(snapshot),
        *_damage(snapshot),
        *_freezes(snapshot),
        *_restarts_elsewhere(snapshot),
        *_space(snapshot, thresholds),
        *_spare(snapshot),
        *check_hosts(snapshot, thresholds.used_percent, thresholds.latency_ms),
        *check_datastores(snapshot),
        *check_guests(snapshot),
        *check_notices(snapshot),
        *((code, CLUSTER, last) for code, last in scrubs if code is not None),
        *((code, CLUSTER, last) for code, last in trims if code is not None),
        *(list(_victims(snapshot)) or _services(snapshot, thresholds)),  # a blocked fence is why services wait
        *_program_services(snapshot, thresholds),
        *_deadlocks(snapshot),
    ]
    roles = {each.id: each for each in snapshot.membership.nodes}
    datastores = configured_datastores(snapshot)
    for node, state in snapshot.known.items():
        failed += [
            *_disks(node, state, thresholds),
            *_mounts(node, state, roles.get(node), datastores),
            *_fencing(node, state),
            *_not_checked(node, state),
        ]
        failed += [*_waits(node, state, thresholds), *_certificates(node, state.condition, thresholds)]
    if removal_of(snapshot.membership):
        failed = [*_quorum(snapshot)]  # Its knowledge of the other nodes is outdated.
    installations = {node: state.condition.installation for node, state in snapshot.known.items()}
    local = installations[snapshot.asked].local_cluster
    site = Site(snapshot.names, snapshot.asked, installations, local, _needed(snapshot))
    sentences = tuple(last.note(site) for _, last in scrubs)
    of_trims = tuple(last.note(site) for _, last in trims)
    maintenance, losses = tuple(_maintenance(snapshot, site)), tuple(_losses(snapshot, site))
    verdict = replace(verdict_from(failed, site), libraries=tuple(bundled_openssl(site, installations)))
    return replace(verdict, maintenance=maintenance, scrubs=sentences, losses=losses, trims=of_trims)


def verdict_from(failed: Iterable[tuple[CheckCode, NodeId, HealthFinding]], site: Site) -> Verdict:
    checks = []
    for code, node, finding in sorted(failed, key=lambda each: (list(CheckCode).index(each[0]), each[1])):
        step = finding.next_step(site, node)
        checks.append(
            HealthCheck(
                code=code, severity=code.severity, node=node or None, fields=finding,
                cause=finding.cause(site, node), next_step=str(step), command=step.command,
            )
        )  # fmt: skip
    return Verdict(checks[0].severity if checks else Health.OK, tuple(checks))


def _needed(snapshot: Snapshot) -> dict[NodeId, list[NodeId]]:
    """The nodes whose restart would cost the quorum, each with the nodes that are absent. A silent member counts as
    absent, because it may have failed."""
    silent = {node for node, why in snapshot.not_known.items() if why.code in (NO_ANSWER, NO_LINK)}
    configured = {each.id for state in snapshot.known.values() for each in state.membership.nodes}
    needed = {}
    for node, state in snapshot.known.items():
        others = set(state.membership.members) - silent - {node}
        votes = state.membership.votes
        goes_on = _record_of(state.membership).quorate(others) or (others and votes is not None and votes.two_node)
        if state.membership.quorate and not goes_on:
            needed[node] = sorted(configured - others - {node})
    return needed


def _record_of(view: MembershipState) -> QuorumRecord:
    """Returns the votes in effect. A node whose votes are not known counts with one."""
    voters = tuple((each.id, 1 if each.votes is None else each.votes) for each in view.nodes)
    deciding = () if view.votes is None or view.votes.tie_breaker is None else (view.votes.tie_breaker,)
    return QuorumRecord(NO_VIEW, voters, sum(votes for _, votes in voters), 0, deciding)


def _maintenance(snapshot: Snapshot, site: Site) -> Iterator[str]:
    for each in snapshot.membership.nodes:
        if each.standby:
            state = snapshot.known.get(each.id)
            paused = [m.mountpoint for m in (state.condition.mounts if state else ()) if _waits_for_resume(m)]
            facts = "" if each.member else ", and is not a member"
            facts += f"; not mounted there: {', '.join(paused)}" if paused else ""
            yield f"{site.node(each.id)} is on standby{facts}; `corral node resume {each.id}` ends that"
    for node in (node for node, state in sorted(snapshot.known.items()) if _only_votes(state)):
        yield f"{site.node(node)} shuts down, and keeps its vote for the mounts of other nodes; see `corral status`"


def _only_votes(state: NodeState) -> bool:
    return isinstance(causes.unpacked(state.membership.cause, ""), causes.VoteNeeded)


def _losses(snapshot: Snapshot, site: Site) -> Iterator[str]:
    for node, state in sorted(snapshot.known.items()):
        for mount in state.condition.mounts:
            if mount.lost_changes is not None:
                yield ChangesLost(mount).line(site, node)


def _waits_for_resume(mount: MountCondition) -> bool:
    """Returns whether standby is the reason why this mount is not there."""
    return mount.state is MountState.MISSING or mount.returns is not None or mount.waiting is not None


# --- the cluster -----------------------------------------------------------------------------------------------------


def _quorum(snapshot: Snapshot) -> Failed:
    view = snapshot.membership
    if not view.quorate:
        absent = [node for node in snapshot.not_known if node not in view.members]
        missing = findings.QuorumMissing(absent, view.waits_for, view.cause, removal_of(view) is not None)
        yield CheckCode.NO_QUORUM, snapshot.asked, replace(missing, cut_off=is_cut_off(view))


def _nodes(snapshot: Snapshot) -> Failed:
    members = {snapshot.asked, *snapshot.membership.members}
    links = {each.id: f"{each.address}: {each.why}" for each in snapshot.membership.nodes if each.why}
    reports = [absence for state in snapshot.known.values() for absence in state.condition.absences]
    configured = {each.id: each for each in snapshot.membership.nodes}
    view = snapshot.membership
    stalled = [node for node, cause in failed_connections(view).items() if cause.stalls]
    for node, state in snapshot.nodes.items():
        absence = max((each for each in reports if each.node == node), key=Absence.weight, default=None)
        is_suspect = view.suspect is not None and view.suspect.node == node
        away = findings.NodeAway(
            "absent", link=links.get(node, ""), suspect=is_suspect, stalls=node in stalled, cut_off=is_cut_off(view)
        )
        if node in members:
            if isinstance(state, NotKnown):
                yield CheckCode.NODE_NOT_KNOWN, node, findings.StateNotKnown(state.code, str(state))
        elif node not in configured or configured[node].standby:
            continue  # It was removed while the snapshot was taken, or is away for maintenance.
        elif TOO_OLD in away.link:
            yield CheckCode.NODE_ABSENT, node, findings.NodeBelowFloor()
        elif isinstance(state, NodeState) and state.membership.quorate and not view.quorate:
            continue  # It is a member, and the asked node is the absent one.
        elif isinstance(state, NodeState) and (absence is None or absence.incarnation != state.membership.incarnation):
            # It is joining. The incarnation that has left may answer too, until its corrald has ended.
            yield CheckCode.NODE_ABSENT, node, replace(away, waits_for=state.membership.waits_for)
        elif absence is None and _never_joined(snapshot, configured[node]):
            entry = configured[node]
            yield CheckCode.NODE_NOT_JOINED, node, findings.NodeNotJoined(entry.address, entry.withheld_votes)
        elif absence is None:
            yield CheckCode.NODE_ABSENT, node, replace(away, linked=configured[node].link == "up")
        elif absence.reason:
            yield CheckCode.NODE_FAILED, node, findings.NodeAway("failed", absence.since, reason=absence.reason)
        elif absence.stopped:
            # It may have started again, and be refused for its certificate.
            yield CheckCode.NODE_STOPPED, node, replace(away, state="stopped", since=absence.since, cut_off=False)
        else:
            away = replace(away, state="failed", since=absence.since, fenced=view.active)
            yield CheckCode.NODE_FAILED, node, away if away.stalls else replace(away, link="")


def _never_joined(snapshot: Snapshot, node: ConfiguredNode) -> bool:
    """A node that was added has no vote in effect until it joins."""
    seen = [each.state for state in snapshot.known.values() for each in state.membership.nodes if each.id == node.id]
    return node.votes == 0 and set(seen) == {"NEVERUP"}


def _margin(snapshot: Snapshot) -> Failed:
    """Every other absence fails a check of its own."""
    view = snapshot.membership
    away = [each.id for each in view.nodes if each.standby and not each.member and (each.votes or each.withheld_votes)]
    if away and view.quorate and view.votes is not None and not view.votes.may_fail:
        yield CheckCode.QUORUM_AT_RISK, CLUSTER, findings.QuorumAtRisk(away, view.votes.present, view.votes.expected)


def _victims(snapshot: Snapshot) -> Failed:
    """The member that runs the agent knows most about a failure, so the reports of all members count."""
    blocked = {}
    victims = [victim for state in snapshot.known.values() for victim in state.fencing.victims]
    for victim in sorted(victims, key=lambda each: each.failures):
        needs_operator = isinstance(causes.unpacked(victim.cause, ""), causes.FenceOperator | causes.AbsentNode)
        if victim.failures or needs_operator:
            blocked[victim.node] = victim
    for node, each in blocked.items():
        finding = findings.FenceBlocked(each.fencer, each.failures, each.last_error, each.waits_for, each.cause)
        yield CheckCode.FENCE_BLOCKED, node, replace(finding, quorate=snapshot.membership.quorate)


def _versions(snapshot: Snapshot) -> Failed:
    """The members take a new version a moment apart, so a node that has it in its proposal is not behind."""
    states = {node: state.membership for node, state in snapshot.known.items()}
    newest = max(each.config_version for each in states.values())
    for node, each in states.items():
        if max(each.config_version, each.config_coming or 0) < newest:
            yield CheckCode.CONFIG_OUTDATED, node, findings.OlderConfiguration(each.config_version, newest)


def _files(snapshot: Snapshot) -> Failed:
    """The nodes of a local cluster share one file, which is reported once."""
    local = bool(snapshot.here.condition.installation.local_cluster)
    reported = set()
    for node, state in snapshot.known.items():
        file = state.condition.config_file
        if file is not None and file.state is FileState.NOT_READ:
            yield CheckCode.NOT_CHECKED, node, findings.Unchecked("file", file.path)
        elif file is not None and file.state not in (FileState.CURRENT, FileState.NEWER) and file.path not in reported:
            reported |= {file.path} if local else set()
            yield CheckCode.CONFIG_NOT_APPLIED, node, findings.FileDifference(file)


def _configurations(snapshot: Snapshot) -> Failed:
    """Before the first change, each node has its configuration from its own file."""
    if any(state.membership.config_version for state in snapshot.known.values()):
        return
    parts: dict[str, dict[object, list[NodeId]]] = {}  # the nodes, by part and value
    for node, state in snapshot.known.items():
        for part, digest in state.condition.config_digests.items():
            parts.setdefault(part, {}).setdefault(digest, []).append(node)
    for node, same in _fence_tables(snapshot).items():
        parts.setdefault("[fence]", {}).setdefault(same, []).append(node)
    for part, values in parts.items():
        groups = sorted(values.values(), key=lambda group: (-len(group), group))
        if len(groups) > 1:
            odd = [node for group in groups[1:] for node in group]
            node = odd[0] if len(odd) == 1 and len(groups[0]) > 1 else CLUSTER
            yield CheckCode.CONFIG_DIFFERS, node, findings.ConfigDifference(part, groups)


def _fence_tables(snapshot: Snapshot) -> dict[NodeId, NodeId]:
    """Maps each member to a member with the same table. The digest of a table is secret, so members only compare."""
    found: dict[NodeId, NodeId] = {}
    compared = [each.node for each in snapshot.membership.fence_setup.tables if each.table != "unknown"]
    for node in sorted(compared, key=lambda node: node != snapshot.asked):
        state = snapshot.known.get(node)
        found.setdefault(node, node)
        for each in state.membership.fence_setup.tables if state is not None else ():
            if each.table == "same" and each.node in compared:
                found.setdefault(each.node, found[node])
    return dict(sorted(found.items()))


def _ports(snapshot: Snapshot) -> Failed:
    """Yields one check for each node with a closed port, and one for each process outside the range of its node."""
    closed = {port.target: port for state in snapshot.known.values() for port in state.membership.closed_ports}
    for node, port in sorted(closed.items()):
        yield CheckCode.PORT_CLOSED, node, findings.PortBlocked(port.group, port.source, port.address, port.error)
    for node, state in snapshot.known.items():
        for each in state.membership.outside_ports:
            yield CheckCode.PORT_OUTSIDE_RANGE, node, findings.PortOutside(each.pid, each.purpose, each.address)


def _damage(snapshot: Snapshot) -> Failed:
    """One check for each filesystem, on the node that waits for a journal, or has met the most damaged blocks."""
    mounts = [(node, mount) for node, state in snapshot.known.items() for mount in state.condition.mounts]
    mounts = [(node, mount) for node, mount in mounts if mount.knows_damage]
    mounts.sort(
        key=lambda each: (
            each[1].overwritten,
            bool(each[1].damaged_journal),
            each[1].damaged_blocks,
            each[0] == snapshot.asked,
        )
    )
    for node, mount in {mount.filesystem: (node, mount) for node, mount in mounts}.values():
        yield CheckCode.FILESYSTEM_DAMAGED, node, Damage(mount)


def _freezes(snapshot: Snapshot) -> Failed:
    """Yields one check for each frozen filesystem, with the mountpoint of the asked node if it has one."""
    frozen = {
        mount.filesystem: findings.Frozen(mount.filesystem, mount.freeze, node, mount.mountpoint)
        for node, state in sorted(snapshot.known.items(), key=lambda each: each[0] == snapshot.asked)
        for mount in state.condition.mounts
        if mount.freeze is not None
    }
    for name in sorted(frozen):
        yield CheckCode.FILESYSTEM_FROZEN, CLUSTER, frozen[name]


def _restarts_elsewhere(snapshot: Snapshot) -> Failed:
    """Yields the restarts of which only the mounts of other nodes know."""
    mounts = [mount for state in snapshot.known.values() for mount in state.condition.mounts]
    for node, filesystem in sorted({(node, mount.filesystem) for mount in mounts for node in mount.kept_for}):
        if node not in snapshot.known:
            yield CheckCode.MOUNT_RESTARTING, node, findings.MountRestart(filesystem)


def _space(snapshot: Snapshot, thresholds: Thresholds) -> Failed:
    """A node knows its own changes before the others do, so the least free space counts."""
    filesystems: dict[str, list[findings.LowSpace]] = {}
    for node, state in snapshot.known.items():
        for mount in state.condition.mounts:
            if mount.state is MountState.MOUNTED:
                known = filesystems.setdefault(mount.filesystem, [])
                if mount.size_bytes and mount.free_bytes is not None:
                    space = mount.size_bytes, mount.free_bytes
                    held = holding_on(mount.filesystem, snapshot.permanent)
                    known.append(findings.LowSpace(mount.filesystem, *space, node, mount.mountpoint, held))
    for name, known in sorted(filesystems.items()):
        if not known:
            yield CheckCode.NOT_CHECKED, CLUSTER, findings.Unchecked("space", name)
            continue
        least = min(known, key=lambda each: (each.free_bytes, each.seen_by != snapshot.asked))
        used = 100 * (least.size_bytes - least.free_bytes) / least.size_bytes
        if used >= FULL_PERCENT:
            yield CheckCode.FILESYSTEM_FULL, CLUSTER, least
        elif used >= thresholds.used_percent:
            yield CheckCode.FILESYSTEM_NEARLY_FULL, CLUSTER, least


def _spare(snapshot: Snapshot) -> Failed:
    """Yields one check for each filesystem that can grow. It names the largest device, and prefers a writable mount."""
    mounts = [(node, mount) for node, state in snapshot.known.items() for mount in state.condition.mounts]
    mounts = [(node, mount) for node, mount in mounts if mount.state is MountState.MOUNTED and mount.spare_bytes]
    mounts.sort(key=lambda each: (each[1].spare_bytes, not each[1].read_only, each[0] == snapshot.asked))
    for name, (node, mount) in sorted({mount.filesystem: (node, mount) for node, mount in mounts}.items()):
        yield (
            CheckCode.FILESYSTEM_CAN_GROW,
            CLUSTER,
            findings.SpareSpace(name, mount.spare_bytes or 0, node, mount.mountpoint),
        )


def _services(snapshot: Snapshot, thresholds: Thresholds) -> Failed:
    """All members wait for the same recovery, so it is reported once, for the node that knows the most exact cause."""
    waiting = {
        node: delays.ServicesWait(state.condition.stopped_seconds, view.waits_for, view.cause)
        for node, state in snapshot.known.items()
        if (view := state.membership).quorate and view.waits_for and node in snapshot.membership.members
    }

    def is_cause(node: NodeId) -> bool:
        cause = causes.unpacked(waiting[node].wait, "")
        return not isinstance(cause, causes.RecoveryPending) or cause.here is not None

    long = [node for node, wait in waiting.items() if wait.seconds >= thresholds.wait_seconds]
    suspended = [node for node in waiting if not (view := snapshot.known[node].membership).active or not view.lease]
    if long or suspended:
        node = max(long or suspended, key=lambda node: (is_cause(node), node == snapshot.asked))
        yield CheckCode.LONG_WAIT if long else CheckCode.SUSPENDED, node, waiting[node]


def _program_services(snapshot: Snapshot, thresholds: Thresholds) -> Failed:
    """Yields one check for each service that waits."""
    waits = [(node, wait) for node, state in snapshot.known.items() for wait in state.service_waits]
    for node, delay in delays.service_delays(waits, thresholds.wait_seconds):
        yield CheckCode.LONG_WAIT, node, delay


def _deadlocks(snapshot: Snapshot) -> Failed:
    """Each node of a cycle reports it. The check has the first of these nodes."""
    first = {each.text: node for node, state in reversed(snapshot.known.items()) for each in state.deadlocks}
    for text, node in sorted(first.items()):
        yield CheckCode.DEADLOCK, node, delays.DeadlockFound(text)


# --- one node --------------------------------------------------------------------------------------------------------


def _mounts(
    node: NodeId, state: NodeState, role: ConfiguredNode | None, datastores: Sequence[KnownDatastore]
) -> Failed:
    for mount in state.condition.mounts:
        datastore = next((each for each in datastores if each.has(mount)), None)
        if datastore is not None and datastore.stopped and mount.state is MountState.MISSING:
            continue  # This node has not got the newest configuration yet.
        needs_none = _only_votes(state) or (role is not None and (role.standby or role.witness))
        if not (needs_none and _waits_for_resume(mount)):
            yield from check_mount(
                node, mount, datastore.name if datastore else "", node_waits=not state.membership.active
            )
        if mount.lost_changes is not None and state.condition.now < mount.lost_changes.at + DAY:
            yield CheckCode.CHANGES_LOST, node, ChangesLost(mount)


def check_mount(node: NodeId, mount: MountCondition, datastore: str = "", *, node_waits: bool = False) -> Failed:
    if mount.state in findings.MOUNT_CODES:
        yield findings.MOUNT_CODES[mount.state], node, findings.MountFault(mount, node_waits, datastore)
    elif mount.waiting is not None:
        yield CheckCode.MOUNT_RESTARTING, node, findings.MountRestart(mount.filesystem, mount)
    if mount.barred:
        yield CheckCode.PROGRAMS_BARRED, node, findings.BarredPrograms(mount)
    if mount.nfsd_barred:
        yield CheckCode.PROGRAMS_BARRED, node, findings.BarredNfsServer(mount)
    if mount.dead_loops:
        yield CheckCode.LOOP_DEVICE_DEAD, node, findings.DeadLoopDevices(mount)
    if mount.sync_lack:
        yield CheckCode.SYNC_IMPAIRED, node, findings.SyncImpaired(mount)
    if mount.kernel_lack:
        yield CheckCode.KERNEL_LACKS_LOCK, node, findings.KernelLack(mount)
    if mount.lost_pages is not None:
        yield CheckCode.MAPPED_WRITES_LOST, node, findings.MappedWritesLost(mount)
    if mount.direct_off:
        yield CheckCode.DIRECT_IO_SLOW, node, findings.DirectLoopOff(mount)
    elif mount.threads_off:
        yield CheckCode.DIRECT_IO_SLOW, node, findings.DirectThreadsOff(mount)
    if mount.takes_turns:
        yield CheckCode.CLONES_TAKE_TURNS, node, findings.ClonesTakeTurns(mount)
    if mount.discard_error:
        yield CheckCode.DISCARD_FAILED, node, findings.DiscardFailure(mount)


def _disks(node: NodeId, state: NodeState, thresholds: Thresholds) -> Failed:
    for disk in state.disks:
        if disk.waited_ns >= max(thresholds.wait_seconds, 1) * SECOND:
            yield CheckCode.DISK_SILENT, node, findings.DiskFault(disk)


def _fencing(node: NodeId, state: NodeState) -> Failed:
    if state.fencing.storage:
        yield CheckCode.STORAGE_REFUSED, node, findings.StorageRefusal(state.fencing.storage)
    for problem in state.condition.fence_problems:
        yield CheckCode.FENCE_MAY_FAIL, node, findings.FenceProblem(problem)


def _certificates(node: NodeId, condition: NodeCondition, thresholds: Thresholds) -> Failed:
    installation = condition.installation
    if installation.certificate_problem:
        yield CheckCode.TRUST_OUTDATED, node, findings.TrustProblem(installation.certificate_problem)
    for finding in (
        findings.CertificateEnd("node", installation.certificate_ends, installation.certificate_ends - condition.now),
        findings.CertificateEnd("authority", installation.authority_ends, installation.authority_ends - condition.now),
    ):
        if finding.ends and finding.seconds_left <= thresholds.certificate_days * DAY:
            ended = finding.seconds_left <= 0
            yield CheckCode.CERTIFICATE_ENDED if ended else CheckCode.CERTIFICATE_ENDS_SOON, node, finding


def _waits(node: NodeId, state: NodeState, thresholds: Thresholds) -> Failed:
    """One check for each lockspace or filesystem. A wait for a lock or the disk also delays an operation, and is the
    more exact report."""
    condition = state.condition
    waits = [
        *(delays.LongWait("disk", each.filesystem, each.waited_ns / SECOND) for each in state.disk_waits),
        *(
            delays.LongWait("lock", each.group.removeprefix(LOCKSPACE_PREFIX), each.wait.waited_ns / SECOND)
            for each in state.lock_waits
        ),
        *(_wait_of(mount, condition.now) for mount in condition.mounts if not (mount.freeze or mount.waiting)),
    ]
    long = {wait.name: wait for wait in reversed(waits) if wait.seconds >= thresholds.wait_seconds}
    for name in sorted(long):
        yield CheckCode.LONG_WAIT, node, long[name]


def _wait_of(mount: MountCondition, now: int) -> delays.LongWait:
    if mount.state is MountState.STARTING:
        return delays.LongWait("mount", mount.mountpoint, now - mount.since)
    return delays.LongWait("operation", mount.filesystem, mount.waited_seconds)


def _not_checked(node: NodeId, state: NodeState) -> Failed:
    condition, setup = state.condition, state.fencing.fence_setup
    if condition.mounts_error:
        yield CheckCode.NOT_CHECKED, node, findings.Unchecked("mounts", condition.mounts_error)
    if condition.permanent_error:
        yield CheckCode.NOT_CHECKED, node, findings.Unchecked("permanent", condition.permanent_error)
    if condition.permanent_is_full:
        yield CheckCode.NOT_CHECKED, node, findings.Unchecked("room")
    for status in condition.statuses:
        if not status.is_fresh and status.name != GUESTS:  # The guests have a check of their own.
            yield CheckCode.NOT_CHECKED, node, findings.Unchecked("status", status.name)
    if not setup.checked:
        yield CheckCode.NOT_CHECKED, node, findings.Unchecked("fencing")
    reported = {mount.pid for mount in condition.mounts if mount.state in findings.MOUNT_CODES}
    for each in state.participants:
        if each.pid in set(state.silent) - reported:
            yield CheckCode.NOT_CHECKED, node, findings.Unchecked("waits", f"process {each.pid} ({each.purpose})")
