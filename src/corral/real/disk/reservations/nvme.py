"""The commands for an NVMe namespace (NVMe Base 2.0), which the kernel passes through unchanged.

The ioctls of linux/pr.h do not serve here. Linux 6.2 to 6.9 can report a conflict as an error of the device, many
kernels cannot remove a registration, and only the newest ones can read the keys.

A registration belongs to the host, so it is valid on all paths to the namespace.
"""

import struct
from errno import EIO, EOPNOTSUPP
from typing import Final, final

from corral.base.reservations import Conflict, Reservation, Unsupported
from corral.real.disk.reservations.commands import TYPES, Action, Capabilities, Change, Commands, Listing
from corral.real.disk.reservations.device import FROM_KERNEL, NO_DATA, TO_KERNEL, Buffer, request

# nvme_passthru_cmd of linux/nvme_ioctl.h: opcode, namespace, address and length of the data, dwords 10 and 11
_COMMAND: Final = struct.Struct("=B3xI16xQ4xIII24x")
NVME_IOCTL_ID: Final = request(NO_DATA, "N", 0x40, 0)
NVME_IOCTL_ADMIN_CMD: Final = request(TO_KERNEL | FROM_KERNEL, "N", 0x41, _COMMAND.size)
NVME_IOCTL_IO_CMD: Final = request(TO_KERNEL | FROM_KERNEL, "N", 0x43, _COMMAND.size)

_IDENTIFY: Final = 0x06
_RESERVATION_REGISTER: Final = 0x0D
_RESERVATION_REPORT: Final = 0x0E
_RESERVATION_ACQUIRE: Final = 0x11
_RESERVATION_RELEASE: Final = 0x15

# These are parts of dword 10.
_REGISTER, _UNREGISTER, _REPLACE = range(3)
_PREEMPT_AND_ABORT: Final = 2
_CLEAR: Final = 1
_IGNORE_KEY: Final = 1 << 3
_PERSIST: Final = 3 << 30  # The namespace keeps its keys over a power loss.

_CODE: Final = 0x7FF  # the type and the code of a status, without the advice about repetitions
_INVALID_OPCODE: Final = 0x01
_INVALID_FIELD: Final = 0x02
_HOST_IDENTIFIER_INCONSISTENT: Final = 0x18
_RESERVATION_CONFLICT: Final = 0x83

# The key is whether hosts have 128-bit identifiers. The value is the size of the report's header and of each entry, and
# the offset of the reservation key in an entry.
_REPORT_LAYOUTS: Final = {True: (64, 8), False: (24, 16)}


@final
class NvmeCommands(Commands):
    def capabilities(self) -> Capabilities:
        data = Buffer(4096)
        if status := self._pass(NVME_IOCTL_ADMIN_CMD, _IDENTIFY, data, 0, 0):
            raise OSError(EIO, f"Identify failed on {self._path} with status {status:#x}")
        bits = bytes(data)[31]  # RESCAP
        if not bits & 0x28:
            raise Unsupported(f"{self._path} has no type of reservation that lets all registered hosts write")
        return Capabilities(persistent=bool(bits & 1), all_registrants=bool(bits & 0x20))

    def register(self, key: int) -> None:
        """Registers the key for this host. If the host has another key, NVMe refuses that, so the key is replaced."""
        try:
            self._register(0, key)
        except Conflict:
            self._register(key, key, ignores_key=True)

    def reset(self) -> None:
        """The reset of a controller ends only the commands of its own host, and that of a subsystem ends all
        connections to all of its namespaces."""
        raise Unsupported(EOPNOTSUPP, f"{self._path} is an NVMe namespace, which has no reset")

    def _send(self, change: Change) -> None:
        name = change.action.value
        opcode, dword10 = _command_of(change)
        keys = struct.pack("<QQ", change.key, change.other)[: 8 if change.action is Action.CLEAR else 16]
        status = self._pass(NVME_IOCTL_IO_CMD, opcode, Buffer(len(keys), keys), dword10, 0)
        if status & _CODE == _RESERVATION_CONFLICT:
            raise self._conflict(name)
        if status & _CODE in (_INVALID_OPCODE, _INVALID_FIELD):  # SPDK does not add the bit Do Not Retry.
            raise self._lacking(name)
        if status:
            raise self._failure(name, status)

    def _list(self, room: int) -> Listing:
        for extended, (size, key_offset) in _REPORT_LAYOUTS.items():
            length = size * (1 + room)
            report = Buffer(length)
            status = self._pass(NVME_IOCTL_IO_CMD, _RESERVATION_REPORT, report, length // 4 - 1, extended)
            if status == 0:
                data = bytes(report)
                generation, kind, count = struct.unpack_from("<IBH", data)
                places = [size * (1 + index) + key_offset for index in range(min(count, room))]
                keys = tuple(int.from_bytes(data[place : place + 8], "little") for place in places)
                return Listing(generation, count, keys, TYPES.get(kind, Reservation.OTHER))
            if status & _CODE not in (_HOST_IDENTIFIER_INCONSISTENT, _INVALID_FIELD):
                break
        if status & _CODE == _INVALID_OPCODE:
            raise Unsupported(f"{self._path} has no reservations: it lacks the command Reservation Report")
        raise OSError(EIO, f"Reservation Report failed on {self._path} with status {status:#x}")

    def _prepare(self) -> None:
        """Does nothing, because NVMe has no unit attentions."""

    def _pass(self, number: int, opcode: int, data: Buffer, dword10: int, dword11: int) -> int:
        namespace = self._device.ioctl(NVME_IOCTL_ID, bytearray(1))
        command = _COMMAND.pack(opcode, namespace, data.address, len(bytes(data)), dword10, dword11)
        return self._device.ioctl(number, bytearray(command))


def _command_of(change: Change) -> tuple[int, int]:
    """Returns the opcode and dword 10."""
    match change.action:
        case Action.REGISTER:
            action = _UNREGISTER if not change.other else _REPLACE if change.key else _REGISTER
            return _RESERVATION_REGISTER, _PERSIST | _IGNORE_KEY * change.ignores_key | action
        case Action.RESERVE:
            return _RESERVATION_ACQUIRE, change.kind << 8
        case Action.PREEMPT:
            return _RESERVATION_ACQUIRE, change.kind << 8 | _PREEMPT_AND_ABORT
        case Action.CLEAR:
            return _RESERVATION_RELEASE, _CLEAR
