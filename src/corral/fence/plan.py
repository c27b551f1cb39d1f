"""The fencing side of a round: its victims, the order of turns, and how long a victim may take to return."""

from typing import final

from corral.api.fence import ANY_INCARNATION
from corral.base.ids import NodeId, NodeIncarnation
from corral.base.time import FOREVER, Nanoseconds, from_seconds
from corral.base.view import Round
from corral.config.fence import FenceConfig
from corral.fence.events import Start


def round_victims(event: Start, *, startup: bool) -> frozenset[NodeIncarnation]:
    """The failed incarnations. If no active view was ever known, also every configured node that is not a clean member,
    because no member knows what such a node did before. With `startup` False these are left to the operator."""
    victims = {NodeIncarnation(entry.member.node, entry.member.incarnation) for entry in event.round.failed}
    if event.startup and startup:
        victims.update(NodeIncarnation(node, ANY_INCARNATION) for node in event.absent)
        for member in event.round.member_ids:
            # A node that did not join clean may have left processes of an earlier incarnation behind.
            if NodeIncarnation(member.node, member.incarnation) not in event.clean:
                victims.add(NodeIncarnation(member.node, ANY_INCARNATION))
    return frozenset(victims)


def turn_order(round: Round, witnesses: frozenset[NodeId] = frozenset()) -> tuple[NodeId, ...]:
    """The members of the previous view by id, then the joined by id. As in fenced, the lowest old member is first. A
    witness reaches neither disks nor devices, so it has a turn only among other witnesses."""
    joined = {member.node for member in round.joined}
    nodes = [member.node for member in round.member_ids]
    nodes = [node for node in nodes if node not in witnesses] or nodes
    return tuple(sorted(nodes, key=lambda node: (node in joined, node)))


@final
class Delays:
    def __init__(self, config: FenceConfig) -> None:
        self._config = config
        self._post_join = FOREVER if config.post_join_delay < 0 else from_seconds(config.post_join_delay)
        self._post_fail = from_seconds(config.post_fail_delay)

    def of(self, victim: NodeIncarnation, joining: bool) -> Nanoseconds:
        """Returns the delay before a victim is fenced. `joining`: nodes are joining, so this victim may join soon as
        well."""
        fencing = self._config.nodes.get(victim.node)
        own = from_seconds(fencing.delay) if fencing is not None else 0
        if victim.incarnation == ANY_INCARNATION:
            return self._post_join + own
        if joining and self._post_join < FOREVER:  # post_join_delay -1 waits for nodes never seen, not for failed ones
            return max(self._post_join, self._post_fail) + own
        return self._post_fail + own
