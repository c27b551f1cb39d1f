"""The event engine, driven by hand and compared with a plain list of all published events."""

from fnmatch import fnmatch
from random import Random
from typing import Any
from unittest import mock

import msgspec
import pytest

from corral.api.event import Lost
from corral.base.time import MILLISECOND, SECOND
from corral.event import engine as event_engine
from corral.event import subscriber
from corral.event.channel import RECENT, Frozen, KnownChannel
from corral.event.engine import EventEngine
from corral.event.retained import RetainedEvent
from corral.event.subscriber import Subscriber
from corral.event.takeover import Takeover
from corral.event.wire import SNAPSHOT, Clear, Publish
from tests.support.plants.beside import caught_by


def publish(
    serial: int, topic: str = "a", *, data: bytes = b"", priority: int = 2, retain_ms: int = 0, at: float = 0.0
) -> Publish:
    return Publish(1, 1, serial, "c", topic, data, priority, retain_ms, 0, at)


def taken(subscription: subscriber.Subscriber) -> list[RetainedEvent | Lost]:
    found: list[RetainedEvent | Lost] = []
    while (item := subscription.take()) is not None or subscription.searching:
        found += [] if item is None else [item]
    return found


def take_over(here: EventEngine, now: int, frozen: list[Frozen]) -> None:
    """Takes over the parts as another node does."""
    takeover = Takeover(here)
    for channel in frozen:
        for part in channel.snapshots():
            assert len(SNAPSHOT.encode(part)) < 2 << 20
            takeover.add(now, part)
    takeover.end()


def ids(subscription: subscriber.Subscriber) -> list[int]:
    return [item.id for item in taken(subscription) if isinstance(item, RetainedEvent)]


def test_ids_count_the_events_of_a_channel() -> None:
    engine = EventEngine()
    found = [engine.apply(0, publish(serial)) for serial in (5, 6, 9)]
    assert [entry.id for entry in found if entry is not None] == [1, 2, 3]


def test_an_urgent_event_overtakes_what_waits() -> None:
    engine = EventEngine()
    subscription = engine.subscribe(0, "c", ("*",), None)
    for serial, priority in ((1, 2), (2, 3), (3, 0), (4, 2)):
        engine.apply(0, publish(serial, priority=priority))
    assert ids(subscription) == [3, 1, 4, 2]


def test_retention_ends_by_time_and_by_clear() -> None:
    engine = EventEngine()
    for serial, retain_ms in ((1, 1000), (2, 5000), (3, 5000)):
        engine.apply(0, publish(serial, retain_ms=retain_ms))
    engine.apply(0, Clear(1, 1, 4, "c", 3))
    assert ids(engine.subscribe(900 * MILLISECOND, "c", ("*",), None)) == [1, 2]
    assert ids(engine.subscribe(SECOND, "c", ("*",), None)) == [2]


def test_a_retained_event_outlives_newer_ones() -> None:
    engine = EventEngine()
    engine.apply(0, publish(1, retain_ms=60_000))
    for serial in range(2, 3 * RECENT):
        engine.apply(0, publish(serial))
    assert ids(engine.subscribe(0, "c", ("*",), None)) == [1]
    resumed = taken(engine.subscribe(0, "c", ("*",), 0))
    assert resumed[0] == Lost(3 * RECENT - 1 - RECENT - 1)
    assert len(resumed) == 1 + 1 + RECENT


def test_a_subscriber_learns_that_the_channel_has_begun_again() -> None:
    """Although as many events have been published since then as before."""
    before, now = EventEngine(), EventEngine()  # all nodes were down in between
    last = [before.apply(0, publish(serial, at=1_700_000_000.5)) for serial in range(5)][-1]
    assert last is not None
    for serial in range(9):
        now.apply(0, publish(serial, at=1_700_000_060.0))
    resumed = taken(now.subscribe(0, "c", ("*",), last.id))
    assert resumed[0] == Lost(1)
    assert len(resumed) == 10
    first = now.channels["c"].first
    assert ids(now.subscribe(0, "c", ("*",), first + 3)) == [first + 4, first + 5, first + 6, first + 7, first + 8]
    assert len(taken(now.subscribe(0, "c", ("*",), 0))) == 9, "0 is before the first event, so nothing is lost"
    other = EventEngine()
    take_over(other, 0, now.freeze(0))
    assert taken(other.subscribe(0, "c", ("*",), last.id))[0] == Lost(1)


