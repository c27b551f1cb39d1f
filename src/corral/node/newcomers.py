"""Finds out why a node has failed to join, for the log of the members that have stopped for it."""

from collections.abc import Iterable, Iterator
from typing import Final, final

from corral.base.ids import NodeId, NodeIncarnation
from corral.base.view import View
from corral.cman.events import Row
from corral.cman.wire import WILLING
from corral.ipc.log import JoinFailed


@final
class Newcomers:
    def __init__(self, me: NodeId) -> None:
        self.rows: dict[NodeId, Row] = {}  # the present links
        self._me: Final = me
        self._proposed: Final[dict[NodeId, NodeIncarnation]] = {}

    def promised(self, view: View | None, members: Iterable[NodeIncarnation]) -> None:
        if view is not None and view.quorate:
            self._proposed.update((each.node, each) for each in members if each not in view.members)

    def failed(self, view: View) -> Iterator[JoinFailed]:
        """Yields the nodes that were proposed since the view before this one, and are not in it."""
        proposed = sorted(self._proposed.values())
        self._proposed.clear()
        yield from (self._failure(each, view) for each in proposed if view.quorate and each.node not in view.nodes)

    def _failure(self, newcomer: NodeIncarnation, view: View) -> JoinFailed:
        node, rows = newcomer.node, self.rows
        if (row := rows.get(node)) is None:
            return JoinFailed(node, "link", (self._me,))
        if row.incarnation != newcomer.incarnation:
            return JoinFailed(node, "restart")
        if cut := tuple(each for each in view.nodes if each in rows and not (each in row.up and node in rows[each].up)):
            return JoinFailed(node, "link", cut)
        return JoinFailed(node, "no_answer" if row.flags & WILLING else "withdrawn")
