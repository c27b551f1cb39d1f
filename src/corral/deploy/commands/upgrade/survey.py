"""Checks that every machine can be upgraded, before the upgrade changes the first one."""

from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple, final

from corral.base.capabilities import FLOOR, TOO_OLD, UPGRADE_FIRST
from corral.base.errors import ClusterError, ConfigurationError
from corral.base.ids import NodeId
from corral.base.troubles import Troubles
from corral.deploy import trees
from corral.deploy.adapters import packages, units
from corral.deploy.commands.upgrade import host
from corral.deploy.commands.upgrade.host import Installed
from corral.deploy.reach.login import LoggedIn, on_each
from corral.deploy.reach.machine import Machine
from corral.deploy.trees.provision import wants_pure
from corral.deploy.waiting import Tell
from corral.monitor.guests import LOG, guests_in, outdated_in
from corral.monitor.health import verdict_of
from corral.monitor.snapshot import Snapshot
from corral.monitor.verdict import CheckCode, Health


class Target(NamedTuple):
    """A machine before its upgrade. `version` is that of its corrald, and is empty if that is stopped. Only then it has
    `files`, which are the texts of its units by their paths below /."""

    shell: LoggedIn
    installed: Installed
    node: NodeId
    version: str = ""
    files: dict[str, str] = {}


