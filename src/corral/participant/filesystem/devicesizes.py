"""Asks the other mounts of a filesystem what they see on their devices, for a grow, and answers their questions
(docs/internals/format/mounts.md)."""

from collections.abc import Callable
from errno import EIO, ETIMEDOUT
from typing import Final, final

from corral.base.ids import MemberId
from corral.base.text import shortened
from corral.base.time import MILLISECOND, SECOND, Nanoseconds
from corral.base.view import Round
from corral.gfs.admin.grow import see
from corral.gfs.disk.device import Device
from corral.gfs.locking.features import name_nodes
from corral.gfs.space.superblocks import DeviceSize
from corral.participant.filesystem.wire import CODEC, DeviceSeen, LookAtDevice, SizeMessage

POLL: Final = 10 * MILLISECOND
ERROR_MAX: Final = 200  # characters


@final
class DeviceSizes:
    """Implements `Peers`. `send(peer, payload)` sends in the current round. `limit_ns()` bounds a wait for answers.
    This object must be closed before the mount leaves its group."""

    def __init__(
        self, device: Device, me: MemberId, send: Callable[[MemberId, bytes], None], limit_ns: Callable[[], Nanoseconds]
    ) -> None:
        self.round = 0  # the round that has finished; 0 during a recovery
        self._device: Final = device
        self._world: Final = device.world
        self._me: Final = me
        self._send: Final = send
        self._limit_ns: Final = limit_ns
        self._others: list[MemberId] = []
        self._number = 0
        self._answers: dict[MemberId, DeviceSeen] = {}
        # This has the newest question of each mount until it is answered.
        self._questions: Final[dict[MemberId, LookAtDevice]] = {}
        self._closed = False

    def stop(self) -> None:
        self.round = 0

    def finish(self, round: Round) -> None:
        self.round = round.id
        self._others = sorted(member for member in round.member_ids if member != self._me)

    def close(self) -> None:
        self._closed = True

    async def look(self, number: int, /) -> list[DeviceSize]:
        """Implements `Peers.look`. Only one call may run at a time. A new round drops the messages under way, so the
        question is then sent again."""
        world, asked = self._world, 0
        limit_ns = self._limit_ns()
        end = world.now() + limit_ns
        while not self._closed:
            if self.round and self.round != asked:
                asked, self._answers = self.round, {}
                self._number += 1
                for member in self._others:
                    self._send(member, CODEC.encode(LookAtDevice(self._number, number)))
            silent = [member.node for member in self._others if member not in self._answers]
            if self.round and not silent:
                seen = ((member.node, self._answers[member]) for member in self._others)
                return [
                    DeviceSize(node, each.blocks, each.checksum, shortened(each.error, ERROR_MAX))
                    for node, each in seen
                ]
            if world.now() >= end:
                cause = (
                    f"the disk has not answered on {name_nodes(silent)}" if self.round else "a recovery has not ended"
                )
                raise OSError(
                    ETIMEDOUT, f"{cause} within {limit_ns // SECOND} s: see `corral explain`, and repeat this"
                )
            await world.sleep_until(world.now() + POLL)
        raise OSError(EIO, "the filesystem is being unmounted")

    def deliver(self, peer: MemberId, message: SizeMessage) -> None:
        if isinstance(message, LookAtDevice):
            if peer not in self._questions:
                self._world.spawn(self._answer(peer), "gfs: look at the device")
            self._questions[peer] = message
        elif message.number == self._number:
            self._answers[peer] = message

    async def _answer(self, peer: MemberId) -> None:
        while True:
            question = self._questions[peer]
            report = await see(self._device, question.block)
            if self._questions[peer] is question:
                break
        del self._questions[peer]
        if not self._closed and (not self.round or peer in self._others):
            self._send(peer, CODEC.encode(DeviceSeen(question.number, report.blocks, report.checksum, report.error)))
