"""Everything that is simulated seed after seed: engines in a model of their surroundings, and whole nodes.

`Body.run(seed)` is what the campaign calls. `tests.sim.replay` runs a seed with its story.
"""

import importlib
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final, NamedTuple

from corral.base.time import MILLISECOND, SECOND
from corral.sim import harness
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
    """`target`: `module:function`. Engines under a model of their surroundings (tests.support.engines), or whole
    nodes in virtual time (tests.support.nodes), which run with the knobs that belong to the seed."""

    target: str
    seeds: int  # to have been run, for a campaign to be whole
    batch: int
    whole: bool

    @property
    def package(self) -> str:
        return "tests.support.nodes" if self.whole else "tests.support.engines"

    @property
    def module(self) -> str:
        return self.target.partition(":")[0]

    def run(self, seed: int, trace: Path | None = None) -> Run:
        """Raises the error of the body. `trace`: the story goes to this file, also when the seed fails."""
        if self.whole:
            body = harness.find_body(f"{self.package}.{self.target}")
            outcome = harness.run(seed, body, knobs=harness.nasty(seed), trace_to=trace)
            result = outcome.result
            return Run(outcome.virtual_ns, result["faults"], result["operations"], result.get("counts", {}))
        story = None if trace is None else Story()
        try:
            return ENGINES[self.module](importlib.import_module(f"{self.package}.{self.module}"), seed, story)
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
    "cman_cluster": _cman,
    "cman_changes": _cman,
    "presence_cluster": _cman,
    "recovery_cluster": _recovery,
    "dlm_cluster": _dlm,
    "dlm_values": _dlm,
    "dlm_departures": _dlm,
    "dlm_deadlocks": _dlm,
    "fence_cluster": _fence,
    "keys_pair": _keys,
    "comm_sessions": _comm,
    "group_cluster": _group,
    "gfs_attributes": _gfs,
    "gfs_busy": _gfs,
    "gfs_clones": _gfs,
    "gfs_crash": _gfs,
    "gfs_deadlocks": _gfs_records,
    "gfs_direct": _gfs_nodes,
    "gfs_nodes": _gfs_nodes,
    "gfs_power": _gfs,
    "gfs_quotas": _gfs_nodes,
    "gfs_ranges": _gfs_records,
    "gfs_records": _gfs_records,
    "gfs_scrubs": _gfs_nodes,
    "gfs_thin": _gfs,
}
FORMER_NAMES: Final = {"lift": "recovery"}  # of bodies, in commands and in the record of the campaign
BODIES: Final[Mapping[str, Body]] = {
    "cman": Body("cman_cluster:run", 5000, 50, False),
    "cman.changes": Body("cman_changes:run", 20000, 50, False),
    "presence": Body("presence_cluster:run", 5000, 50, False),
    "recovery": Body("recovery_cluster:run", 4000, 50, False),
    "dlm": Body("dlm_cluster:run", 5000, 50, False),
    "dlm.values": Body("dlm_values:run", 1000, 25, False),
    "dlm.departures": Body("dlm_departures:run", 1000, 25, False),
    "dlm.deadlocks": Body("dlm_deadlocks:run", 1000, 25, False),
    "fence": Body("fence_cluster:run", 6000, 100, False),
    "keys": Body("keys_pair:run", 20_000, 200, False),
    "comm": Body("comm_sessions:run", 3500, 50, False),
    "group": Body("group_cluster:run", 20_000, 100, False),
    "gfs.crash": Body("gfs_crash:run", 500, 10, False),
    "gfs.power": Body("gfs_power:run", 300, 10, False),
    "gfs.busy": Body("gfs_busy:run", 300, 10, False),
    "gfs.direct": Body("gfs_direct:run", 300, 10, False),
    "gfs.thin": Body("gfs_thin:run", 100, 2, False),
    "gfs.attributes": Body("gfs_attributes:run", 200, 5, False),
    "gfs.clones": Body("gfs_clones:run", 300, 5, False),
    "gfs.nodes": Body("gfs_nodes:run", 300, 10, False),
    "gfs.quotas": Body("gfs_quotas:run", 300, 10, False),
    "gfs.scrubs": Body("gfs_scrubs:run", 100, 2, False),
    "gfs.records": Body("gfs_records:run", 300, 10, False),
    "gfs.ranges": Body("gfs_ranges:run", 300, 10, False),
    "gfs.deadlocks": Body("gfs_deadlocks:run", 300, 10, False),
    "nodes.changes": Body("changes:changes", 300, 3, True),
    "nodes.clients": Body("clients:restarts", 300, 3, True),
    "nodes.steps": Body("every_step:every_step", 228, 3, True),
    "nodes.groups": Body("node_groups:talk", 300, 3, True),
    "nodes.ports": Body("node_ports:talk", 300, 3, True),
    "nodes.locks": Body("nodes:locks", 300, 5, True),
    "nodes.firewalls": Body("firewalls:closed", 100, 5, True),
    "nodes.pair": Body("pair:locks", 300, 5, True),
    "nodes.confirmed": Body("pair:confirmed", 300, 5, True),
    "keys.locks": Body("keyed:locks", 300, 5, True),
    "keys.files": Body("keyed:shared", 300, 2, True),
    "keys.changes": Body("keyed_changes:grow_and_shrink", 300, 2, True),
    "nodes.provided": Body("provided:locks", 100, 5, True),
    "nodes.visits": Body("nodes:visits", 300, 10, True),
    "nodes.watchdogs": Body("watchdogs:faults", 300, 5, True),
    "files.watchdogs": Body("watchdogs:filesystems", 60, 2, True),
    "files.shared": Body("files:shared", 60, 2, True),
    "files.attributes": Body("attributes:shared", 30, 1, True),
    "files.grown": Body("growing:grown", 30, 1, True),
    "files.quotas": Body("quotas:limited", 30, 1, True),
    "files.replayed": Body("files:replayed", 60, 2, True),
    "recipes.shared": Body("recipes:shared", 60, 2, True),
    "recipes.restarts": Body("replicas:restarts", 100, 2, True),
    "recipes.replicas": Body("replicas:faults", 100, 2, True),
    "links": Body("links:links", 100, 2, True),
    "mounts.clones": Body("mount_clones:clones", 60, 2, True),
    "mounts.freezes": Body("freezes:shared", 60, 2, True),
    "mounts.images": Body("mount_glimpses:images", 60, 2, True),
    "mounts.lines": Body("mounts:lines", 60, 2, True),
    "mounts.libdlm": Body("linux_dlm:shared", 60, 2, True),
    "mounts.logs": Body("mount_handovers:logs", 60, 2, True),
    "mounts.names": Body("mount_names:names", 60, 2, True),
    "mounts.polls": Body("mounts:polls", 60, 2, True),
    "mounts.records": Body("mounts:records", 60, 2, True),
    "mounts.restarts": Body("restarts:faults", 300, 2, True),
    "mounts.restarts_called_off": Body("restarts:called_off", 60, 2, True),
    "mounts.restarts_together": Body("restarts:together", 20, 1, True),
    "mounts.shared": Body("mounts:shared", 500, 2, True),
    "mounts.stripes": Body("mount_views:stripes", 60, 2, True),
    "mounts.holes": Body("mount_views:holes", 60, 2, True),
    "mounts.crowds": Body("mount_crowds:crowds", 60, 2, True),
    "mounts.trees": Body("mount_views:trees", 60, 2, True),
    "mounts.turns": Body("mount_handovers:turns", 60, 2, True),
}
