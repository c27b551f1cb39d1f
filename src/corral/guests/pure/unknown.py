"""Decides whether the statuses show all protected guests that may need a datastore. This is pure code."""

import math

from corral.guests.pure.status import Overview


def doubt_about(seen: Overview, datastore: str) -> str:
    """Returns a sentence if a guest may need the datastore although no status shows that, or ""."""
    doubt = f"a protected guest may still need the datastore {datastore}, because"
    if damaged := [each.name for each in seen.guests if each.state == "damaged"]:
        return f"{doubt} the record {damaged[0]} is damaged; see `corral health`"
    # Only the first hosts that can read the records report the guests.
    first = min((node for node, each in seen.hosts.items() if each.host.has_records), default=math.inf)
    if not seen.guests and ((seen.hosts and first == math.inf) or any(node < first for node in seen.silent)):
        return f"{doubt} no host reports the records; see `corral health`, or stop corral-guests if it has no guests"
    return ""
