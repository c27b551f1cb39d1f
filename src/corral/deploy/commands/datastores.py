"""Adds, grows, stops, starts and removes one datastore on all hosts (`corral datastore`).

As in nodes.py, nothing records how far a command has come. Each one looks at the hosts, refuses before its first
change, and does what is missing. A datastore enters the configuration when its filesystem exists, and each corrald
mounts it from then on.
"""

from collections.abc import Callable
from typing import Final, final

from msgspec.structs import replace

from corral.asking import answer_to
from corral.base.errors import ClusterError, ConfigurationError
from corral.base.ids import NodeId
from corral.base.text import quoted
from corral.base.troubles import lines_of
from corral.config.datastores import DatastoreConfig
from corral.config.schema import ClusterConfig
from corral.deploy import changing
from corral.deploy.commands import luns, sparing
from corral.deploy.commands.luns import Lun, with_datastore
from corral.deploy.disks.judgement import OF_A_COPY, Decision, table_of
from corral.deploy.nodelist import label_of
from corral.deploy.reach.hosts import Failures, Host, Hosts, Site, reach
from corral.deploy.shares import is_usable
from corral.deploy.steps.requests import (
    Disown,
    Drop,
    Follow,
    Grow,
    ListUsers,
    MountsDatastores,
    Own,
    Rescan,
    SwitchTrim,
    Withdraw,
)
from corral.deploy.waiting import Tell, Wait, steady_snapshot, wait_configured, wait_until, why_inactive
from corral.gfs.disk.superblock import lock_table
from corral.guests import LOST_LUN, RECORD_SUMMARY
from corral.ipc.answers import SET_STATUS
from corral.ipc.condition import MountCondition
from corral.monitor.guests import unreported_in
from corral.monitor.status import mounts_in
from corral.snapshots import holding_name

IN_USE: Final = "End these programs and guests first"


def without_datastore(config: ClusterConfig, name: str) -> ClusterConfig:
    return replace(config, datastores=tuple(each for each in config.datastores if each.name != name))


def with_stopped(config: ClusterConfig, name: str, *, stopped: bool) -> ClusterConfig:
    changed = (replace(each, stopped=stopped) if each.name == name else each for each in config.datastores)
    return replace(config, datastores=tuple(changed))


