"""The race of two nodes on the deciding disk, whose winner may continue alone (docs/internals/design/reservations.md).

A node has won when one read shows a confirmed key of its own and no key of the other node. It reads only after it has
stopped answering the heartbeats of the other node. That node can still register, but it cannot confirm its key.

CMAN-15  A node that has no key on the deciding disk gets a confirmed one only after the other node has answered a
         later heartbeat, while it continues alone, or after an operator's confirmation. A node that leaves the other
         one has no confirmed key. So of two nodes that have no contact, at most one wins.
"""

from collections.abc import Callable

from corral.base.errors import FenceError
from corral.base.reservations import KeyList
from corral.fence.keeper import Keeper
from corral.fence.key import Key


class NoRight(FenceError):
    """This node has no confirmed key, so it cannot win."""


async def race(keeper: Keeper, wanted: Callable[[], bool], *, entitled: bool) -> bool:
    """Takes one step, and returns whether this node has won. `wanted()` is true while the nodes have not met again.
    `entitled` means that an operator has confirmed that the other node is off. Raises NoRight, another FenceError or
    OSError."""
    keys = await keeper.read()
    rivals = _keys_of(keeper, keys, own=False)
    if keeper.confirmed in keys.keys:
        if not rivals or await keeper.remove(keeper.confirmed, rivals, keys.reservation, wanted):
            return not rivals
        if await keeper.read() != keys:
            return False
        rights = [keeper.confirmed]  # The key may be only on paths that have logged in again since they registered it.
    else:
        rights = [key for key in _keys_of(keeper, keys, own=True) if Key.decode(key).confirmed]
    if not rights and not entitled:
        last = any(Key.decode(key).confirmed for key in rivals)
        why = "show that the other node was the last one to work" if last else "do not show which node was the last"
        raise NoRight(f"the keys on disk {keeper.disk.name} {why}")
    async with keeper.holding():
        if wanted():
            await _take_over(keeper, rights[0] if rights else keeper.provisional, entitled=entitled)
    if await keeper.read() == keys:
        raise FenceError(f"no working path to disk {keeper.disk.name} has the key of this node")
    return False


async def _take_over(keeper: Keeper, former: int, *, entitled: bool) -> None:
    """Gives a working path the confirmed key, to which the key `former` entitles this node. After a boot, `former` may
    be on paths that no longer exist. Then the new key is confirmed only if `former` is still registered beside it, or
    if the node is `entitled`."""
    had, had_not = await keeper.on_each_path(former, keeper.confirmed)
    if had:
        return
    await keeper.register(had_not[:1])
    if entitled or former in (await keeper.read()).keys:
        await keeper.on_each_path(keeper.provisional, keeper.confirmed)


async def resign(keeper: Keeper) -> bool:
    """Takes one step to give up the right to win, and returns whether that is done. A key stays registered, because
    the reservation ends with the last one. Raises FenceError or OSError."""
    keeper.give_up_key()
    keys = await keeper.disk.read()
    resigned = Key(keeper.tag, keeper.me.node, 0, confirmed=False).number
    own = [key for key in _keys_of(keeper, keys, own=True) if key != resigned]
    for key in own:
        await keeper.on_each_path(key, resigned)
    left = [key for key in own if key in (await keeper.disk.read()).keys]
    if left and not await keeper.remove(resigned, left, keys.reservation):
        raise FenceError(f"no working path to disk {keeper.disk.name} has a key of this node")
    return not own


def _keys_of(keeper: Keeper, keys: KeyList, *, own: bool) -> list[int]:
    """Returns the keys of all incarnations of this node (`own`) or of the other node."""
    decoded = sorted({Key.decode(number) for number in keys.keys})
    return [key.number for key in decoded if key.tag == keeper.tag and (key.node == keeper.me.node) == own]
