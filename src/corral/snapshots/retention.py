"""Chooses the snapshots that a rule such as hourly=24,daily=7 keeps. This is pure code.

SNAP-4  Retention deletes no snapshot that was made by hand, and not the one that has just been made.
"""

from collections.abc import Iterable, Mapping
from datetime import datetime
from typing import Final

from corral import ClusterError
from corral.snapshots.manifest import Manifest

# Two snapshots lie in the same period if this format gives the same text for their local times.
PERIODS: Final = {"hourly": "%F %H%z", "daily": "%F", "weekly": "%G-%V", "monthly": "%Y-%m", "yearly": "%Y"}
LAST: Final = "last"
COUNT_MAX: Final = 1000
ALL: Final = {LAST: (len(PERIODS) + 2) * COUNT_MAX}  # This rule keeps more than any other one has left.

Rule = Mapping[str, int]


def parse(text: str) -> dict[str, int]:
    """Reads a rule. A number alone stands for the last so many snapshots. Raises ClusterError."""
    rule: dict[str, int] = {}
    for part in text.split(","):
        period, _, count = (each.strip() for each in part.rpartition("="))
        is_count = count.isascii() and count.isdigit() and len(count) < 5 and 0 < int(count) <= COUNT_MAX
        if (period := period or LAST) not in (LAST, *PERIODS) or period in rule or not is_count:
            raise ClusterError(
                f"{text!r} is no rule such as hourly=24,daily=7. Each of {', '.join((LAST, *PERIODS))} can have one "
                f"number from 1 to {COUNT_MAX}"
            )
        rule[period] = int(count)
    return rule


def united(one: Rule, other: Rule) -> Rule:
    """Returns the rule that keeps all that either keeps."""
    return {period: max(one.get(period, 0), other.get(period, 0)) for period in (*one, *other)}


def text_of(rule: Rule) -> str:
    return ",".join(f"{period}={count}" for period, count in rule.items())


def period_text(seconds: int) -> str:
    """Returns a period in the unit that suits it: 1 day, 90 minutes, 3.5 hours."""
    units = (("day", 86400), ("hour", 3600), ("minute", 60), ("second", 1))
    unit, length = next(each for each in units if seconds % each[1] == 0 or seconds > 3 * each[1])
    return f"{seconds / length:.4g} {unit}{'s' * (seconds != length)}"


def expired(snapshots: Iterable[Manifest], rule: Rule, newest: Manifest) -> list[Manifest]:
    """Returns the automatic snapshots that no part of the rule keeps. A part keeps the last snapshot of each of the
    latest periods that have one, so a time without snapshots deletes nothing. The rule counts back from `newest`.
    Snapshots with later times come from a clock that was ahead; they stay, and use up no period."""
    earlier = (each for each in snapshots if each.is_automatic and each.time <= newest.time and each.id != newest.id)
    candidates = [newest, *sorted(earlier, key=lambda each: each.time, reverse=True)]
    kept = {newest.id}
    for period, count in rule.items():
        last: dict[str, str] = {}
        for each in candidates:
            moment = datetime.fromtimestamp(each.time).astimezone()
            last.setdefault(moment.strftime(PERIODS[period]) if period in PERIODS else each.id, each.id)
        kept.update([*last.values()][:count])
    return [each for each in candidates if each.id not in kept]
