"""The results of the transfers of directories, as several nodes keep them."""

from random import Random

import pytest

from corral import ClusterError, ProgramStatus
from corral.guests.records import Replica
from corral.guests.replicas.directories import NO_ROOM, Result, expected, forgotten, merged, pack, replicas_in, sent


@pytest.mark.parametrize("seed", range(20))
def test_the_last_command_counts_on_any_node_and_with_any_clock(seed):
    random, statuses, model = Random(seed), {}, {}
    for step in range(1, 100):
        path, target, now = random.choice(("/a", "/b")), random.choice("xy"), random.randrange(1000)
        known, every, error = merged(statuses.values()), random.choice((0, 0, step)), random.choice(("", "full"))
        if random.random() < 0.2:
            known, model = forgotten(known, path, now), {key: it for key, it in model.items() if key[0] != path}
        else:
            known = sent(known, Result(path, path, Replica(target, 0 if error else step, error, every), now))
            if every or not error or (path, target) in model:
                old = model.get((path, target), Replica(target))
                model[path, target] = Replica(target, old.time if error else step, error, every or old.every)
        statuses[random.randrange(3)] = ProgramStatus(pack(known), True)
        assert {(name, it.target): it for name, it in replicas_in(merged(statuses.values()))} == model


def test_a_transfer_by_hand_keeps_the_period_that_only_an_absent_node_knows():
    timer = expected({}, announced := Result("a", "/a", Replica("x", every=60), 1))
    by_hand = sent({}, Result("a", "/a", Replica("x", 5, "a warning"), 5))
    both = merged(ProgramStatus(pack(each), True) for each in (by_hand, timer))
    assert replicas_in(expected(both, announced)) == [("/a", Replica("x", 5, "a warning", 60))]


def failures(count):
    text = Random(0).randbytes
    replicas = (Replica("backup:/srv", 1_800_000_000 + n, text(100).hex(), 3600) for n in range(count))
    return {n: Result(text(16).hex(), f"/srv/data/images/{n}", it, it.time) for n, it in enumerate(replicas)}


def test_no_watched_replica_is_left_out_for_lack_of_room():
    kept = replicas_in(merged([ProgramStatus(pack(failures(1500)), True), ProgramStatus(b"damaged", True)]))
    assert [each.error for _, each in kept] == [NO_ROOM] * 1500
    with pytest.raises(ClusterError, match="too many directories"):
        pack(failures(5000))
