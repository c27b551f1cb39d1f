"""Everything that is simulated seed after seed: engines in a model of their surroundings, and whole nodes.

`Body.run(seed)` is what the campaign calls. `tests.sim.replay` runs a seed with its story.
"""

import importlib
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final, NamedTuple

from corral.base.time import MILLISECOND, SECOND
from tests.simulator import harness
from tests.support.engines.notation import Story

SEEDS: Final = Path(__file__).parent / "seeds.txt"  # that failed once


class Run(NamedTuple):
    """The result of one seed. `faults` and `operations` as the body counts them. `counts` has the situations that
    the seed has met, if the body counts any."""

    virtual_ns: int = 0
    faults: int = 0
    operations: int = 0
    counts: Mapping[str, int] = {}

    @property
    def full(self) -> bool:
        """Long enough, with enough faults and operations, for a seed of whole nodes to be meaningful."""
        return self.virtual_ns >= 60 * SECOND and self.faults >= 5 and self.operations >= 1000


class Body(NamedTuple):
    """`target` is `module:function` below tests.support: engines under a model of their surroundings, or whole nodes in
    virtual time, which run with the knobs that belong to the seed."""

    target: str
    seeds: int  # to have been run, for a campaign to be whole
    batch: int

    @property
    def whole(self) -> bool:
        return self.module not in ENGINES

    @property
    def module(self) -> str:
        return self.target.partition(":")[0]

    def run(self, seed: int, trace: Path | None = None) -> Run:
        """Raises the error of the body. `trace`: the story goes to this file, also when the seed fails."""
        if self.whole:
            body = harness.find_body(f"tests.support.{self.target}")
            outcome = harness.run(seed, body, knobs=harness.nasty(seed), trace_to=trace)
            result = outcome.result
            return Run(outcome.virtual_ns, result["faults"], result["operations"], result.get("counts", {}))
        story = None if trace is None else Story()
        try:
            return ENGINES[self.module](importlib.import_module(f"tests.support.{self.module}"), seed, story)
        finally:
            if trace is not None:
                trace.write_text("".join(f"{line}\n" for line in story or ()), encoding="utf-8")


def _cman(model: Any, seed: int, story: Story | None) -> Run:
    done = model.run(seed, story=story)
    return Run(done["virtual_ms"] * MILLISECOND, done["faults"], done["installed"])


def _dlm(model: Any, seed: int, story: Story | None) -> Run:
    cluster = model.Cluster(seed)
    cluster.story = story
    done = cluster.play()
    return Run(cluster.now, done["rounds"], done["completed"])


def _fence(model: Any, seed: int, story: Story | None) -> Run:
    cluster = model.Cluster(seed)
    cluster.story = story
    cluster.go()
    return Run(cluster.now, cluster.round_id, sum(cluster.counts.values()))


def _keys(model: Any, seed: int, story: Story | None) -> Run:
    done = model.run(seed, story)
    return Run(0, done.faults, done.landed)  # this model counts steps, not time


def _group(model: Any, seed: int, story: Story | None) -> Run:
    done = model.run(seed, story)
    return Run(done.now, done.faults, done.deliveries)


def _guests(model: Any, seed: int, story: Story | None) -> Run:
    return Run(*model.run(seed, story))


def _recovery(model: Any, seed: int, story: Story | None) -> Run:
    cluster = model.Cluster(seed)
    cluster.story = story
    cluster.go()
    return Run(cluster.now, cluster.faults, cluster.counts.get("rounds", 0))


def _comm(model: Any, seed: int, story: Story | None) -> Run:
    finished = model.Run(seed, story).go()
    return Run(finished.rig.now, finished.faults, finished.deliveries)


def _gfs(model: Any, seed: int, story: Story | None) -> Run:
    done = model.run(seed, story=story)
    return Run(0, done["cuts"], done["operations"])  # a power cut each; this model has no clock


def _gfs_nodes(model: Any, seed: int, story: Story | None) -> Run:
    done = model.run(seed, story=story)
    return Run(0, done["blasts"], done["operations"])


def _gfs_records(model: Any, seed: int, story: Story | None) -> Run:
    done = model.run(seed, story=story)
    return Run(0, done["losses"], done["calls"])


