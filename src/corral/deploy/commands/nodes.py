"""Adds, removes and replaces the nodes of a running cluster, and sets them aside for maintenance (`corral node`).

The steps are the same for installed machines (reach/site.py) and for a local cluster (localcluster/site.py). Nothing
records how far a command has come. Each step looks at the cluster and at the machine and does what is missing, so the
same command continues after an interruption. Everything that can refuse a change is checked before the first step.
"""

import time
from collections.abc import Callable, Iterator, Sequence
from functools import wraps
from typing import Concatenate, Final, Protocol, final

import msgspec
from msgspec.structs import replace

from corral.asking import answer_to
from corral.base.errors import ClusterError, ConfigurationError
from corral.base.ids import NodeId
from corral.base.time import to_seconds
from corral.base.troubles import Troubles, lines_of
from corral.config.schema import ClusterConfig, NodeConfig
from corral.config.toml import parse as parse_toml
from corral.deploy import changing, nodelist
from corral.deploy.commands import sparing
from corral.deploy.nodelist import NewNode, find_node, label_of
from corral.deploy.reach.hosts import Host, NoSuchMachine, Site
from corral.deploy.shares import Share, shares_in, usable_on
from corral.deploy.steps.requests import (
    AddJournals,
    ListUnits,
    ListUsers,
    MigrateOneGuest,
    Remount,
    Restart,
    ReturnGuest,
    Unmount,
    Work,
)
from corral.deploy.waiting import (
    WAIT_SECONDS,
    Tell,
    Wait,
    steady_snapshot,
    wait_configured,
    wait_joined,
    wait_until,
    why_inactive,
)
from corral.guests import UNPROTECTED
from corral.ipc.answers import MEMBERSHIP, SET_STATUS, MembershipState
from corral.monitor.guests import guests_in
from corral.monitor.snapshot import Snapshot

MEMBERS_LOST_MAX: Final = 3
SERVICE_SECONDS: Final = 60.0  # The service of protected guests is ready within this time after the mount.


class Newcomer(Protocol):
    """The machine of a node that is added."""

    def node(self, config: ClusterConfig, replaces: NodeConfig | None) -> NewNode:
        """Returns the wanted node. It has the name of a configured one if it continues an addition."""

    def is_node(self, config: ClusterConfig, node: NodeId) -> bool:
        """Returns whether corrald has run on this machine as that node."""

    def prepare(self, config: ClusterConfig, node: NodeId, shares: Sequence[Share], members: Sequence[NodeId]) -> None:
        """Checks that the machine can be that node of a coming configuration, and installs corral."""

    def start(self, config: ClusterConfig, node: NodeId) -> None:
        """Gives it its certificate and the configuration in effect, but no first state, and starts corrald."""

    def finish(self, config: ClusterConfig, node: NodeId, shares: Sequence[Share]) -> None:
        """Mounts the filesystems on the new member."""


def _continued[**P](command: Callable[Concatenate[Nodes, P], str]) -> Callable[Concatenate[Nodes, P], str]:
    """Repeats a command through another member if its member stops, for example because another operator removes it."""

    @wraps(command)
    def run(self: Nodes, /, *arguments: P.args, **options: P.kwargs) -> str:
        for _ in range(MEMBERS_LOST_MAX):
            try:
                return command(self, *arguments, **options)
            except ClusterError:
                if not self._has_lost_its_member():
                    raise
            self._tell("the node that this command has asked has stopped, so it continues with another one")
            self._site.forget()
            self._asked, self._leaving = "", 0
        return command(self, *arguments, **options)

    return run


