"""The entries of a lockspace: each mount holds one of them in EX, with its name in the value
(docs/internals/format/mounts.md).

An entry is persistent like all locks of its mount. So it stays for exactly as long as the kernel has any of these.
"""

import asyncio
from collections.abc import Sequence
from typing import Final, NamedTuple, final

from corral.api.dlm import CR, EX, EXPEDITE, NL, NOQUEUE, PERSISTENT, VALBLK, Completion, Request
from corral.base.errors import ClusterError
from corral.base.ids import MemberId
from corral.base.world import World
from corral.dlm.modes import EAGAIN
from corral.gfs.disk.format import StructLayout
from corral.libdlm.device import Owner
from corral.libdlm.locks import KernelLocks

NAMES: Final = tuple(b"entry %d" % number for number in range(128))

VALUE: Final = StructLayout(
    "entry", ("incarnation", "Q"), ("round", "Q"), ("node", "I"), ("serial", "I"), ("kernel_node", "I"), ("pid", "I")
)


class Entry(NamedTuple):
    """A mount has taken its entry in the start of `round`."""

    member: MemberId
    round: int
    owner: Owner

    def pack(self) -> bytes:
        return VALUE.pack(self.member.incarnation, self.round, self.member.node, self.member.serial, *self.owner)


def unpack(value: bytes) -> Entry | None:
    incarnation, round, node, serial, kernel_node, pid = VALUE.unpack_from(value)
    return Entry(MemberId(node, incarnation, serial), round, Owner(kernel_node, pid)) if node and pid else None


@final
class Entries:
    """The calls raise ClusterError if the kernel refuses a request. They never end after the device has failed."""

    def __init__(self, world: World, locks: KernelLocks) -> None:
        self._world: Final = world
        self._locks: Final = locks

    async def held(self) -> list[Entry]:
        """Returns the entries that the kernel has. A cancelled call leaves no lock."""
        values = await self._ask([Request("lock", name, NL, EXPEDITE | VALBLK) for name in NAMES], keeps=False)
        named = {
            name: entry
            for name, (_, answer) in zip(NAMES, values, strict=True)
            if answer.value_valid and (entry := unpack(answer.value))
        }
        tries = await self._ask([Request("lock", name, CR, NOQUEUE) for name in named], keeps=False)
        return [entry for entry, (_, answer) in zip(named.values(), tries, strict=True) if answer.status]

    async def take(self, entry: Entry) -> None:
        """Takes the first free entry. It becomes persistent together with its value, so no orphan is without a name."""
        for name in NAMES:
            ((handle, answer),) = await self._ask([Request("lock", name, EX, NOQUEUE)], keeps=True)
            if not answer.status:
                write = Request("convert", mode=EX, flags=VALBLK | PERSISTENT, lock=handle, value=entry.pack())
                await self._ask([write], keeps=True)
                return
        raise ClusterError(f"all {len(NAMES)} entries of its lockspace are taken; unmount the filesystem on a node")

    async def _ask(self, requests: Sequence[Request], *, keeps: bool) -> list[tuple[int, Completion]]:
        answers: dict[int, Completion] = {}
        done: asyncio.Future[None] = self._world.future()

        def completed(handle: int, completion: Completion) -> None:
            answers[handle] = completion
            if not keeps and not completion.status:
                self._locks.submit([Request("unlock", lock=handle)], None)
            if len(answers) == len(requests) and not done.done():
                done.set_result(None)

        handles = self._locks.submit(requests, completed)
        if handles:
            await done
        if errors := {answer.status for answer in answers.values()} - {0, EAGAIN}:
            raise ClusterError(f"Linux's DLM has refused a request for an entry ({min(errors)}); see the kernel's log")
        return [(handle, answers[handle]) for handle in handles]