def test_a_clock_in_the_far_future_gives_ids_that_can_be_sent() -> None:
    engine = EventEngine()
    engine.apply(0, publish(1, at=1e11))
    for part in engine.freeze(0)[0].snapshots():
        assert SNAPSHOT.decode(SNAPSHOT.encode(part)).last == engine.channels["c"].last


@pytest.mark.slow
def test_every_event_is_delivered_or_counted_as_lost() -> None:
    """EVENT-1 and EVENT-2: random publications and readers, against a list of all events."""
    random = Random(5)
    for _ in range(30):
        engine, events, now = EventEngine(), [], 0
        readers = [engine.subscribe(0, "c", (pattern,), None) for pattern in ("*", "a*", "*")]
        seen: list[list[RetainedEvent | Lost]] = [[] for _ in readers]
        for serial in range(1, 600):
            now += random.randrange(SECOND)
            topic = random.choice(("a", "ab", "b"))
            entry = engine.apply(now, publish(serial, topic, data=bytes(random.choice((0, 100_000)))))
            assert entry is not None
            assert entry.id == len(events) + 1, "EVENT-1"
            events.append(entry)
            for reader, items in zip(readers[:2], seen, strict=False):
                if random.random() < 0.02:
                    items += taken(reader)
        for reader, items, pattern in zip(readers, seen, ("*", "a*", "*"), strict=True):
            items += taken(reader)
            wanted = [entry for entry in events if fnmatch(entry.published.topic, pattern)]
            lost = sum(item.count for item in items if isinstance(item, Lost))
            got = [item for item in items if isinstance(item, RetainedEvent)]
            assert len(got) + lost == len(wanted), "EVENT-2"
            assert [entry.id for entry in got] == sorted({entry.id for entry in got}), "EVENT-2"


@pytest.mark.slow
def test_retained_events_are_delivered_or_counted_also_when_they_end() -> None:
    """EVENT-2, as above, with retention, priorities and Clear."""
    random = Random(6)
    with mock.patch.object(subscriber, "WAITING", 10), mock.patch.object(subscriber, "SEARCHED", 7):
        for _ in range(100):
            engine, now = EventEngine(), 0
            readers = [(engine.subscribe(0, "c", ("*",), None), 0, list[RetainedEvent | Lost]())]
            for serial in range(1, 400):
                now += random.randrange(SECOND)
                priority, retain_ms = random.randrange(4), random.choice((0, 1000, 50_000, 500_000))
                engine.apply(now, publish(serial, priority=priority, retain_ms=retain_ms))
                if random.random() < 0.2:
                    engine.apply(now, Clear(1, 1, 1000 + serial, "c", random.randint(1, serial)))
                if random.random() < 0.02:
                    after = random.randint(0, serial)
                    readers.append((engine.subscribe(now, "c", ("*",), after), after, []))
                for reader, _after, items in readers:
                    if random.random() < 0.05:
                        items += taken(reader)
            for reader, after, items in readers:
                items += taken(reader)
                got = [item for item in items if isinstance(item, RetainedEvent)]
                lost = sum(item.count for item in items if isinstance(item, Lost))
                assert len({entry.id for entry in got}) == len(got), "an event twice"
                assert min((entry.id for entry in got), default=after + 1) > after
                assert len(got) + lost == 399 - after, "EVENT-2"
                for priority in range(4):
                    ids = [entry.id for entry in got if entry.published.priority == priority]
                    assert ids == sorted(ids)


def test_a_subscriber_that_resumes_gets_the_rest_or_its_number() -> None:
    engine = EventEngine()
    for serial in range(1, RECENT + 101):
        engine.apply(0, publish(serial))
    found = taken(engine.subscribe(0, "c", ("*",), 40))
    assert found[0] == Lost(60)
    assert [item.id for item in found[1:] if isinstance(item, RetainedEvent)] == list(range(101, RECENT + 101))
    assert taken(engine.subscribe(0, "c", ("*",), RECENT + 100)) == []


