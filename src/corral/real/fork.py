"""Closes the descriptors in the child of a fork whose closing shows others that this process has ended.

A forked child has copies of all descriptors. With them, the connections of a dead parent would stay open, so its locks
would stay held, and it would still count as a running participant. The child could also send data to a peer in the
parent's name. So these descriptors are replaced by /dev/null in the child. They keep their numbers, because code that
closes them later would otherwise close another file.
"""

import os
from typing import Final, Protocol
from weakref import WeakValueDictionary

FORKED: Final = "it belongs to the process that this one was forked from: open it again here"


class Owner(Protocol):
    def own_descriptors(self) -> list[int]:
        """The descriptors that are open now."""


_owners: WeakValueDictionary[int, Owner] = WeakValueDictionary()


def owned_by(owner: Owner) -> None:
    """Makes every child that is forked from now on close the descriptors of `owner`."""
    _owners[id(owner)] = owner


def _give_up() -> None:
    null = os.open(os.devnull, os.O_RDWR | os.O_CLOEXEC)
    for owner in _owners.values():
        for descriptor in owner.own_descriptors():
            os.dup2(null, descriptor, inheritable=False)
    os.close(null)


os.register_at_fork(after_in_child=_give_up)
