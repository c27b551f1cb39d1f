"""The number of the round at which a node goes on when it cannot know all earlier rounds.

The round is the upper half of the token of a lock, so it must not fall (DLM-2). Rounds that no reachable node has
stored are bounded by the time of day, as long as a cluster begins at most four of them a second on average.
"""

from typing import Final

SECONDS_BEFORE: Final = 1_700_000_000  # between 1970 and corral
ROUNDS_PER_SECOND: Final = 4  # With 4, tokens stay below 2^63 until 2040.
MARGIN: Final = 1 << 24  # rounds that lost nodes may have begun alone
BY_CLOCK_END: Final = (1 << 31) - 8 * MARGIN  # A later time is taken for wrong, because it leaves too few rounds.


def round_by_clock(wall_seconds: int) -> int:
    return ROUNDS_PER_SECOND * (wall_seconds - SECONDS_BEFORE)


def first_round(wall_seconds: int, known: int = 0) -> int:
    """Returns the round above which a new cluster begins. `known` is the highest one of the cluster that it replaces.

    The margin is added only where the clock is of no use. Otherwise the new cluster would be ahead of the clock, on
    which one of two nodes relies when it goes on alone."""
    by_clock = round_by_clock(wall_seconds)
    return by_clock if known <= by_clock < BY_CLOCK_END else known + MARGIN