def test_one_side_takes_over_the_events_of_the_other() -> None:
    """After a partition: 1 and 2 are common."""
    here, there = EventEngine(), EventEngine()
    for engine in (here, there):
        engine.apply(0, publish(1, retain_ms=60_000))
        engine.apply(0, publish(2))
    here.nodes_changed(1, parted=True)
    own = here.apply(0, publish(3), alone=True)
    assert own is not None
    for serial in (13, 14):
        there.apply(0, publish(serial, retain_ms=60_000))
    subscription = here.subscribe(0, "c", ("*",), own.id)
    frozen = there.freeze(0)
    there.apply(0, publish(15))
    take_over(here, 0, frozen)
    assert ids(subscription) == [3, 4]
    entry = here.apply(0, publish(15))
    assert entry is not None
    assert entry.id == 5, "EVENT-1"
    assert ids(here.subscribe(0, "c", ("*",), None)) == [1, 3, 4]


@pytest.mark.slow
def test_a_new_subscriber_gets_all_that_is_retained() -> None:
    """Also when there are more events than may wait for it. Events that end in the meantime are counted."""
    engine, count = EventEngine(), 5 * subscriber.WAITING
    for serial in range(1, count + 1):
        engine.apply(0, publish(serial, retain_ms=60_000))
    assert ids(engine.subscribe(0, "c", ("*",), None)) == list(range(1, count + 1))
    assert ids(engine.subscribe(0, "c", ("*",), 10)) == list(range(11, count + 1))
    slow = engine.subscribe(0, "c", ("*",), None)
    assert slow.take() is not None
    for id in range(2, 12):
        engine.apply(0, Clear(1, 1, count + id, "c", id))
    engine.apply(0, publish(2 * count))
    found = taken(slow)
    assert found[0] == Lost(10)
    assert [item.id for item in found[1:] if isinstance(item, RetainedEvent)] == list(range(12, count + 2))


def test_retained_events_wait_for_a_slow_subscriber_in_any_number() -> None:
    """Also behind events that are not retained, which are lost when there are too many."""
    engine = EventEngine()
    slow = engine.subscribe(0, "c", ("*",), None)
    for serial in range(1, 3 * subscriber.WAITING + 1):
        engine.apply(0, publish(serial, retain_ms=60_000 * (serial % 3 == 0)))
    found = taken(slow)
    early = range(3, 2 * subscriber.WAITING + 1, 3)
    assert found[0] == Lost(2 * subscriber.WAITING - len(early))
    got = [item.id for item in found[1:] if isinstance(item, RetainedEvent)]
    assert got == [*early, *range(2 * subscriber.WAITING + 1, 3 * subscriber.WAITING + 1)]


def test_a_selective_subscriber_searches_many_events_in_steps() -> None:
    engine = EventEngine()
    for serial in range(1, 5000):
        engine.apply(0, publish(serial, "b" if serial == 4500 else "a", retain_ms=60_000))
    subscription = engine.subscribe(0, "c", ("b",), None)
    steps = 0
    while (item := subscription.take()) is None:
        assert subscription.searching
        steps += 1
    assert isinstance(item, RetainedEvent)
    assert (item.id, steps) == (4500, 4)
    assert subscription.take() is None
    assert not subscription.searching


def test_a_subscriber_resumes_on_a_node_that_has_not_met_the_others() -> None:
    here, there = EventEngine(), EventEngine()
    for serial in range(1, 11):
        there.apply(0, publish(serial))
    resumed = here.subscribe(0, "c", ("*",), 7)
    take_over(here, 0, there.freeze(0))
    assert ids(resumed) == [8, 9, 10]


def test_an_id_of_an_earlier_life_of_the_cluster_hides_nothing() -> None:
    engine = EventEngine()
    for serial in range(1, 4):
        engine.apply(0, publish(serial))
    resumed = engine.subscribe(0, "c", ("*",), 5000)
    engine.apply(0, publish(4))
    assert taken(resumed) == [], "the others may know this id, so it waits until this node has caught up"
    engine.begin(0, "c", resumed)
    engine.begin(0, "c", resumed)
    found = taken(resumed)
    assert found[0] == Lost(1)
    assert [item.id for item in found[1:] if isinstance(item, RetainedEvent)] == [1, 2, 3, 4]