@final
class Datastores:
    """The commands for the datastores of one cluster. All raise ClusterError, and return a sentence with their
    result. The constructor waits for an active view, and for an answer of each member."""

    def __init__(self, site: Site, tell: Tell, seconds: float) -> None:
        self._site = site
        self._tell = tell
        self._seconds = seconds
        wait_until(self._look, tell, seconds)
        self._config = changing.current(site.socket())
        site.follow(self._config)

    def _look(self) -> Wait | None:
        """Asks all members for their state. A busy one may not answer the first time."""
        self._snapshot = steady_snapshot(self._site.socket())
        status = self._snapshot.membership
        silent = next((node for node in status.members if node not in self._snapshot.known), None)
        return why_inactive(status) or (
            None if silent is None else (silent, f"node {silent} to answer; {luns.SEE_HEALTH}")
        )

    # -- add

    def add(self, wanted: DatastoreConfig, overwrite: str) -> str:
        """`overwrite` is the command that replaces the content of the LUN, or "" if the operator has agreed to that."""
        lock_table(table_of(self._config, wanted))
        wanted = self._completed(wanted)
        changing.check_proposal(self._config, replace(self._config, datastores=(wanted,)))  # before the LUN is changed
        known = self._config.datastore(wanted.name)
        lun = Lun(self._members(), self._config, wanted, overwrite)
        if known is None and self._mounts(wanted.name) and not (lun.decision is Decision.KEEP and lun.sample.used):
            advice = f". {OF_A_COPY}" * (lun.decision is Decision.KEEP)
            raise ConfigurationError(f"another LUN has the name {wanted.name} already; choose another --name{advice}")
        datastore = lun.datastore
        with_datastore(self._config, datastore)
        lun.prepare(adopt=True)
        if datastore != known:
            self._change(lambda now: with_datastore(now, datastore), f"add the datastore {datastore.name}")
        if known is not None and known.options != datastore.options:
            self._tell("the new mount options apply from the next mount on")
        return self._mount(lun.hosts, datastore)

    def _completed(self, wanted: DatastoreConfig) -> DatastoreConfig:
        """Fills in what the cluster knows of this datastore, and checks its mount point."""
        known = self._config.datastore(wanted.name)
        if known is not None and wanted.mount and wanted.mount != known.mountpoint:
            raise ConfigurationError(f"the datastore {known.name} exists, on {known.mountpoint}; choose another --name")
        if known is not None and known.stopped:
            raise ConfigurationError(f"the datastore {known.name} is stopped: corral datastore start {known.name}")
        if known is not None:
            guests = known.guests and wanted.guests
            return replace(known, device=wanted.device, options=wanted.options or known.options, guests=guests)
        places = [each.mountpoint for _, each in self._mounts(wanted.name) if each.in_fstab]
        wanted = replace(wanted, mount=wanted.mount or min(places, default=""))
        with_datastore(self._config, wanted)
        for node, mount in self._mounts():
            if mount.mountpoint == wanted.mountpoint and mount.filesystem not in ("", wanted.name):
                raise ConfigurationError(
                    f"node {label_of(self._config, node)} has the filesystem {mount.filesystem} on {mount.mountpoint}; "
                    "choose another --mount"
                )
        return wanted

    def _mount(self, hosts: Hosts[Host], datastore: DatastoreConfig) -> str:
        self._tell_absent("mounts it")
        for entry in map(self._config.node, hosts.nodes):
            if entry.standby:
                self._tell(f"node {label_of(self._config, entry.id)} is on standby, and mounts it when it resumes")
        return luns.mount(hosts, self._site.socket(), self._config, datastore)

    # -- stop and start

    def stop(self, name: str, *, force: bool = False) -> str:
        datastore, hosts = self._configured(name), self._mounting_members()
        self._refuse_frozen(name)
        if not datastore.stopped:
            for warning in sparing.before_stop(self._snapshot, name, force=force):
                self._tell(warning)
        hosts.refuse_users(ListUsers(datastore), IN_USE)
        self._change(lambda now: with_stopped(now, name, stopped=True), f"stop the datastore {name}")
        self._tell_absent("does not mount it")
        failures = Failures()
        with failures.collecting():
            hosts.perform("unmount it", Follow(datastore))
            luns.wait_unmounted(hosts, self._site.socket(), name)
        failures.refuse(
            f"The datastore is stopped, but may still be mounted; `corral datastore start {name}` undoes that"
        )
        return f"the datastore {name} is stopped: no host mounts it until `corral datastore start {name}`"

    def start(self, name: str) -> str:
        datastore, hosts = replace(self._configured(name), stopped=False), self._mounting_members()
        own = Own(datastore.device, table_of(self._config, datastore), self._config.uuid, may_wait=True)
        hosts.perform_on_one("check the LUN", own)
        self._change(lambda now: with_stopped(now, name, stopped=False), f"start the datastore {name}")
        return self._mount(hosts, datastore)

    # -- trim, grow and remove

    def _writers(self, name: str) -> list[NodeId]:
        """Returns the nodes that can change the datastore now. It refuses if there is none."""
        self._require_known(name)
        writers = [node for node, mount in self._mounts(name) if is_usable(mount) and not mount.read_only]
        if not writers:
            raise ClusterError(f"no host has mounted the datastore {name} for writing; `corral health` shows why")
        self._refuse_frozen(name)
        return writers

    def switch_trim(self, name: str, *, on: bool) -> str:
        host = self._members().only(self._writers(name)[0])
        host.perform("try a discard inside a new file" if on else "turn the nightly trim off", SwitchTrim(name, on))
        return f"the nightly trim of the datastore {name} is {'on' if on else 'off'}"

    def grow(self, name: str) -> str:
        writers = self._writers(name)
        hosts, datastore = self._members(), self._config.datastore(name) or DatastoreConfig(name, "")
        hosts.perform("read the size of the LUN", Rescan(datastore))
        return hosts.only(writers[0]).ask("grow the filesystem", Grow(datastore))[writers[0]].lines[0]

    def remove(self, name: str, confirm: Callable[[str], None], *, force: bool = False) -> str:
        """`force` is for a lost LUN. The calls that wait in its mounts then fail, and the cluster forgets that guests
        are protected if their records are on that datastore."""
        summary = unreported_in(self._snapshot)
        forgets = force and summary is not None and summary.datastore == name
        if forgets and self._config.datastore(name) is None and not self._mounts(name):
            self._forget(RECORD_SUMMARY)  # An interrupted command has done the rest.
            return f"the cluster no longer expects records of protected guests on the datastore {name}"
        self._require_known(name)
        known, mounts = self._config.datastore(name), [mount for _, mount in self._mounts(name)]
        datastore = known or DatastoreConfig(name, mounts[0].device, mounts[0].mountpoint)
        self._refuse_frozen(name)
        hosts, uuid = self._members(), self._config.uuid
        works = any(map(is_usable, mounts))
        for warning in sparing.before_removal(self._snapshot, name, works=works, force=force):
            self._tell(warning)
        hosts.refuse_users(ListUsers(datastore), IN_USE + f". If they wait for a lost LUN, see {LOST_LUN}" * force)
        confirm(
            f"Unmount the datastore {name} on all hosts? Its files stay on {datastore.device}, but guests with a disk "
            "there cannot start."
        )
        hosts.perform("unmount it", Drop(datastore, is_lost=force))
        if holding_name(name) in self._snapshot.permanent:  # A later datastore of this name must not inherit it.
            self._forget(holding_name(name))
        hosts.first.perform("remove the storage from Proxmox VE", Withdraw(datastore, uuid), quiet=True)
        if known is not None:
            try:
                hosts.perform_on_one("release the LUN", Disown(known.device, table_of(self._config, known), uuid))
            except ClusterError as error:  # A dead LUN must not stay in the configuration for that reason.
                self._tell(f"warning: the LUN may still name this cluster: {lines_of(error)[0]}")
            self._change(lambda now: without_datastore(now, name), f"remove the datastore {name}")
            hosts.perform("remove its mount point", Follow(known), quiet=True)
        luns.wait_unmounted(hosts, self._site.socket(), name)
        if forgets:
            self._forget(RECORD_SUMMARY)
        self._tell_absent("forgets it" if known else "needs this command again")
        settings = self._config.fence.reservations
        if settings is not None:
            self._tell(
                f"Before another host uses the LUN, remove its keys: corral fence clear {datastore.device}. The disk "
                f"that the [fence] table names ({settings.disk or 'none'}) must stay connected"
            )
        return f"the datastore {name} is removed, and its files stay on {datastore.device}"

    def _forget(self, status: str) -> None:
        answer_to(SET_STATUS, self._site.socket(), name=status, data=None, valid=None)

    def _require_known(self, name: str) -> None:
        known = {each.name for each in self._config.datastores} | {each.filesystem for _, each in self._mounts()}
        if name not in known - {""}:
            listed = ", ".join(sorted(known - {""})) or "none"
            raise ConfigurationError(f"there is no datastore {quoted(name)}; the cluster has {listed}")

    def _configured(self, name: str) -> DatastoreConfig:
        self._require_known(name)
        if (datastore := self._config.datastore(name)) is None:
            device = self._mounts(name)[0][1].device
            raise ConfigurationError(
                f"the filesystem {name} is not a datastore yet; make it one with: corral datastore add {device} "
                f"--name {name}"
            )
        return datastore

    def _refuse_frozen(self, name: str) -> None:
        for _, mount in self._mounts(name):
            if mount.freeze is not None:
                raise ClusterError(f"the datastore {name} is {mount.freeze}; repeat the command after the thaw")

    # -- the cluster

    def _mounts(self, name: str | None = None) -> list[tuple[NodeId, MountCondition]]:
        states = self._snapshot.known
        return [
            (node, each) for node in states for each in mounts_in(states[node]) or () if name in (None, each.filesystem)
        ]

    def _members(self) -> Hosts[Host]:
        """Returns the machines of the members that are no witnesses."""
        members = self._snapshot.membership.members
        mounting = [node for node in members if not self._config.node(node).witness]
        return reach(self._site, self._config, mounting, self._tell)

    def _mounting_members(self) -> Hosts[Host]:
        """Returns the machines of the members that mount datastores."""
        hosts = self._members()
        return hosts.where(hosts.ask("check the host", MountsDatastores(), quiet=True).get)

    def _change(self, edit: changing.Edit, summary: str) -> None:
        """Returns when all members have the change."""
        self._config = changing.change(self._site.socket(), edit, summary)
        self._site.follow(self._config)
        wait_configured(self._site.socket(), self._config.version, None, self._tell, self._seconds)

    def _tell_absent(self, later: str) -> None:
        for entry in self._config.nodes:
            if entry.id not in self._snapshot.membership.members and not entry.witness:
                self._tell(f"node {label_of(self._config, entry.id)} is away, and {later} when it is back")
