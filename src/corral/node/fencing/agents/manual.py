"""Agent `manual`: an operator makes sure that the node is off and confirms it. Proof: MANUAL, a recorded confirmation.

The confirmation does not pass through this agent: `corral fence ack` sends it to the engine of any member (ManualAck).
This agent only reports what the fencing waits for. It fails at once instead of waiting, because a node on which an
agent works may not join, and the wait also ends when the node joins again clean.
"""

from corral.api.fence import MANUAL
from corral.base.causes import FenceOperator
from corral.base.errors import FenceError
from corral.base.ids import NodeIncarnation


class OperatorNeeded(FenceError):
    """A person has to act. The agent has not failed."""


class ManualAgent:
    proof = MANUAL

    async def off(self, victim: NodeIncarnation) -> None:
        raise OperatorNeeded(FenceOperator(victim.node).sentence())

    async def on(self, victim: NodeIncarnation) -> None:
        raise FenceError(f"node {victim.node} was fenced by hand; it is switched on by hand")

    async def status(self, victim: NodeIncarnation) -> bool | None:
        return None