@final
class Nodes:
    """The commands for the nodes of one cluster. All raise ClusterError, and return a sentence with their result."""

    def __init__(self, site: Site, tell: Tell, seconds: float = WAIT_SECONDS) -> None:
        self._site = site
        self._tell = tell
        self._seconds = seconds
        self._leaving: NodeId = 0
        self._asked = ""  # the socket that was used last

    # -- the commands

    @_continued
    def add(self, newcomer: Newcomer) -> str:
        config = self._begin()
        new = newcomer.node(config, None)
        if (entry := nodelist.named(config, new.name)) is not None:
            return self._continue(newcomer, new, config, entry)
        coming = nodelist.with_node(config, new, _retired(self._socket), disk=self._disk(config))
        shares = self._prepare(newcomer, coming, coming.node_ids[-1])
        config = self._enrol(new, 0)
        node = config.node_ids[-1]
        try:
            self._join(newcomer, config, node)
        except ClusterError as error:
            if self._has_lost_its_member():
                raise
            raise Troubles([*lines_of(error), self._undo(config, node)]) from None
        return self._finish(newcomer, config, node, shares)

    @_continued
    def complete(self, newcomer: Newcomer) -> str:
        """Works like `add`, but only for a node that the configuration has."""
        config = self._begin()
        new = newcomer.node(config, None)
        return self._continue(newcomer, new, config, config.node(find_node(config, new.name)))

    @_continued
    def remove(self, text: str, *, force: bool = False) -> str:
        config = self._current()
        if (entry := _entry(config, text)) is not None:
            nodelist.leaving(config, entry.id)  # A single node has no other one to ask.
            self._leaving, text = entry.id, str(entry.id)
            config = self._begin()  # The node itself may have answered so far, and may not know of its removal.
        if (past := self._removed(config, text)) is not None:
            return self._remove_again(config, past)
        node = find_node(config, text)
        disk = self._disk(config)
        self._require_quorum(config, nodelist.without_node(config, node, disk), node)
        host = self._drain(config, node, force=force)
        rest = self._change(lambda now: nodelist.without_node(now, node, disk), f"remove node {label_of(config, node)}")
        for sentence in nodelist.consequences(config, rest):
            self._tell(sentence)
        self._set_aside(config, node, host)
        return f"node {label_of(config, node)} is removed, and can never join again with its certificate or its state"

    @_continued
    def replace(self, text: str, newcomer: Newcomer, *, force: bool = False) -> str:
        config = self._begin()
        past = self._removed(config, text)
        old = None if past is not None else config.node(find_node(config, text))
        new = newcomer.node(config, None if old is None else self._before_leaving(old))
        entry = nodelist.named(config, new.name)
        if entry is not None and (old is None or (entry == old and newcomer.is_node(config, entry.id))):
            if past is not None:
                self._remove_again(config, past)
            return self._continue(newcomer, new, config, entry)
        if old is None:
            raise ConfigurationError(f"node {text} is removed already; `corral node add` adds the new machine")
        node = self._leaving = old.id
        disk = self._disk(config)
        coming = nodelist.with_node(config, new, _retired(self._socket), replaces=node, disk=disk)
        self._require_quorum(config, nodelist.leaving(config, node), node)
        shares = self._prepare(newcomer, coming, coming.node_ids[-1])
        host = self._drain(config, node, force=force, replaced=True)
        changed = self._enrol(new, node)
        self._set_aside(config, node, host)
        self._join_or_stay(newcomer, changed, changed.node_ids[-1], f"Node {label_of(config, node)} is removed. ")
        result = self._finish(newcomer, changed, changed.node_ids[-1], shares)
        return f"{result}, in place of node {label_of(config, node)}"

    @_continued
    def standby(self, text: str, *, force: bool = False) -> str:
        config = self._begin()
        node = find_node(config, text)
        label = label_of(config, node)
        host = self._site.host(config, node) if node in self._status().members else None
        if host is not None:
            self._migrate_guests(host, node, label, force=force)
        if host is not None and not force:
            _refuse_users(host, label)
        self._change(lambda now: nodelist.with_standby(now, node, standby=True), f"put node {label} on standby")
        if host is not None:
            self._wait_known(node)
            self._perform(host, label, Unmount(force))
        return f"node {label} is on standby: it has no mounts until `corral node resume {text}`"

    @_continued
    def resume(self, text: str, *, with_guests: bool = True) -> str:
        config = self._begin()
        node = find_node(config, text)
        label = label_of(config, node)
        entry = self._before_leaving(config.node(node))
        if entry != config.node(node) and node not in self._status().members:
            self._start_again(config, node)
        host = self._site.host(config, node) if node in self._status().members else None
        self._change(lambda now: nodelist.resumed(now, node, entry.votes), f"resume node {label}")
        if host is None:
            return f"node {label} is not on standby any more; it is no member now, and mounts when it starts"
        self._wait_known(node)
        self._perform(host, label, Remount())
        self._return_guests(host, node, label, stays=not with_guests)
        return f"node {label} is in service"

    def restart(self, text: str, *, force: bool = False) -> str:
        """Restarts the corrald of a node with the version that is installed there. It needs no active view."""
        config = self._current()
        node = find_node(config, text)
        label = label_of(config, node)
        self._perform(self._site.host(config, node), label, Restart(force, self._seconds))
        return f"node {label} has restarted"

    # -- the steps of an addition

    def _continue(self, newcomer: Newcomer, new: NewNode, config: ClusterConfig, entry: NodeConfig) -> str:
        """Completes a node that the configuration has already."""
        label = label_of(config, entry.id)
        is_other = entry.id in self._status().members and not newcomer.is_node(config, entry.id)
        if is_other or new.address != entry.address:
            raise ConfigurationError(
                f"node {label} is another machine, at {entry.address}; use another name, or `corral node replace`"
            )
        if unmet := nodelist.unmet(config, entry, new):
            raise ConfigurationError(
                f"node {label} is in the configuration already, with another value of {' and of '.join(unmet)}; "
                "change that with `corral config edit`, or remove the node and add it again"
            )
        self._tell(f"node {label} is in the configuration already, so it gets only what it lacks")
        shares = self._prepare(newcomer, config, entry.id)
        self._join_or_stay(newcomer, config, entry.id)
        return self._finish(newcomer, config, entry.id, shares)

    def _prepare(self, newcomer: Newcomer, coming: ClusterConfig, node: NodeId) -> list[Share]:
        """Does everything that needs no change of the configuration. Returns the filesystems for the node."""
        entry, snapshot = coming.node(node), self._snapshot()
        shares = [] if entry.witness or entry.standby else shares_in(snapshot)
        newcomer.prepare(coming, node, shares, [each for each in snapshot.membership.members if each != self._leaving])
        step = AddJournals(sum(not each.witness for each in coming.nodes), node)
        self._on_writers(snapshot, shares, lambda host: [*map(self._tell, host.perform(step).lines)])
        return shares

    def _on_writers(self, snapshot: Snapshot, shares: Sequence[Share], work: Callable[[Host], object]) -> None:
        """Calls `work` for members until each of the filesystems was on one that may write to it."""
        config, left = self._current(), {share.filesystem for share in shares}
        errors: list[str] = []
        for node in sorted(snapshot.known, key=lambda node: node != snapshot.asked):
            if writable := left & {each.filesystem for each in usable_on(snapshot, node) if not each.read_only}:
                try:
                    host = self._site.host(config, node)
                except ClusterError as error:
                    errors += lines_of(error)
                    continue
                work(host)
                left -= writable
        if left and errors:
            raise Troubles([f"no node that has mounted {', '.join(sorted(left))} can be reached:", *errors])

    def _enrol(self, new: NewNode, replaces: NodeId) -> ClusterConfig:
        config, _ = enrol(self._socket, new, self._tell, replaces=replaces, disk=self._disk(self._current()))
        self._site.follow(config)
        return config

    def _join(self, newcomer: Newcomer, config: ClusterConfig, node: NodeId) -> None:
        newcomer.start(config, node)
        wait_joined(self._socket, node, self._tell, self._seconds)

    def _join_or_stay(self, newcomer: Newcomer, config: ClusterConfig, node: NodeId, done: str = "") -> None:
        """Works like `_join` where a failure undoes nothing. `done` begins the advice."""
        try:
            self._join(newcomer, config, node)
        except ClusterError as error:
            advice = (
                f"{done}Node {label_of(config, node)} stays in the configuration. When the cause is removed, the same "
                f"command continues; `corral node remove {node}` gives the node up"
            )
            raise Troubles([*lines_of(error), advice]) from None

    def _finish(self, newcomer: Newcomer, config: ClusterConfig, node: NodeId, shares: Sequence[Share]) -> str:
        try:
            newcomer.finish(config, node, shares)
        except ClusterError as error:
            advice = f"Node {label_of(config, node)} is a member. When the cause is removed, the same command mounts"
            raise Troubles([*lines_of(error), advice]) from None
        self._current()
        entry = config.node(node)
        role = "a witness" if entry.witness else "a member" if entry.votes else "a member without a vote"
        return f"node {label_of(config, node)} is {role}"

    def _undo(self, config: ClusterConfig, node: NodeId) -> str:
        """Removes a node that has not joined. Returns a sentence with the next step."""
        try:
            self.remove(str(node))
        except ClusterError as error:
            return (
                f"Node {label_of(config, node)} stays in the configuration ({error}). The same command continues, and "
                f"`corral node remove {node}` undoes the addition"
            )
        return "The addition is undone. Remove the cause, and run the same command again"

    def _disk(self, config: ClusterConfig) -> str:
        """Returns the unit that can decide between two nodes, if the configuration lacks one."""
        units: list[str] = []
        if nodelist.lacks_disk(config) and len(config.nodes) <= 3:
            snapshot = self._snapshot()
            self._on_writers(snapshot, shares_in(snapshot), lambda host: units.extend(host.perform(ListUnits()).lines))
        return min(units, default="")

    # -- the steps of a removal

    def _require_quorum(self, config: ClusterConfig, coming: ClusterConfig, node: NodeId) -> None:
        status = self._status()
        withheld = [each.id for each in status.nodes if each.withheld_votes]
        if reason := nodelist.lost_quorum(coming, [each for each in status.members if each != node], withheld):
            raise ClusterError(f"the cluster would have no quorum without node {label_of(config, node)}: {reason}")

    def _drain(self, config: ClusterConfig, node: NodeId, *, force: bool, replaced: bool = False) -> Host | None:
        """Takes the vote and the mounts from a node, and stops it. Returns its machine if that can be reached."""
        label, is_member = label_of(config, node), node in self._status().members
        host: Host | None = None
        try:
            host = self._site.host(config, node)
        except ClusterError as error:
            if is_member:
                advice = f"Node {label} runs. Run `systemctl disable --now corrald` there, and then this command again"
                raise Troubles([*lines_of(error), advice]) from None
            if replaced and isinstance(error, NoSuchMachine):  # The new machine often has the name of the old one.
                self._tell(f"the earlier machine of node {label} is not there any more, so nothing is stopped")
            else:
                self._tell(*lines_of(error)[:1])

        def leaves() -> Wait | None:
            status = self._status()
            return (node, f"node {label} to leave") if node in status.members else why_inactive(status)

        if host is not None and is_member and not host.is_running():  # The others have not noticed its crash yet.
            wait_until(lambda: None if host.is_running() else leaves(), self._tell, self._seconds)
            is_member = host.is_running()  # systemd may have started it again.
        if host is not None and is_member and not force:
            _refuse_users(host, label)
        snapshot = self._snapshot()
        for warning in sparing.before_retirement(snapshot, node, label):
            self._tell(warning)
        self._change(lambda now: nodelist.leaving(now, node), f"prepare the removal of node {label}")
        self._tell(f"node {label} has no vote any more; `corral node resume {node}` would undo that")
        if host is not None and is_member:
            self._wait_known(node)
            self._perform(host, label, Unmount(force))
        if host is not None:
            self._tell(f"node {label}: stop corrald")
            host.stop()
        wait_until(leaves, self._tell, self._seconds)
        if UNPROTECTED.format(node) in snapshot.permanent:
            answer_to(SET_STATUS, self._socket, name=UNPROTECTED.format(node), data=None, valid=None)
        return host

    def _start_again(self, config: ClusterConfig, node: NodeId) -> None:
        """Starts a node that an interrupted removal has stopped."""
        try:
            host = self._site.host(config, node)
        except ClusterError as error:
            self._tell(*lines_of(error)[:1])
            self._tell("the removal may have disabled its corrald; `systemctl enable --now corrald` there undoes that")
            return
        self._tell(f"node {label_of(config, node)}: start corrald")
        host.start(node)
        wait_joined(self._socket, node, self._tell, self._seconds)

    def _set_aside(self, config: ClusterConfig, node: NodeId, host: Host | None) -> None:
        label = label_of(config, node)
        try:
            place = "" if host is None else host.set_aside()
        except ClusterError as error:
            self._tell(str(error))
            place = ""
        if place:
            self._tell(f"the files of node {label} are now in {place}")
        else:
            self._tell(f"if the machine of node {label} runs again, `corral node remove {node}` disables corrald there")

    def _removed(self, config: ClusterConfig, text: str) -> NodeConfig | None:
        """Returns the last entry of the removed node with this number or name. A present node comes first."""
        if _entry(config, text) is not None:
            return None
        retired = _retired(self._socket)
        for entry in self._past_entries():
            if entry.id in retired and text in (str(entry.id), entry.name):
                return entry
        return NodeConfig(int(text), "") if text.isdecimal() and int(text) in retired else None

    def _remove_again(self, config: ClusterConfig, past: NodeConfig) -> str:
        """Retires the machine of a removed node, if an interruption or its absence has prevented that."""
        earlier = replace(config, nodes=(*config.nodes, past))
        result = f"node {label_of(earlier, past.id)} is removed already"
        if not past.address:  # The history does not go back so far.
            return result
        try:
            host = self._site.host(earlier, past.id)
        except NoSuchMachine:
            return result
        except ClusterError as error:
            self._tell(*lines_of(error)[:1])
            self._set_aside(earlier, past.id, None)
            return result
        self._tell(f"node {label_of(earlier, past.id)}: stop corrald")
        host.stop()
        self._set_aside(earlier, past.id, host)
        return result

    def _before_leaving(self, entry: NodeConfig) -> NodeConfig:
        """Returns the node with the votes that it had before an interrupted removal."""
        if not nodelist.is_leaving(entry):
            return entry
        for earlier in self._past_entries():
            if earlier.id == entry.id and not nodelist.is_leaving(earlier):
                return replace(entry, votes=earlier.votes)
        return entry

    def _past_entries(self) -> Iterator[NodeConfig]:
        """Yields the nodes of each version in the history, from the newest version on."""
        for past in reversed(changing.configuration(self._socket).history):
            yield from msgspec.convert(parse_toml(past.text, f"version {past.version}").table["node"], list[NodeConfig])

    # -- the cluster

    @property
    def _socket(self) -> str:
        self._asked = self._site.socket(self._leaving)
        return self._asked

    def _has_lost_its_member(self) -> bool:
        try:
            if self._asked:
                answer_to(MEMBERSHIP, self._asked)
        except ClusterError:
            return True
        return False

    def _status(self) -> MembershipState:
        return answer_to(MEMBERSHIP, self._socket)

    def _snapshot(self) -> Snapshot:
        return steady_snapshot(self._socket)

    def _current(self) -> ClusterConfig:
        found = changing.configuration(self._socket)
        config = changing.config_in(found)
        self._site.follow(config)
        self._site.tidy(found.retired)
        return config

    def _begin(self) -> ClusterConfig:
        """Waits for an active view, because the cluster changes only there. Returns the configuration."""
        began, patience = time.monotonic(), to_seconds(self._current().recover_ns)

        def inactive() -> Wait | None:
            status = self._status()
            wait = why_inactive(status)
            if wait and not status.quorate and time.monotonic() > began + patience:
                raise ClusterError(f"the nodes can change only while the cluster has a quorum; it waits for {wait[1]}")
            return wait

        wait_until(inactive, self._tell, self._seconds)
        return self._current()

    def _change(self, edit: changing.Edit, summary: str) -> ClusterConfig:
        config = changing.change(self._socket, edit, summary)
        self._site.follow(config)
        return config

    def _wait_known(self, node: NodeId) -> None:
        """Waits until that node uses the configuration that is in effect here."""
        wait_configured(self._socket, self._status().config_version or 0, node, self._tell, self._seconds)

    def _migrate_guests(self, host: Host, node: NodeId, label: str, *, force: bool) -> None:
        """Migrates the protected guests away. With `force`, those that cannot migrate are restarted elsewhere."""
        try:
            sparing.before_standby(self._snapshot(), node, label)
            while node in guests_in(self._snapshot()).hosts and (lines := host.perform(MigrateOneGuest()).lines):
                self._tell(f"node {label}: {lines[0]}")
        except ClusterError as error:
            if not force:
                raise
            self._tell(f"node {label}: {error}")

    def _return_guests(self, host: Host, node: NodeId, label: str, *, stays: bool) -> None:
        """Brings back the protected guests that have left a node for its maintenance, and names those that cannot."""

        def is_unready() -> Wait | None:
            status = guests_in(self._snapshot()).hosts.get(node)
            cause = "it does not report" if status is None else status.host.problem
            is_ready = status is not None and status.host.takes_guests
            return (
                None if is_ready else (node, f"the service corral-guests of node {label}" + f" ({cause})" * bool(cause))
            )

        away = (each for each in guests_in(self._snapshot()).guests if each.returns_to == node != each.node)
        names = [each.name for each in sorted(away, key=lambda guest: -guest.priority)]
        try:
            if names and not stays:
                wait_until(is_unready, self._tell, SERVICE_SECONDS)
        except ClusterError as error:
            self._tell(f"these guests cannot return: {', '.join(names)}", *lines_of(error))
            return
        for name in names:
            try:
                self._perform(host, label, ReturnGuest(name, stays))
            except ClusterError as error:
                self._tell(f"node {label}: a guest cannot return, and the same command tries again: {error}")

    def _perform(self, host: Host, label: str, step: Work) -> None:
        for line in host.perform(step).lines:
            self._tell(f"node {label}: {line}")


