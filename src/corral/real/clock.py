"""Times of the wall clock, as commands and the page show them."""

import time
from datetime import UTC, datetime


def since_boot(at_ns: int) -> float:
    """Converts a time of CLOCK_BOOTTIME on this machine to Unix seconds."""
    return time.time() - (time.clock_gettime_ns(time.CLOCK_BOOTTIME) - at_ns) / 1e9


def timestamp(unix: float) -> str:
    """The only form of times in --json: ISO 8601 in UTC. Empty for 0, which means never."""
    return datetime.fromtimestamp(unix, UTC).isoformat(timespec="milliseconds") if unix else ""


def local_time(unix: float) -> str:
    """The form of times in tables."""
    return datetime.fromtimestamp(unix).astimezone().strftime("%F %T.%f")[:-3]
