"""Keeps the names of modules working that have moved since a release.

Programs import them, and a corrald of an earlier release starts some of them with `python -m` after an upgrade of the
package. corral itself uses only the present names, because mypy knows no others.
"""

import sys
from importlib import import_module
from importlib.machinery import ModuleSpec
from types import CodeType
from typing import Final, final

# Each row has the former package, the present package, and the modules. `a=b` stands for a module with a new name.
MOVED: Final = (
    ("api", "base", "proofs"),
    ("api", "config", "fence_config=fence fence_edits=fenceedits providers redaction"),
    ("base", "config", "settings toml tomlscan tomlwrite"),
    ("cli", "cli", "finding=target nodes=nodenames"),
    ("cli", "cli.gfs", "clone disks freeze grow helperoptions mounthelper openers quota signals trim tune"),
    ("cli", "cli.monitor", "explain health metrics nodestatus=status report terminal top web"),
    ("cli", "cli.node", "join nodeoptions=options nodestep=step"),
    ("cli", "cli.setup", "demo init initstep local over providercheck providers upgrade"),
    ("cli", "localcluster", "layout localcluster=cluster"),
    ("cli.snapshot", "monitor", "results=replicas"),
    ("corrald", "corrald", "remounting=mounting room=freespace"),
    ("deploy", "config", "edits linkedits"),
    ("deploy", "deploy", "datastores=steps ssh=reach"),
    ("deploy", "deploy.adapters", "platforms shell units"),
    ("deploy", "deploy.commands", "admission choice cluster join nodes"),
    ("deploy", "deploy.disks", "host=reservations"),
    ("deploy", "deploy.reach", "hosts machine"),
    ("deploy", "deploy.steps", "member restarting tasks=requests"),
    ("deploy.datastores", "deploy.commands", "commands=datastores"),
    ("deploy.disks", "deploy.disks", "host=settings"),
    ("deploy.ssh", "deploy.adapters", "probe wheels"),
    ("deploy.ssh", "deploy.commands", "rollout=init survey upgrade"),
    ("deploy.ssh", "deploy.disks", "disk=judgement"),
    ("deploy.ssh", "deploy.reach", "steps=scripts"),
    ("fuse", "fuse.coherence", "applied notify sizes"),
    ("fuse", "fuse.direct", "pump transfers"),
    ("fuse", "fuse.ioctl", "cloning fileflags freezing growing journals quotas trimming"),
    ("fuse", "fuse.restart", "backlog barred ledger standin victims waiting"),
    ("fuse", "real.proc", "threads=runnable"),
    ("gfs", "gfs", "restart=admin"),
    ("gfs", "gfs.admin", "discards freezing recovery"),
    ("gfs", "gfs.cache", "data grants groups handovers inodetable kernel room=dirtylimit"),
    ("gfs", "gfs.locking", "changes pace=yielding turns=ioqueue"),
    ("gfs", "gfs.ops", "protection"),
    ("gfs", "gfs.space", "allocation commits creation families noblocks placement quota totals xattrstore"),
    ("gfs.disk", "gfs.cache", "inode quota system"),
    ("gfs.kernel", "gfs.ops.kernel", "lingering lockedreads retries sizedreads"),
    ("gfs.locking", "gfs", "needs posix=filelocks"),
    ("gfs.locking", "gfs.cache", "values"),
    ("gfs.locking.posix", "gfs.locking", "ranges"),
    ("gfs.ops", "gfs.admin", "grow jadd"),
    ("gfs.ops", "gfs.space", "superblocks"),
    ("gfs.quota", "gfs.admin", "commands=quotas walks=quotawalks"),
    ("gfs.quota", "gfs.space.quota", "admission table tickets"),
    ("gfs.restart", "gfs.admin", "pausing resuming"),
    ("gfs.restart", "gfs.cache", "graces state=restartstate"),
    ("gfs.tools", "gfs.disk", "label"),
    ("guests", "guests.adapters", "hypervisor images ledger qemu store threads tpm"),
    ("guests", "guests.pure", "engine placement records rules status"),
    ("guests", "guests.serving", "admission checks chores local migration peers recorder requests service"),
    ("guests", "snapshots", "definition durable qcow2 sparse"),
    ("guests.moves", "guests.adapters", "files=movefiles mirrors"),
    ("guests.moves", "guests.pure", "intent unknown=status"),
    ("guests.moves", "guests.serving", "guests=moves"),
    ("guests.replicas", "guests.serving", "scheduled=replication"),
    ("guests.replicas", "snapshots.replicas", "changes content directories=results expiry incoming job link messages"),
    ("guests.replicas", "snapshots.replicas", "points receiver recovery screening sender"),
    ("guests.snapshots", "guests.adapters", "guestfiles pause"),
    ("guests.snapshots", "guests.serving", "guests=snapshots"),
    ("guests.snapshots", "snapshots", "directories draft identity manifest owners restoring retention subject"),
    ("mount", "mount", "again=autoremount"),
    ("node", "", "revisions=config"),
    ("node", "config", "configtext=text names providertables"),
    ("node", "node.answers", "causes condition measuring=metrics relay relaywire report status votes waitanswers"),
    ("node", "node.answers", "waits"),
    ("node", "node.fencing", "admission agents fencechanges=changes fencechecks=checks fencewatch=readiness keys"),
    ("node", "node.fencing", "watchdog"),
    ("node", "node.membership", "agreement changes diskstall=statedisk links network roster stored=record voteclaim"),
    ("node", "node.supervision", "diskwatch=disktimeout earlier=incarnations hostmounts inquiries killed"),
    ("node", "node.supervision", "local=participants mounts reach=portcheck returns=autoremount roles settings"),
    ("node", "node.supervision", "supervisor writers"),
    ("node.agents", "config", "declared=agents"),
    ("node.revisions", "config", "history rewrite secrets tables"),
    ("node.revisions", "node.membership", "file=configfile"),
    ("participant", "participant.filesystem", "devicesights=devicesizes directwriters diskproof filespace"),
    ("participant", "participant.filesystem", "freezefollower freezer gracekeeper identitylock localmount"),
    ("participant", "participant.filesystem", "lockchoice lockprotos mount mountanswers=answers mountlocks=locks"),
    ("participant", "participant.filesystem", "parcels recordwaits restarting unflushed watcheddisk"),
    ("real", "real.disk", "aio blockdevices claim hostfiles marks opendisks reservations"),
    ("real", "real.net", "address bounded_log counters datagrams local network stream streams tls transports"),
    ("real", "real.pki", "certificate identity keyrequest trust"),
    ("real", "real.proc", "participants process procstat=procfs procstates program resident"),
)
DIVIDED: Final = ("corral.guests.moves", "corral.guests.replicas", "corral.guests.snapshots")  # These are empty now.
_PRESENT: Final = {
    f"corral.{former}.{module.partition('=')[0]}": ".".join(
        filter(None, ("corral", present, module.rpartition("=")[2]))
    )
    for former, present, modules in MOVED
    for module in modules.split()
}


def present_name(name: str) -> str | None:
    """Returns the present name of a module that has moved, by itself or with its package."""
    package, _, module = name.rpartition(".")
    return _PRESENT.get(name) or (f"{_PRESENT[package]}.{module}" if package in _PRESENT else None)


@final
class FormerNames:
    """A finder and loader of Python's import system. Both names give the same module."""

    def find_spec(self, name: str, *_: object) -> ModuleSpec | None:
        if name in DIVIDED:
            return ModuleSpec(name, None, is_package=True)
        return ModuleSpec(name, self) if present_name(name) else None  # type: ignore[arg-type]

    def create_module(self, spec: ModuleSpec) -> None:
        """Leaves the temporary module to Python."""

    def exec_module(self, module: object) -> None:
        name = vars(module)["__name__"]
        sys.modules[name] = import_module(present_name(name) or name)

    def get_code(self, name: str) -> CodeType:
        """Returns the code that `python -m` runs."""
        return compile(f"import runpy; runpy.run_module({present_name(name)!r}, run_name='__main__')", name, "exec")
