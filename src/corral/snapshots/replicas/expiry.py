"""Chooses the points that are too old. This is pure code.

REPL-2  A sender cannot change a point, and cannot make the receiver delete one before its time.
"""

import re
from collections.abc import Sequence
from datetime import datetime
from itertools import pairwise
from typing import Final

from corral import ClusterError
from corral.snapshots import retention

DEFAULT: Final = "hourly=24,daily=14"
HOURS: Final = {"hourly": 1, "daily": 24, "weekly": 7 * 24, "monthly": 31 * 24, "yearly": 366 * 24}


def parse(text: str) -> retention.Rule:
    """Reads a rule whose parts are separated by commas, spaces or line breaks. Raises ClusterError."""
    try:
        rule = retention.parse(re.sub(r"(?<=\d)\s+(?=[a-z])", ",", text.strip()))
    except ClusterError:
        raise ClusterError(
            f"{text.strip()!r} is no rule such as {DEFAULT}. Each of {', '.join(HOURS)} can have one number from 1 to "
            f"{retention.COUNT_MAX}"
        ) from None
    if retention.LAST in rule:
        raise ClusterError(f"a receiver does not count its points; use a rule such as {DEFAULT}")
    return rule


def expired(arrivals: Sequence[float], rule: retention.Rule, now: float) -> list[int]:
    """Returns the indexes of the points that the rule does not keep. `arrivals` has their times, in their order.

    The age of a point begins when the next one arrives. The first point of a period stays for as many periods as the
    rule says, and every other point for one of the shortest periods."""
    found, seen = [], set()
    for index, (arrival, following) in enumerate(pairwise(arrivals)):
        hours, moment = min(HOURS[period] for period in rule), datetime.fromtimestamp(arrival).astimezone()
        for period, count in rule.items():
            if (key := (period, moment.strftime(retention.PERIODS[period]))) not in seen:
                seen.add(key)
                hours = max(hours, count * HOURS[period])
        if now - max(arrival, following) > 3600 * hours:
            found.append(index)
    return found