def test_an_id_never_stands_for_two_events() -> None:
    """Two nodes go on without the third, which publishes alone. Then it takes over their events, and its programs
    connect again."""
    together, apart = EventEngine(), EventEngine()
    for engine in (together, apart):
        for serial in range(1, 6):
            engine.apply(0, publish(serial, at=1_700_000_000))
    shared = apart.channels["c"].last
    live = apart.subscribe(0, "c", ("*",), shared)
    alone = [apart.apply(0, publish(serial, at=1_700_000_060), alone=True) for serial in (11, 12)]
    other = [together.apply(0, publish(serial, at=1_700_000_060)) for serial in range(21, 27)]
    assert {entry.id for entry in alone if entry}.isdisjoint(entry.id for entry in other if entry)
    assert alone[0] is not None
    assert alone[1] is not None
    assert alone[1].id == alone[0].id + 1
    take_over(apart, 0, together.freeze(0))
    assert [item if isinstance(item, Lost) else item.published.serial for item in taken(live)] == [
        *(11, 12),
        *range(21, 27),
    ]
    resumed = apart.subscribe(0, "c", ("*",), alone[1].id)
    apart.begin(0, "c", resumed)
    found = taken(resumed)
    assert found[0] == Lost(1)
    assert [item.published.serial for item in found[1:] if isinstance(item, RetainedEvent)][-6:] == [*range(21, 27)]


def test_after_a_time_without_a_quorum_the_ids_go_on() -> None:
    engine, joined = EventEngine(), EventEngine()
    for serial in range(1, 4):
        engine.apply(0, publish(serial, at=1_700_000_000))
    before = engine.channels["c"].last
    for serial in range(4, 7):
        engine.apply(0, publish(serial, at=1_700_000_100), alone=True)
    take_over(joined, 0, engine.freeze(0))
    for each in (engine, joined):
        for serial in (7, 8):
            each.apply(0, publish(serial, at=1_700_000_200))
        found = taken(each.subscribe(0, "c", ("*",), before))
        assert [item.published.serial for item in found if isinstance(item, RetainedEvent)] == [4, 5, 6, 7, 8]
    assert engine.channels["c"].last == joined.channels["c"].last
    assert not isinstance(found[0], Lost)


@pytest.mark.slow
def test_sides_that_separate_again_and_again_use_different_ids() -> None:
    """Random partitions of three nodes. No id stands for two events."""
    random = Random(3)
    for _ in range(200):
        engines = {1: EventEngine(), 2: EventEngine(), 3: EventEngine()}
        sides: list[tuple[int, ...]] = [(1, 2, 3)]
        given: dict[int, int] = {}
        serial, at = 0, 1_700_000_000
        for _ in range(30):
            if random.random() < 0.3:
                before = {node: side for side in sides for node in side}
                sides = random.choice([[(1, 2, 3)], [(1, 2), (3,)], [(1, 3), (2,)], [(1,), (2, 3)], [(1,), (2,), (3,)]])
                for side in sides:
                    # Those that come from the largest side keep their events, and the others take them over.
                    source = max(side, key=lambda node: (len(before[node]), -node))
                    lost = not set(before[source]) <= set(side)
                    if lost:
                        engines[source].nodes_changed(min(side), parted=len(side) < 2)
                    for node in set(side) - set(before[source]):
                        take_over(engines[node], 0, engines[source].freeze(0))
                    for node in side:
                        parted = lost and node in before[source] and node != source and len(side) < 2
                        engines[node].nodes_changed(min(side), parted=parted)
            at += random.choice((0, 0, 1, -2))
            for side in sides:
                serial += 1
                ids = {
                    entry.id
                    for node in side
                    if (entry := engines[node].apply(0, publish(serial, at=at), alone=len(side) < 2)) is not None
                }
                assert len(ids) == 1, "EVENT-1"
                (id,) = ids
                assert given.setdefault(id, serial) == serial, "an id for two events"


def test_a_node_that_is_cut_off_twice_gives_new_ids_also_with_a_wrong_clock() -> None:
    """The first event came from a node whose clock was an hour ahead. The others do not know the ids of the first time
    alone when the second one begins."""
    others, alone = EventEngine(), EventEngine()
    for engine in (others, alone):
        engine.apply(0, publish(1, at=1_700_003_600))
    given: set[int] = set()
    for first in (100, 2000):
        alone.separated()
        for serial in range(first, first + 1100):
            entry = alone.apply(0, publish(serial, at=1_700_000_010), alone=True)
            assert entry is not None
            given.add(entry.id)
        last = entry.id
        other = others.apply(0, publish(first + 1500, at=1_700_000_010))
        assert other is not None
        given.add(other.id)
        take_over(alone, 0, others.freeze(0))
        resumed = alone.subscribe(0, "c", ("*",), last)
        alone.begin(0, "c", resumed)
        assert taken(resumed)[0] == Lost(1)
    assert len(given) == 2 * 1101