@final
class Survey:
    """Checks whether machines can take the upgrade that `Upgrade` describes. Its methods change no installation."""

    def __init__(self, wishes: trees.Wishes, tell: Tell, *, back: bool = False, stopped: bool = False) -> None:
        self.kind: Final = packages.TREE if wishes.file is None else packages.kind_of(wishes.file)
        self.manifest_of: Final = partial(trees.manifest_of, is_checked=True)  # for the results of `files`
        self._wishes = wishes
        self._tell = tell
        self._is_back = back
        self._is_stopped = stopped

    def targets(self, shells: Sequence[LoggedIn], found: Sequence[Installed]) -> tuple[list[Target], list[str]]:
        """Returns the machines, and the last sentences of the command. Raises ClusterError with all obstacles."""
        targets, remarks = (self._stopped if self._is_stopped else self._running)(shells, found)
        _refuse(
            [problem for each in on_each(targets, lambda it: list(self._problems(it))) for problem in each if problem]
        )
        return targets, remarks

    def _running(self, shells: Sequence[LoggedIn], found: Sequence[Installed]) -> tuple[list[Target], list[str]]:
        """Returns the machines of a running cluster, and the last sentences of the command."""
        old = [shell.name for shell, each in zip(shells, found, strict=True) if host.is_before(each.version, FLOOR)]
        _refuse([f"{name}: it has {TOO_OLD}; {UPGRADE_FIRST}" for name in old])
        snapshots = [host.snapshot_of(shell) for shell in shells]
        targets: dict[NodeId, Target] = {}
        for shell, installed, snapshot in zip(shells, found, snapshots, strict=True):
            if snapshot.membership.cluster != snapshots[0].membership.cluster:
                raise ConfigurationError(f"{shell.name} and {shells[0].name} belong to different clusters")
            self.require_health(snapshot)
            targets.setdefault(snapshot.asked, Target(shell, installed, snapshot.asked, snapshot.here.version))
        first = snapshots[0]
        if not self._is_back:
            silent = [
                it for it in targets.values() if it.installed.serves_guests and it.node not in guests_in(first).hosts
            ]
            unknown = f"its service corral-guests does not report its version; repair or stop it ({LOG})"
            _refuse([*below_floor(first), *(f"{each.shell.name}: {unknown}" for each in silent)])
        for check in verdict_of(first).checks:
            self._tell(f"warning: {check.cause}")
        others = [first.names.label(node) for node in sorted(first.nodes.keys() - targets.keys())]
        return list(targets.values()), [f"node {label} was not named, and keeps its version" for label in others]

    def _stopped(self, shells: Sequence[LoggedIn], found: Sequence[Installed]) -> tuple[list[Target], list[str]]:
        """Returns machines whose corrald does not run, and the last sentences of the command."""
        targets: dict[NodeId, Target] = {}  # A machine can have several names.
        problems = []
        for shell, installed in zip(shells, found, strict=True):
            machine = Machine(shell, installed.prefix)
            identity, config = machine.identify(), machine.configuration()
            nodes = [node for node in identity.nodes if node in config.node_ids]
            if identity.running:
                problems.append(f"{shell.name}: its corrald runs; unmount, and run `systemctl stop corrald` there")
            elif place := host.mount_point(shell, "fuse(blk)?"):
                problems.append(f"{shell.name}: {place} is mounted; unmount it")
            elif len(nodes) != 1:
                problems.append(f"{shell.name}: /etc/corral/pki has the keys of {len(nodes)} nodes; leave only its own")
            else:
                files = units.installed(installed.prefix, nodes[0], config.recover_ns, config.cman.provider)
                targets.setdefault(nodes[0], Target(shell, installed, nodes[0], files={} if self._is_back else files))
        _refuse(problems)
        return list(targets.values()), ["When all nodes have this version, run `systemctl start corrald` on each"]

    def _problems(self, target: Target) -> Iterator[str]:
        """Yields the reasons against the upgrade of a machine. Some are empty."""
        shell, installed = target.shell, target.installed
        yield host.lack_of_room(shell, installed.prefix)
        if self._is_back:
            yield host.obstacle_to_return(shell, installed.prefix)
            return
        if (kind := installed.kind) is not self.kind:
            wanted = f"a file {kind.pattern}" + (", or no file" if kind is packages.TREE else "")
            yield f"{shell.name}: its corral is {kind.title}; name {wanted}"
        if self._wishes.file is not None and not self._is_stopped:
            yield host.obstacle_to_version(shell, packages.version_of(self._wishes.file))
        yield host.lack_of_sync(shell)

    def files(self, targets: Sequence[Target], scratch: Path) -> Sequence[Path | None]:
        """Returns the input of the installation for each machine. Raises ClusterError if a machine would lose the
        binding of libvirt, or its compiled version without a choice of the operator."""
        if self._is_back or self.kind is not packages.TREE:
            return [self._wishes.file] * len(targets)
        hosts = on_each([each.shell for each in targets], trees.look)
        files, problems = trees.provide(hosts, self._wishes, scratch, self._tell), []
        for target, machine, file in zip(targets, hosts, files, strict=True):
            name, manifest = target.shell.name, self.manifest_of(file)
            if target.installed.has_binding and (lack := trees.binding_problem(manifest, machine)):
                problems.append(f"{name} would lose the binding of libvirt: {lack}")
            if target.installed.is_compiled and not manifest.is_compiled:
                loss = f"pure Python replaces the compiled version of {name}"
                if self._wishes.file is not None or wants_pure():
                    self._tell(f"warning: {loss}")
                else:
                    advice = "Install a compiler, name a compiled tree, or accept that with CORRAL_PURE=1"
                    problems.append(f"this upgrade is refused, because {loss}. {advice}")
        _refuse(problems)
        return files

    def require_health(self, snapshot: Snapshot) -> None:
        """Raises ClusterError unless the cluster can bear the restart of a node. A guest that is down does not count,
        because a node that has just restarted may not have reported its guests yet. `--back` needs only an active
        cluster, because an error may be the reason for it."""
        errors = [check for check in verdict_of(snapshot).checks if check.severity is Health.ERROR]
        errors = [check for check in errors if check.code is not CheckCode.GUEST_DOWN]
        if errors and not self._is_back:
            raise Troubles(["the cluster is not healthy:", *(f"{each.cause}; {each.next_step}" for each in errors)])
        if not snapshot.membership.active:
            raise ClusterError(f"the cluster is not healthy: it waits for {snapshot.membership.waits_for}")


def _refuse(problems: Sequence[str]) -> None:
    if problems:
        raise Troubles([*problems, "Nothing has changed"])


def below_floor(snapshot: Snapshot) -> Iterator[str]:
    """Yields a sentence for each process of the cluster that cannot run beside this version."""
    for node, state in snapshot.known.items():
        label = f"node {snapshot.names.label(node)}"
        if not state.condition.installation.knows_parking:
            yield f"the corrald of {label} has {TOO_OLD}; {UPGRADE_FIRST}"
            continue
        for mount in state.condition.mounts:
            if mount.size_bytes is not None and mount.deletions is None:
                yield f"the mount {mount.mountpoint} of {label} has {TOO_OLD}; unmount it, and mount it again"
    yield from outdated_in(snapshot)
