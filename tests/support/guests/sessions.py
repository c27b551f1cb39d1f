"""Random sessions of three clusters with one receiver, judged by a model."""

import time
from contextlib import suppress
from random import Random

from corral import ClusterError
from corral.snapshots.replicas import operations, points, sites
from corral.snapshots.replicas.messages import CHUNK
from tests.support.guests.replicas import HOUR, NOISE, changed, files_of, rewrite, shift_clock, try_to_send

RULE = "hourly=3"


def play(site, monkeypatch, seed, steps, released=None):
    """`released` makes a transfer in which one side is a release, and returns its error or warning."""
    rng, clusters = Random(seed), [site, site.another("b"), site.another("c")]
    made, harmed, earliest, hours, data = {}, set(), {}, 0, NOISE[: 3 * CHUNK]
    (site.target / points.RULE).write_text(RULE)
    owner, owners, cluster = None, set(), site
    targets = ["files/a", *[points.NOTE] * (seed % 2)]  # With its only note, the id of a cluster is lost.
    for _ in range(steps):
        shift_clock(monkeypatch, hours := hours + rng.choice((0.01, 0.01, 0.4, 1.1, 4)))
        cluster = rng.choice(clusters) if rng.random() < 0.3 else cluster
        before, own = site.points(), cluster.subject.listing().snapshots
        if before and rng.random() < 0.15:
            harmed.add((point := rng.choice(before[-2:])).path)
            rewrite(point.path / rng.choice(targets), b"rotten")
            operations.verify_points(str(point.path), print)
        newest = before and points.newest(site.points()).path
        if not own or rng.random() < 0.6:
            data = changed(data, rng.randrange(len(data)), rng.randbytes(9))
            made[(new := cluster.snapshot({"a": data})).uuid] = {"a": data}
            own.append(new)
        kind = rng.choice(("plain", "plain", "cut", "named", "take over", *(["released"] * 3 if released else [])))
        site.limit, error = rng.randrange(1500) if kind == "cut" else None, kind
        if kind in ("named", "take over"):
            with suppress(ClusterError):
                cluster.sender(takes_over=kind == "take over").send(rng.choice(own).id)
        else:
            error = released(cluster, hours) if kind == "released" else try_to_send(cluster)
        site.limit, after = None, site.points()
        paths = {each.path for each in after}
        is_new = bool(paths - {each.path for each in before})

        assert all(files_of(each) == made[each.snapshot] for each in after if each.path not in harmed), "REPL-1"
        for each in before:
            assert each.path in paths or time.time() > earliest[each.path], "REPL-2"
        for index, each in enumerate(after[:-1]):
            is_first = all(other.arrival // HOUR != each.arrival // HOUR for other in after[:index])
            earliest.setdefault(each.path, after[index + 1].arrival + (3 if is_first else 1) * HOUR)
        if not error:
            standing = points.newest(after)
            assert (standing.path not in harmed, files_of(standing)) == (True, made[own[-1].uuid]), "REPL-6"
        assert not newest or newest in paths, "REPL-2"
        assert is_new or not newest or points.newest(after).path == newest
        is_old = cluster in owners and cluster is not owner
        if points.NOTE not in targets:
            assert kind not in ("plain", "released") or (error == sites.TAKEN) == is_old, "REPL-7"
            assert not (is_new and is_old) or kind == "take over", "REPL-7"
        if is_new:
            owners.add(owner := cluster)