def test_an_event_that_reaches_both_sides_after_their_separation_comes_once() -> None:
    here, there = EventEngine(), EventEngine()
    for engine in (here, there):
        engine.apply(0, publish(1))
    live = here.subscribe(0, "c", ("*",), None)
    for node, engine in ((1, here), (2, there)):
        engine.nodes_changed(node, parted=True)
        engine.apply(0, publish(2), alone=True)
    entry, other = here.apply(0, publish(4), alone=True), there.apply(0, publish(3), alone=True)
    assert entry is not None
    assert other is not None
    assert entry.id != other.id
    take_over(here, 0, there.freeze(0))
    assert [item.published.serial for item in taken(live) if isinstance(item, RetainedEvent)] == [2, 4, 3]
    assert [kept.published.serial for kept in next(here.freeze(0)[0].snapshots()).kept] == [1, 2, 3]


def test_a_quorum_with_the_events_of_a_node_that_was_cut_off_gives_new_ids() -> None:
    """The other nodes have published with a quorum in the meantime, and lost everything."""
    others, alone = EventEngine(), EventEngine()
    for engine in (others, alone):
        engine.apply(0, publish(1))
    alone.nodes_changed(1, parted=True)
    removed, entry = others.apply(0, publish(2)), alone.apply(0, publish(3))
    assert removed is not None
    assert entry is not None
    assert entry.id > removed.id


def test_common_events_do_not_come_again_though_newer_ones_have_replaced_them() -> None:
    here, there = EventEngine(), EventEngine()
    live = here.subscribe(0, "c", ("*",), None)
    for engine in (here, there):
        for serial, retain_ms in ((1, 60_000), (2, 0), (3, 0)):
            engine.apply(0, publish(serial, retain_ms=retain_ms))
    here.nodes_changed(1, parted=True)
    for serial in range(4, 9):
        here.apply(0, publish(serial, data=bytes(1_000_000)), alone=True)
    there.apply(0, publish(10))
    take_over(here, 0, there.freeze(0))
    found = [item.published.serial for item in taken(live) if isinstance(item, RetainedEvent)]
    assert found == [1, 2, 3, 4, 5, 6, 7, 8, 10]


def test_a_subscriber_may_name_an_event_of_a_channel_that_this_node_does_not_know_yet() -> None:
    engine = EventEngine()
    resumed = engine.subscribe(0, "c", ("*",), 2)
    for serial in (1, 2, 3):
        engine.apply(0, publish(serial))
    assert ids(resumed) == [3]


def test_a_node_that_takes_part_again_may_have_missed_events_of_new_channels() -> None:
    """It cannot know which of them are newer than the subscription, so it delivers what a new subscriber gets."""
    here, there = EventEngine(), EventEngine()
    waiting = here.subscribe(0, "c", ("*",), None)
    for serial in (1, 2, 3):
        there.apply(0, publish(serial, retain_ms=60_000 if serial == 2 else 0))
    takeover = Takeover(here, again=True)
    for part in there.freeze(0)[0].snapshots():
        takeover.add(0, part)
    takeover.end()
    found = taken(waiting)
    assert found[0] == Lost(2)
    assert [item.id for item in found[1:] if isinstance(item, RetainedEvent)] == [2]


def test_a_channel_that_a_node_made_alone_gives_way_to_that_of_the_others() -> None:
    """A node whose network comes up late has notes of its own on the cluster's channel."""
    others, late = EventEngine(), EventEngine()
    for serial in range(1, 5 * RECENT):
        others.apply(0, publish(serial, at=1_700_000_000))
    watching = late.subscribe(0, "c", ("*",), None)
    late.apply(0, publish(9, at=1_700_009_000), alone=True)
    assert len(taken(watching)) == 1
    take_over(late, 0, others.freeze(0))
    assert taken(watching) == [Lost(1)]
    assert late.channels["c"].last == others.channels["c"].last