def present_name(body: str) -> str:
    return FORMER_NAMES.get(body, body)


ENGINES: Final = {
    "engines.cman_cluster": _cman,
    "engines.cman_changes": _cman,
    "engines.cman_agents": _cman,
    "engines.presence_cluster": _cman,
    "engines.recovery_cluster": _recovery,
    "engines.dlm_cluster": _dlm,
    "engines.dlm_values": _dlm,
    "engines.dlm_departures": _dlm,
    "engines.dlm_deadlocks": _dlm,
    "engines.fence_cluster": _fence,
    "engines.keys_pair": _keys,
    "engines.comm_sessions": _comm,
    "engines.group_cluster": _group,
    "guests.faults": _guests,
    "guests.moves": _guests,
    "guests.shutdowns": _guests,
    "guests.snapshots": _guests,
    "engines.gfs.attributes": _gfs,
    "engines.gfs.busy": _gfs,
    "engines.gfs.clones": _gfs,
    "engines.gfs.crash": _gfs,
    "engines.gfs.deadlocks": _gfs_records,
    "engines.gfs.direct": _gfs_nodes,
    "engines.gfs.images": _gfs,
    "engines.gfs.nodes": _gfs_nodes,
    "engines.gfs.power": _gfs,
    "engines.gfs.quotas": _gfs_nodes,
    "engines.gfs.ranges": _gfs_records,
    "engines.gfs.records": _gfs_records,
    "engines.gfs.scrubs": _gfs_nodes,
    "engines.gfs.streams": _gfs_nodes,
    "engines.gfs.thin": _gfs,
}
FORMER_NAMES: Final = {"lift": "recovery"}  # of bodies, in commands and in the record of the campaign
BODIES: Final[Mapping[str, Body]] = {
    "cman": Body("engines.cman_cluster:run", 5000, 50),
    "cman.changes": Body("engines.cman_changes:run", 20000, 50),
    "cman.agents": Body("engines.cman_agents:run", 3000, 50),
    "presence": Body("engines.presence_cluster:run", 5000, 50),
    "recovery": Body("engines.recovery_cluster:run", 4000, 50),
    "dlm": Body("engines.dlm_cluster:run", 5000, 50),
    "dlm.values": Body("engines.dlm_values:run", 1000, 25),
    "dlm.departures": Body("engines.dlm_departures:run", 1000, 25),
    "dlm.deadlocks": Body("engines.dlm_deadlocks:run", 1000, 25),
    "fence": Body("engines.fence_cluster:run", 6000, 100),
    "keys": Body("engines.keys_pair:run", 20_000, 200),
    "comm": Body("engines.comm_sessions:run", 3500, 50),
    "group": Body("engines.group_cluster:run", 20_000, 100),
    "guests": Body("guests.faults:run", 5000, 10),
    "guests.moves": Body("guests.moves:run", 5000, 10),
    "guests.shutdowns": Body("guests.shutdowns:run", 2000, 10),
    "guests.snapshots": Body("guests.snapshots:run", 5000, 10),
    "gfs.crash": Body("engines.gfs.crash:run", 500, 10),
    "gfs.power": Body("engines.gfs.power:run", 300, 10),
    "gfs.busy": Body("engines.gfs.busy:run", 300, 10),
    "gfs.direct": Body("engines.gfs.direct:run", 300, 10),
    "gfs.thin": Body("engines.gfs.thin:run", 100, 2),
    "gfs.attributes": Body("engines.gfs.attributes:run", 200, 5),
    "gfs.clones": Body("engines.gfs.clones:run", 300, 5),
    "gfs.images": Body("engines.gfs.images:run", 300, 5),
    "gfs.nodes": Body("engines.gfs.nodes:run", 300, 10),
    "gfs.quotas": Body("engines.gfs.quotas:run", 300, 10),
    "gfs.scrubs": Body("engines.gfs.scrubs:run", 100, 2),
    "gfs.streams": Body("engines.gfs.streams:run", 300, 5),
    "gfs.records": Body("engines.gfs.records:run", 300, 10),
    "gfs.ranges": Body("engines.gfs.ranges:run", 300, 10),
    "gfs.deadlocks": Body("engines.gfs.deadlocks:run", 300, 10),
    "cables": Body("nodes.cables:locks", 1000, 5),
    "cables.files": Body("nodes.cables:shared", 100, 2),
    "cables.large": Body("nodes.cables:large", 20, 1),
    "cables.lossy": Body("nodes.cables:lossy", 48, 2),
    "cables.mixed": Body("nodes.mixed:locks", 300, 5),
    "cables.upgrade": Body("nodes.mixed:upgrade", 100, 2),
    "nodes.changes": Body("nodes.changes:changes", 300, 3),
    "nodes.clients": Body("nodes.clients:restarts", 300, 3),
    "nodes.steps": Body("nodes.every_step:every_step", 228, 3),
    "nodes.groups": Body("nodes.node_groups:talk", 300, 3),
    "nodes.ports": Body("nodes.node_ports:talk", 300, 3),
    "nodes.locks": Body("nodes.nodes:locks", 300, 5),
    "nodes.firewalls": Body("nodes.firewalls:closed", 100, 5),
    "nodes.pair": Body("nodes.pair:locks", 300, 5),
    "nodes.confirmed": Body("nodes.pair:confirmed", 300, 5),
    "keys.locks": Body("nodes.keyed:locks", 300, 5),
    "keys.files": Body("nodes.keyed:shared", 300, 2),
    "keys.aborts": Body("nodes.keyed:aborts", 300, 1),
    "keys.changes": Body("nodes.keyed_changes:grow_and_shrink", 300, 2),
    "nodes.provided": Body("nodes.provided:locks", 100, 5),
    "nodes.shutdowns": Body("nodes.shutdowns:all_hosts", 300, 5),
    "nodes.visits": Body("nodes.nodes:visits", 300, 10),
    "nodes.watchdogs": Body("nodes.watchdogs:faults", 300, 5),
    "files.watchdogs": Body("nodes.watchdogs:filesystems", 60, 2),
    "files.shared": Body("mounts.files:shared", 60, 2),
    "files.attributes": Body("mounts.attributes:shared", 30, 1),
    "files.grown": Body("mounts.growing:grown", 30, 1),
    "files.quotas": Body("mounts.quotas:limited", 30, 1),
    "files.replayed": Body("mounts.files:replayed", 60, 2),
    "recipes.shared": Body("nodes.recipes:shared", 60, 2),
    "recipes.restarts": Body("nodes.replicas:restarts", 100, 2),
    "recipes.replicas": Body("nodes.replicas:faults", 100, 2),
    "links": Body("nodes.links:links", 100, 2),
    "mounts.clones": Body("mounts.clones:clones", 60, 2),
    "mounts.freezes": Body("mounts.freezes:shared", 60, 2),
    "mounts.full": Body("mounts.full:full", 200, 2),
    "mounts.full_mappings": Body("mounts.fullmappings:full_mappings", 100, 2),
    "mounts.full_libdlm": Body("mounts.full:full_over_linux_dlm", 30, 2),
    "mounts.images": Body("mounts.glimpses:images", 60, 2),
    "mounts.lines": Body("mounts.mounts:lines", 60, 2),
    "mounts.libdlm": Body("mounts.linux_dlm:shared", 60, 2),
    "mounts.logs": Body("mounts.handovers:logs", 60, 2),
    "mounts.names": Body("mounts.names:names", 60, 2),
    "mounts.polls": Body("mounts.mounts:polls", 60, 2),
    "mounts.records": Body("mounts.mounts:records", 60, 2),
    "mounts.restarts": Body("mounts.restarts:faults", 300, 2),
    "mounts.restarts_called_off": Body("mounts.restarts:called_off", 60, 2),
    "mounts.restarts_together": Body("mounts.restarts:together", 20, 1),
    "mounts.shared": Body("mounts.mounts:shared", 500, 2),
    "mounts.slices": Body("mounts.mounts:slices", 60, 2),
    "mounts.stalls": Body("mounts.stalls:stalls", 200, 2),
    "mounts.stripes": Body("mounts.views:stripes", 60, 2),
    "mounts.holes": Body("mounts.views:holes", 60, 2),
    "mounts.crowds": Body("mounts.crowds:crowds", 60, 2),
    "mounts.trees": Body("mounts.views:trees", 60, 2),
    "mounts.turns": Body("mounts.handovers:turns", 60, 2),
}
