"""Agent `reservations`: removes the keys of the victim from the shared disks. Proof: KEYED, by the keys read back.

`node/fencing/keys` manages the keys. It removes those of all incarnations that are not members, so the victim is among
them.
"""

from collections.abc import Awaitable, Callable

from corral.api.fence import KEYED
from corral.base.errors import FenceError
from corral.base.ids import NodeIncarnation

RemoveKeys = Callable[[], Awaitable[None]]


class ReservationsAgent:
    proof = KEYED

    def __init__(self, remove_keys: RemoveKeys | None) -> None:
        self._remove_keys = remove_keys

    async def off(self, victim: NodeIncarnation) -> None:
        if self._remove_keys is None:
            raise FenceError("agent reservations works only in corrald")
        await self._remove_keys()

    async def on(self, victim: NodeIncarnation) -> None:
        raise FenceError(f"node {victim.node} registers its key itself when it has joined")

    async def status(self, victim: NodeIncarnation) -> bool | None:
        return None