def test_a_new_channel_replaces_the_one_that_has_been_idle_for_longest() -> None:
    def in_channel(name: str, at: float, retain_ms: int = 0) -> Publish:
        return msgspec.structs.replace(publish(1, at=at, retain_ms=retain_ms), channel=name)

    engine, joined = EventEngine(), EventEngine()
    hour = event_engine.IDLE_S
    with mock.patch.object(event_engine, "CHANNELS_MAX", 3):
        for name, at, retain_ms in (("retained", 0, 2 * hour * 1000), ("b", 10, 0), ("a", 20, 0)):
            engine.apply(0, in_channel(name, at, retain_ms))
        listening = engine.subscribe(0, "b", ("*",), None)
        assert engine.apply(0, in_channel("new", hour)) is None
        take_over(joined, 0, engine.freeze(0))
        for each in (engine, joined):
            assert each.apply(0, in_channel("new", hour + 11)) is not None
            assert each.channels.keys() == {"retained", "a", "new"}
        assert engine.apply(0, in_channel("b", hour + 21)) is not None
        assert engine.channels.keys() == {"retained", "b", "new"}
        assert len(taken(listening)) == 1, "it listens to the new channel of this name"


def test_idle_channels_give_up_their_events_first() -> None:
    engine = EventEngine()
    with mock.patch.object(event_engine, "KEPT_BYTES", 100_000):
        for channel in ("old", "older", "new"):
            for serial in range(40):
                engine.apply(
                    0, msgspec.structs.replace(publish(serial, data=bytes(744), retain_ms=60_000), channel=channel)
                )
    sizes = {name: channel.size for name, channel in engine.channels.items()}
    assert sizes["new"] == 80_000
    assert sum(sizes.values()) <= 100_000


def test_events_that_a_side_has_had_do_not_come_again_from_the_other() -> None:
    """The retention of an event may end here a moment earlier than there."""
    here, there = EventEngine(), EventEngine()
    for engine, retain_ms in ((here, 1000), (there, 2000)):
        engine.apply(0, publish(1, retain_ms=retain_ms))
    subscription = here.subscribe(0, "c", ("*",), None)
    assert ids(subscription) == [1]
    for engine in (here, there):
        for serial in range(2, RECENT + 10):
            engine.apply(SECOND, publish(serial))
    assert ids(subscription) == list(range(2, RECENT + 10))
    take_over(here, SECOND, there.freeze(SECOND))
    assert taken(subscription) == []


def test_a_subscriber_that_is_behind_counts_the_events_that_its_side_has_given_up() -> None:
    here, there = EventEngine(), EventEngine()
    for engine in (here, there):
        engine.apply(0, publish(1, retain_ms=60_000))
    slow = here.subscribe(0, "c", ("*",), None)
    own = subscriber.WAITING + 2
    for serial in range(2, own + 2):
        here.apply(0, publish(serial, retain_ms=60_000))
    there.apply(0, publish(2 * own, retain_ms=60_000))
    take_over(here, 0, there.freeze(0))
    found = taken(slow)
    seen = [item if isinstance(item, Lost) else item.id for item in found[:4]]
    assert seen == [1, Lost(3), 5, 6], "2 and 3 of this side, and 4, for which there was no room, are gone"


def test_a_channel_of_any_size_is_taken_over_in_parts() -> None:
    here, there = EventEngine(), EventEngine()
    waiting = here.subscribe(0, "c", ("*",), None)
    resumed = here.subscribe(0, "c", ("*",), 30)
    for serial in range(1, 51):
        there.apply(0, publish(serial, data=bytes(200_000), retain_ms=60_000))
    frozen = there.freeze(0)
    assert len(list(frozen[0].snapshots())) > 20
    take_over(here, 0, frozen)
    assert here.channels["c"].size == there.channels["c"].size
    assert ids(waiting) == list(range(1, 51))
    assert ids(resumed) == list(range(31, 51))
    take_over(here, 0, [])
    assert not here.channels


# --- planted bugs -----------------------------------------------------------------------------------------------------


@caught_by("EVENT-1", test_one_side_takes_over_the_events_of_the_other)
def test_plant_ids_go_on_where_this_side_was(patch: pytest.MonkeyPatch) -> None:
    right = KnownChannel.restore

    def restore(self: KnownChannel, now: int, snapshot: Any) -> Any:
        last = self.last
        found = right(self, now, snapshot)
        self.last = last
        return found

    patch.setattr(KnownChannel, "restore", restore)


@caught_by("EVENT-2", test_every_event_is_delivered_or_counted_as_lost)
def test_plant_events_are_dropped_in_silence(patch: pytest.MonkeyPatch) -> None:
    right = Subscriber._drop_one

    def drop_one(self: Subscriber) -> None:
        right(self)
        self._lost -= 1

    patch.setattr(Subscriber, "_drop_one", drop_one)
