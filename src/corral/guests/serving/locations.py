"""Stores the location history as a permanent status. It lists the datastores on which the records have been.

`drain --lost` cannot mark the directory on the lost LUN as outdated. If that LUN returns, a host that was off would
therefore start guests from its records, unless another service has announced the new history before (MOVE-4).
"""

from contextlib import suppress
from typing import Final

import msgspec

import corral
from corral.guests.pure.records import NAME, LocationHistory

LOCATIONS: Final = f"{NAME}:trail"  # The status has this name.


async def keep_locations(cluster: corral.Cluster, locations: LocationHistory) -> None:
    """Stores a location history in the cluster, if the records have ever moved and the stored one is shorter. Raises
    ClusterError."""
    if len(locations) > 1 and len(locations) > len(await kept_locations(cluster, locations[-1])):
        await cluster.set_status(LOCATIONS, msgspec.json.encode(locations), valid=None)


async def kept_locations(cluster: corral.Cluster, datastore: str) -> LocationHistory:
    """Asks all nodes for the stored location history, and returns the longest one that includes `datastore`, or ()."""
    histories = []
    for status in (await cluster.statuses(LOCATIONS)).values():
        with suppress(msgspec.DecodeError):
            histories.append(msgspec.json.decode(status.data, type=LocationHistory))
    return max((each for each in histories if datastore in each), key=len, default=())
