"""The terms in which heartbeats, pings and probes describe the packets of a link."""

from typing import Final, NamedTuple

from corral.base.time import SECOND

# These are the states of the small and of the large packets on a link.
PASS: Final = "pass"
LOST: Final = "lost"
UNKNOWN: Final = "unknown"

GAP_MAX: Final = 5  # If more packets in a row are missing, that is an outage and no loss.
SILENCE_NS: Final = 120 * SECOND  # The state of a link that has carried nothing for so long is not known.


class Packets(NamedTuple):
    arrived: int
    lost: int
