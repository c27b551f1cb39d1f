"""The progress of one victim through turns, methods and attempts. This is state only; the engine decides."""

import re
from collections.abc import Container
from typing import Final, final

from corral.base.ids import NodeId, NodeIncarnation
from corral.base.time import Instant

KINDS_MAX: Final = 8
NUMBER: Final = re.compile(r"\d+")


@final
class Victim:
    """The progress of one victim. `turn` counts the turns that are over, `method` the methods tried in this node's
    turn. `gates`: RoundDone waits for this victim."""

    def __init__(self, incarnation: NodeIncarnation, not_before: Instant, *, gates: bool) -> None:
        self.incarnation = incarnation
        self.not_before = not_before
        self.waits_delay = True  # not_before is a configured delay, not a pause between turns
        self.gates = gates
        self.turn = 0
        self.method = 0
        self.remote = ""  # the method of the agent that runs on another member
        self.is_announced = False  # This member has sent Attempting in its present turn.
        self.deferrals = 0  # turns of other members that FenceDeferred has reported
        self.failures = 0
        self.last_error = ""
        self.operator = False  # the last method has not failed, but waits for a person

    @property
    def node(self) -> NodeId:
        return self.incarnation.node

    @property
    def turn_begun(self) -> bool:
        """True if the member whose turn it is has begun an attempt on another node, or has failed with one here."""
        return self.remote != "" or self.method > 0

    def note_failure(self, text: str, *, operator: bool) -> None:
        self.failures += not operator
        self.last_error = text
        self.operator = operator


@final
class Repeats:
    """Counts how often each failure of a (victim, method) was seen. Texts that differ in numbers only count as the same
    failure, because programs put times, ports and process ids into their errors."""

    def __init__(self) -> None:
        self._seen: dict[tuple[NodeIncarnation, str], dict[str, int]] = {}

    def count(self, victim: NodeIncarnation, method: str, text: str) -> int:
        seen = self._seen.setdefault((victim, method), {})
        kind = NUMBER.sub("#", text)
        if kind not in seen and len(seen) >= KINDS_MAX:
            kind = next(iter(seen))  # every error of this program differs: do not log a line for each
        seen[kind] = seen.get(kind, 0) + 1
        return seen[kind]

    def is_retry(self, victim: NodeIncarnation, method: str) -> bool:
        return (victim, method) in self._seen

    def retain(self, victims: Container[NodeIncarnation]) -> None:
        for victim in [key[0] for key in self._seen if key[0] not in victims]:
            self.forget(victim)

    def forget(self, victim: NodeIncarnation) -> None:
        for key in [key for key in self._seen if key[0] == victim]:
            del self._seen[key]
