"""Chooses the snapshots that a rule such as hourly=24,daily=7 keeps. This is pure code.

The automatic snapshots of a subject form *series*: that of its schedule, and one for each rule of `create --keep`.

SNAP-4  A rule counts and deletes only its own series, and never the snapshot that has just been made. An automatic
        snapshot without a series goes only when no rule of its subject keeps it, and one made by hand never does.
"""

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from datetime import datetime
from typing import Final

from corral import ClusterError
from corral.snapshots.manifest import Manifest

# Two snapshots lie in the same period if this format gives the same text for their local times.
PERIODS: Final = {"hourly": "%F %H%z", "daily": "%F", "weekly": "%G-%V", "monthly": "%Y-%m", "yearly": "%Y"}
LAST: Final = "last"
COUNT_MAX: Final = 1000
ALL: Final = {LAST: (len(PERIODS) + 2) * COUNT_MAX}  # This rule keeps more than any other one has left.
SCHEDULE: Final = "schedule"  # The series of a schedule has this name, whatever its rule is.
UNKNOWN: Final = ""  # Version 0.4.0 has made such an automatic snapshot.

Rule = Mapping[str, int]


def parse(text: str) -> dict[str, int]:
    """Reads a rule. A number alone stands for that number of newest snapshots. Raises ClusterError."""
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


def text_of(rule: Rule) -> str:
    return ",".join(f"{period}={count}" for period, count in rule.items())


def series_of(rule: Rule, directory: str = "") -> str:
    """Returns the name of the series of `create --keep`. `directory` distinguishes the directories that have had one
    path. The order of the parts of a rule does not matter."""
    return text_of(dict(sorted(rule.items()))) + (f" #{directory}" if directory else "")


def period_text(seconds: int) -> str:
    """Returns a period in the unit that suits it: 1 day, 90 minutes, 3.5 hours."""
    units = (("day", 86400), ("hour", 3600), ("minute", 60), ("second", 1))
    unit, length = next(each for each in units if seconds % each[1] == 0 or seconds > 3 * each[1])
    return f"{seconds / length:.4g} {unit}{'' if seconds == length else 's'}"


def counted(snapshots: Iterable[Manifest], series: str, until: float) -> list[Manifest]:
    """Returns the snapshots that the rule of a series may delete. Those after `until` come from a clock that was ahead;
    they stay, and use up no period."""
    return [each for each in snapshots if each.is_automatic and each.series in (series, UNKNOWN) and each.time <= until]


def _kept(snapshots: Sequence[Manifest], rule: Rule) -> set[str]:
    """Returns the ids of the snapshots that a rule keeps. They come newest first. A part of the rule keeps the last
    snapshot of each of the latest periods that have one, so a time without snapshots deletes nothing."""
    kept = set[str]()
    for period, count in rule.items():
        last: dict[str, str] = {}
        for each in snapshots:
            moment = datetime.fromtimestamp(each.time).astimezone()
            last.setdefault(moment.strftime(PERIODS[period]) if period in PERIODS else each.id, each.id)
        kept.update([*last.values()][:count])
    return kept


def expired(
    snapshots: Sequence[Manifest], rule: Rule, newest: Manifest, schedule: Rule | None = None
) -> list[Manifest]:
    """Returns the snapshots that the rule of the series of `newest` deletes, counting back from that snapshot.
    `schedule` is the rule of the subject's schedule."""
    earlier = sorted((each for each in snapshots if each.id != newest.id), key=lambda each: each.time, reverse=True)
    candidates = counted([newest, *earlier], newest.series, newest.time)
    kept = {newest.id} | _kept(
        [each for each in candidates if each.series == newest.series], rule if newest.series else {}
    )
    if any(each.series == UNKNOWN for each in candidates):  # Any rule of the subject may have made these.
        rules = {SCHEDULE: schedule or {}}
        for series in {each.series for each in earlier if each.is_automatic}:
            with suppress(ClusterError):
                rules[series] = parse(series.partition(" ")[0])
        for series, its_rule in (*rules.items(), (newest.series, rule)):
            kept |= _kept(counted([newest, *earlier], series, newest.time), its_rule)
    return [each for each in candidates if each.id not in kept]


def left_behind(earlier: Sequence[Manifest], series: str) -> list[str]:
    """Returns a sentence for each other series when one begins, because the new rule may have replaced an old one."""
    sizes = Counter(each.series for each in earlier if each.is_automatic)
    if series in (UNKNOWN, SCHEDULE) or series in sizes:
        return []
    return [
        f"this begins the series {series}, whose rule leaves the snapshots of the series {other} alone ({size}); "
        "delete them if no timer continues that series"
        for other, size in sorted(sizes.items())
        if other not in (UNKNOWN, SCHEDULE)
    ]
