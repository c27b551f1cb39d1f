"""The most used resources: counted by their masters, reported to any member."""

from tests.support.engines.dlm_members import Members, member

from corral.api.dlm import EX, IV, NL, PR, Request, ResourceUse
from corral.base.time import MILLISECOND, SECOND
from corral.dlm.events import ListUses, UsesListed
from corral.dlm.usage import ASKED_MAX


class Cluster(Members):
    def use(self, node: int, name: str, mode: int = EX, client: int = 1) -> int:
        """Requests a lock, a while after the last request. Returns its handle."""
        self.now += 2 * MILLISECOND
        self.submit(node, client, self.cookie + 1, Request("lock", name.encode(), mode))
        return self.cookie

    def uses(self, node: int, of: int, limit: int = 10) -> dict[str, ResourceUse] | None:
        self.heard.clear()
        self.step(node, ListUses(5, member(of), limit))
        (listed,) = [event for where, event in self.heard if where == node and isinstance(event, UsesListed)]
        assert listed.number == 5
        return None if listed.uses is None else {use.name.decode(): use for use in listed.uses}


def master_of(cluster: Cluster, name: str) -> int:
    (node,) = [node for node, engine in cluster.engines.items() if engine.space.resources.get(name.encode()).complete]
    return node


def test_the_master_counts_the_requests_of_all_members():
    cluster = Cluster(1, 2, 3)
    cluster.use(1, "x", PR)
    cluster.use(2, "x", PR)
    cluster.use(3, "x", NL)
    assert master_of(cluster, "x") == 1
    for asking in (1, 3):
        found = cluster.uses(asking, 1)
        assert found is not None
        use = found["x"]
        assert (use.count, use.waiting, use.waited_ns, use.mode, use.holders) == (3, 0, 0, PR, [1, 2])
    assert cluster.uses(2, 3) == {}


def test_waits_end_with_a_grant_a_cancel_or_the_end_of_the_client():
    cluster = Cluster(1, 2)
    first = cluster.use(1, "x")
    local = cluster.use(1, "x", client=2)
    cluster.use(2, "x", client=3)
    cluster.use(2, "x", client=4)
    begun = cluster.now
    before = cluster.uses(1, 1)["x"]
    assert (before.waiting, before.holders) == (3, [1])
    cluster.now = begun + SECOND
    cluster.submit(1, 2, local, Request("cancel"))
    cluster.now += SECOND
    cluster.submit(1, 1, first, Request("unlock"))
    cluster.now += SECOND
    cluster.gone(2, 4)
    cluster.now += SECOND
    after = cluster.uses(2, 1)["x"]
    assert after.waited_ns - before.waited_ns == (3 + 2 + 1) * SECOND
    assert (after.waiting, after.holders, after.count) == (0, [2], 4)


def test_conversions_count_and_wait_as_requests_do():
    cluster = Cluster(1, 2)
    cluster.use(1, "x", PR)
    handle = cluster.use(2, "x", PR)
    cluster.now += 2 * MILLISECOND
    cluster.submit(2, 1, handle, Request("convert", mode=EX))
    cluster.now += SECOND
    use = cluster.uses(1, 1)["x"]
    assert (use.count, use.waiting, use.waited_ns, use.mode, use.holders) == (3, 1, SECOND, PR, [1, 2])


def test_a_new_master_knows_the_length_of_its_queues():
    cluster = Cluster(1, 2, 3)
    cluster.use(1, "x")
    cluster.use(2, "x")
    cluster.use(3, "x")
    assert cluster.uses(2, 1)["x"].waiting == 2
    del cluster.engines[1]
    cluster.recover()
    master = master_of(cluster, "x")
    use = cluster.uses(2, master)["x"]
    assert (use.waiting, len(use.holders)) == (1, 1)


def test_an_unused_name_is_still_counted_but_not_held():
    cluster = Cluster(1)
    cluster.submit(1, 1, cluster.use(1, "x"), Request("unlock"))
    use = cluster.uses(1, 1)["x"]
    assert (use.count, use.mode, use.holders) == (1, IV, [])


def test_a_member_that_does_not_answer_has_no_list():
    cluster = Cluster(1, 2)
    assert cluster.uses(1, 9) is None
    cluster.engines[1].space.counting.clear()  # as if member 2 were of an earlier version
    assert cluster.uses(1, 2) is None
    cluster.recover()
    cluster.held_back = True
    cluster.step(1, ListUses(7, member(2), 10))
    cluster.heard.clear()
    cluster.recover()  # the question is lost with its round
    assert [event.uses for _, event in cluster.heard if isinstance(event, UsesListed)] == [None]


def test_questions_without_an_answer_are_bounded():
    cluster = Cluster(1, 2)
    cluster.held_back = True
    for number in range(ASKED_MAX + 1):
        cluster.step(1, ListUses(number, member(2), 10))
    assert [event.number for _, event in cluster.heard if isinstance(event, UsesListed)] == [0]
