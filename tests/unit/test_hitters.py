"""The counter of the most used keys: exact while uses are rare, within its bounds when keys or uses are many."""

from collections import Counter

import pytest
from hypothesis import given
from hypothesis import strategies as st

from corral.base.hitters import FADE_NS, PACE_NS, STRIDE_MAX, HeavyHitters
from corral.base.time import MICROSECOND, MILLISECOND, SECOND

SLOW = 5 * PACE_NS  # between two uses: each one is counted


def use(hitters: HeavyHitters[int], now: int, key: int) -> bool:
    """As a caller on a hot path does it. Returns whether this use was looked at."""
    hitters.left -= 1
    if hitters.left:
        return False
    hitters.take(now, key)
    return True


@pytest.mark.slow
@given(st.lists(st.integers(0, 40), max_size=400), st.integers(1, 16))
def test_ranks_keep_the_bounds_of_space_saving(keys: list[int], size: int) -> None:
    hitters: HeavyHitters[int] = HeavyHitters(size)
    true: Counter[int] = Counter()
    for turn, key in enumerate(keys):
        assert use(hitters, turn * SLOW, key)
        true[key] += 1
    assert len(hitters) == min(size, len(true))
    for key, count in true.items():
        hitter = hitters.get(key)
        if hitter is None:
            assert count <= len(keys) / size
        else:
            assert hitter.count <= count <= hitter.rank <= count + len(keys) / size
            assert len(true) > size or hitter.count == count


@pytest.mark.slow
@given(st.lists(st.tuples(st.integers(0, 2 * PACE_NS), st.integers(0, 300)), max_size=500), st.integers(0, 600))
def test_ranks_add_up_to_the_uses_when_no_key_was_replaced(steps: list[tuple[int, int]], limit: int) -> None:
    hitters: HeavyHitters[int] = HeavyHitters(1000)
    now = uses = 0
    for pause, key in steps:
        now += pause
        uses += 1
        if use(hitters, now, key):
            assert sum(hitter.rank for hitter in hitters) == uses
            assert all(1 <= hitter.count <= hitter.rank for hitter in hitters)
    top = hitters.top(now, limit)
    assert len(top) == min(limit, len(hitters))
    assert [hitter.rank for hitter in top] == sorted((hitter.rank for hitter in top), reverse=True)
    assert use(hitters, now, -1), "the use after an answer is always counted"
    assert sum(hitter.rank for hitter in hitters) == uses + 1


def test_fast_uses_are_sampled_and_keys_in_turn_do_not_hide_each_other() -> None:
    hitters: HeavyHitters[int] = HeavyHitters()
    looked_at = sum(use(hitters, turn * MICROSECOND, turn % 4) for turn in range(400_000))
    assert looked_at < 400_000 / STRIDE_MAX * 1.2
    assert sorted(hitter.key for hitter in hitters) == [0, 1, 2, 3]
    assert all(90_000 < hitter.count < 110_000 for hitter in hitters)


def test_keys_that_are_used_once_do_not_look_busy() -> None:
    hitters: HeavyHitters[int] = HeavyHitters()
    for turn in range(50_000):
        use(hitters, turn * 100 * MICROSECOND, turn if turn % 20 else -1)
    busiest, *others = sorted(hitters, key=lambda hitter: -hitter.count)
    assert busiest.key == -1
    assert 1500 < busiest.count <= 2700
    assert {hitter.count for hitter in others} == {1}


def test_every_use_counts_again_after_a_burst() -> None:
    hitters: HeavyHitters[int] = HeavyHitters()
    for turn in range(10_000):
        use(hitters, turn * MICROSECOND, 1)
    later = SECOND
    while not use(hitters, later, 2):
        later += MILLISECOND
    assert all(use(hitters, later + turn * MILLISECOND, 2) for turn in range(1, 10))


def test_a_key_of_the_past_makes_room_for_those_of_the_present() -> None:
    hitters: HeavyHitters[int] = HeavyHitters(2)
    now = 0
    for key in (1, 2) * 1000:
        now += SLOW
        use(hitters, now, key)
    now += 20 * FADE_NS
    for key in (3, 4) * 3:
        now += SLOW
        use(hitters, now, key)
    assert [(hitter.key, hitter.count) for hitter in hitters.top(now, 2)] == [(3, 3), (4, 3)]


def test_waits_are_added_up_for_all_users() -> None:
    hitters: HeavyHitters[int] = HeavyHitters()
    hitters.wait(0, 7, 0)
    assert not len(hitters), "nothing to count"
    hitters.wait(10, 7, 1)
    hitters.wait(20, 7, 3)
    hitters.wait(30, 7, 0)
    hitters.wait(90, 7, 1)
    (hitter,) = hitters.top(100, 9)
    assert (hitter.waited_ns, hitter.waiting, hitter.count) == (10 + 30 + 10, 1, 0)
