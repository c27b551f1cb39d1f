"""Publishes the entries of a node's event log on the channel of the cluster."""

import json
from typing import Final

from corral.api.event import CLUSTER_CHANNEL
from corral.config.schema import NodeConfig
from corral.ipc.log import LogEntry
from corral.node.events.service import EventService

EVERYWHERE: Final = frozenset({"view", "round", "active", "fence"})  # kinds of entries that every member has
EVENTS_KEPT_MS: Final = 24 * 3600 * 1000


def publish(events: EventService, node: NodeConfig, entry: LogEntry, *, is_publisher: bool) -> None:
    """Publishes an entry. If every member has the same entry, only the publisher of the view does so."""
    if is_publisher or entry.kind not in EVERYWHERE:
        data = {"node": node.id, "name": node.name, "text": entry.text, "code": entry.code, "fields": entry.fields}
        events.note(CLUSTER_CHANNEL, entry.kind, json.dumps(data).encode(), EVENTS_KEPT_MS)