def enrol(
    socket: str,
    new: NewNode,
    tell: Tell,
    *,
    replaces: NodeId = 0,
    disk: str = "",
    also: Callable[[ClusterConfig, NodeId], ClusterConfig] = lambda config, _node: config,
) -> tuple[ClusterConfig, NodeId]:
    """Adds a node to the configuration, and returns that with the node's id. `also` makes further edits in the same
    change. The other arguments are those of `nodelist.with_node`."""
    bases: list[ClusterConfig] = []
    retired = _retired(socket)  # cman refuses an id that another operator retires meanwhile.

    def edit(now: ClusterConfig) -> ClusterConfig:
        bases.append(now)
        config = nodelist.with_node(now, new, retired, replaces=replaces, disk=disk)
        return also(config, config.node_ids[-1])

    what = f"replace node {replaces} by" if replaces else "add"
    config = changing.change(socket, edit, f"{what} {new.name or 'a node'} at {new.address}")
    node = config.node_ids[-1]
    tell(f"the configuration has node {label_of(config, node)} at {new.address} now")
    for sentence in nodelist.consequences(bases[-1], config):
        tell(sentence)
    return config, node


def _retired(socket: str) -> list[NodeId]:
    return changing.configuration(socket).retired


def _refuse_users(host: Host, label: str) -> None:
    if users := host.perform(ListUsers()).lines:
        advice = "End these programs first. With --force they get errors instead"
        raise Troubles([*(f"node {label}: {line}" for line in users), advice])


def _entry(config: ClusterConfig, text: str) -> NodeConfig | None:
    try:
        return config.node(find_node(config, text))
    except ConfigurationError:
        return None
