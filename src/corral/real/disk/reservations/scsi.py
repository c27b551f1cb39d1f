"""The commands for a SCSI unit. Changes use the ioctls of linux/pr.h. Before Linux 6.19, reads need SG_IO and SPC-4.

A positive result of a reservation ioctl is a status. Since Linux 6.2 it is one of the PR_STS_* values. Before, it was
the raw result of the SCSI layer, which does not show why a unit has refused a command.
"""

import struct
from errno import EINVAL, EIO, ENOTTY, EOPNOTSUPP
from typing import Final, NamedTuple, final

from corral.base.reservations import Reservation, Unsupported
from corral.real.disk.reservations.commands import TYPES, Action, Capabilities, Change, Commands, Listing, Rejected
from corral.real.disk.reservations.device import FROM_KERNEL, TO_KERNEL, Buffer, request

_TWO_KEYS: Final = struct.Struct("=QQII")  # pr_registration: old, new, flags; pr_preempt: own, victim, type, flags
_ONE_KEY: Final = struct.Struct("=QII")  # pr_reservation: key, type, flags; pr_read_reservation: key, generation, type
_KEY_LIST: Final = struct.Struct("=IIQ")  # pr_read_keys: generation, number of keys, pointer

IOC_PR_REGISTER: Final = request(TO_KERNEL, "p", 200, _TWO_KEYS.size)
IOC_PR_RESERVE: Final = request(TO_KERNEL, "p", 201, _ONE_KEY.size)
IOC_PR_PREEMPT_ABORT: Final = request(TO_KERNEL, "p", 204, _TWO_KEYS.size)
IOC_PR_CLEAR: Final = request(TO_KERNEL, "p", 205, _ONE_KEY.size)
IOC_PR_READ_KEYS: Final = request(TO_KERNEL | FROM_KERNEL, "p", 206, _KEY_LIST.size)
IOC_PR_READ_RESERVATION: Final = request(FROM_KERNEL, "p", 207, _ONE_KEY.size)

SG_IO: Final = 0x2285
_HEADER: Final = struct.Struct("@iiBBHIPPPIIiPBBBBHHiII0P")  # sg_io_hdr of scsi/sg.h
_NO_TRANSFER: Final = -1
_FROM_DEVICE: Final = -3
_TIMEOUT_MS: Final = 30_000  # The kernel uses this timeout for the other commands. A timeout starts its error recovery.
_SENSE_SIZE: Final = 96

SG_SCSI_RESET: Final = 0x2284
_ONLY_THE_UNIT: Final = struct.pack("=i", 0x101)  # SG_SCSI_RESET_DEVICE with SG_SCSI_RESET_NO_ESCALATE

_TEST_UNIT_READY: Final = bytes(6)
_INQUIRY: Final = 0x12
_IDENTIFICATION_PAGE: Final = 0x83
_IDENTIFICATION_SIZE: Final = 255  # Every unit accepts this length, and LIO lists its own identifiers first.
_PERSISTENT_RESERVE_IN: Final = 0x5E
_READ_KEYS: Final = 0
_READ_RESERVATION: Final = 1
_REPORT_CAPABILITIES: Final = 2

_CHECK_CONDITION: Final = 2  # also PR_STS_IOERR
_RESERVATION_CONFLICT: Final = 0x18  # also PR_STS_RESERVATION_CONFLICT
_ILLEGAL_REQUEST: Final = 5
_UNIT_ATTENTION: Final = 6
_UNKNOWN_COMMAND: Final = (0x20, 0x24)  # the additional sense codes for an operation code and for a service action
_ATTENTIONS_MAX: Final = 16  # A unit queues its unit attentions, and reports one for each command.
_NO_DIRECTORY: Final = ". LIO logs it on the target, and needs the directory `pr` below its dbroot, such as /etc/target"
_TYPES: Final = {5: Reservation.REGISTRANTS_ONLY, 7: Reservation.ALL_REGISTRANTS}


class _Answer(NamedTuple):
    status: int
    sense_key: int
    sense_code: int
    data: bytes


def designators(page: bytes) -> set[tuple[int, bytes]]:
    """Returns the identifiers of the unit itself in a Device Identification page, without those of its ports."""
    found = set()
    offset, end = 4, min(len(page), 4 + int.from_bytes(page[2:4]))
    while offset + 4 <= end:
        kind, length = page[offset + 1], page[offset + 3]
        if kind & 0x30 == 0 and kind & 0x0F in (1, 2, 3, 8):  # T10, EUI-64, NAA, name: the kernel chooses among these
            found.add((kind & 0x0F, page[offset + 4 : offset + 4 + length]))
        offset += 4 + length
    return found


def _is_lio(page: bytes) -> bool:
    """Returns whether a Device Identification page has the company number or the vendor name of LIO. Appliances that
    are built on LIO usually change only the name."""
    return any(value.hex().startswith("6001405") or value.startswith(b"LIO-ORG") for _, value in designators(page))


@final
class ScsiCommands(Commands):
    def identification(self, size: int) -> bytes:
        """Returns the Device Identification page, as the unit reports it now."""
        return self._data("INQUIRY", struct.pack(">BBBHx", _INQUIRY, 1, _IDENTIFICATION_PAGE, size), size)

    def capabilities(self) -> Capabilities:
        data = self._reserve_in("REPORT CAPABILITIES", _REPORT_CAPABILITIES, 8)
        types = data[4] if data[3] & 0x80 else 0x20  # a unit that lists no types gets the most common one
        if not types & 0xA0:
            raise Unsupported(f"{self._path} has no type of reservation that lets all registered hosts write")
        return Capabilities(persistent=bool(data[2] & 1), all_registrants=bool(types & 0x80))

    def preempt(self, key: int, victim: int, reservation: Reservation) -> None:
        """LIO labels every command with the key of the reservation's holder (`target_scsi3_pr_reservation_check`), so
        it finds no command of any other victim to abort. A LOGICAL UNIT RESET waits for the commands of all hosts."""
        needs_reset = _is_lio(self.identification(_IDENTIFICATION_SIZE))
        super().preempt(key, victim, reservation)
        if needs_reset:
            self.reset()

    def reset(self) -> None:
        """Linux returns 0 only if the unit has answered that the reset is complete (`scsi_ioctl_reset`). It gives EIO
        for every failure, also if the driver has no such reset."""
        try:
            self._device.ioctl(SG_SCSI_RESET, bytearray(_ONLY_THE_UNIT))
        except OSError as error:
            cause = f"LOGICAL UNIT RESET failed on {self._path} ({error.strerror})"
            raise OSError(EIO, f"{cause}: check the path and the log of the target") from None

    def _send(self, change: Change) -> None:
        number, argument = _ioctl_of(change)
        self._call(change.action.value, number, bytearray(argument))

    def _call(self, name: str, number: int, argument: bytearray) -> None:
        try:
            status = self._device.ioctl(number, argument)
        except OSError as error:
            if error.errno in (EINVAL, ENOTTY, EOPNOTSUPP):
                raise self._lacking(name) from None
            raise OSError(error.errno, f"{name} failed on {self._path}: {error.strerror}") from None
        # Older kernels add codes of their own in the higher bytes.
        if status & 0xFF == _RESERVATION_CONFLICT:
            raise self._conflict(name)
        if status & 0xFF == _CHECK_CONDITION:
            hint = _NO_DIRECTORY if number == IOC_PR_REGISTER else ""
            raise Rejected(EIO, f"{name} failed on {self._path}; the kernel's log (dmesg) has the reason{hint}")
        if status:
            raise self._failure(name, status)

    def _list(self, room: int) -> Listing | None:
        try:
            return self._list_by_kernel(room)
        except Rejected:  # The kernel is older, or the unit's own answer will explain the failure.
            return self._list_by_sg_io(room)

    def _list_by_kernel(self, room: int) -> Listing | None:
        # The keys are read twice, because the kernel reports no generation for a unit without a reservation.
        before = self._keys_by_kernel(room)
        held = bytearray(_ONE_KEY.size)
        self._call("READ RESERVATION", IOC_PR_READ_RESERVATION, held)
        if self._keys_by_kernel(room) != before:
            return None
        return before._replace(reservation=TYPES.get(_ONE_KEY.unpack(held)[2], Reservation.OTHER))

    def _keys_by_kernel(self, room: int) -> Listing:
        keys = Buffer(8 * room)
        argument = bytearray(_KEY_LIST.pack(0, room, keys.address))
        self._call("READ KEYS", IOC_PR_READ_KEYS, argument)
        generation, count, _ = _KEY_LIST.unpack(argument)
        return Listing(generation, count, struct.unpack_from(f"={min(count, room)}Q", bytes(keys)))

    def _list_by_sg_io(self, room: int) -> Listing | None:
        before = self._keys(room)
        held = self._reserve_in("READ RESERVATION", _READ_RESERVATION, 24)
        generation, length = struct.unpack_from(">II", held)
        if generation != before.generation:
            return None
        if length == 0:
            return before
        self._require(held, 22)
        return before._replace(reservation=_TYPES.get(held[21], Reservation.OTHER))

    def _prepare(self) -> None:
        """Collects the unit attentions. A unit reports one in place of the next command after each login, and after
        another host has removed the key of this path."""
        self._execute("TEST UNIT READY", _TEST_UNIT_READY, 0)

    def _keys(self, room: int) -> Listing:
        data = self._reserve_in("READ KEYS", _READ_KEYS, 8 + 8 * room)
        generation, length = struct.unpack_from(">II", data)
        listed = min(length // 8, room)
        self._require(data, 8 + 8 * listed)
        return Listing(generation, length // 8, struct.unpack_from(f">{listed}Q", data, 8))

    def _reserve_in(self, name: str, action: int, size: int) -> bytes:
        data = self._data(name, struct.pack(">BB5xHx", _PERSISTENT_RESERVE_IN, action, size), size)
        self._require(data, 8)
        return data

    def _require(self, data: bytes, size: int) -> None:
        if len(data) < size:
            raise OSError(EIO, f"{self._path} has sent an incomplete answer about its reservations")

    def _data(self, name: str, command: bytes, size: int) -> bytes:
        answer = self._execute(name, command, size)
        if answer.sense_key == _ILLEGAL_REQUEST and answer.sense_code in _UNKNOWN_COMMAND:
            raise Unsupported(f"{self._path} has no persistent reservations: it lacks the command {name}")
        if answer.status:
            raise OSError(
                EIO,
                f"{name} failed on {self._path} with status {answer.status:#x}, sense key {answer.sense_key:#x} and "
                f"code {answer.sense_code:#x}",
            )
        return answer.data

    def _execute(self, name: str, command: bytes, size: int) -> _Answer:
        for _ in range(_ATTENTIONS_MAX):
            answer = self._execute_once(name, command, size)
            if answer.sense_key != _UNIT_ATTENTION:
                break
        return answer

    def _execute_once(self, name: str, command: bytes, size: int) -> _Answer:
        block, data, sense = Buffer(len(command), command), Buffer(size), Buffer(_SENSE_SIZE)
        sizes = (len(command), _SENSE_SIZE, 0, size)
        pointers = (data.address, block.address, sense.address)
        direction = _FROM_DEVICE if size else _NO_TRANSFER
        header = bytearray(_HEADER.pack(ord("S"), direction, *sizes, *pointers, _TIMEOUT_MS, *[0] * 12))
        self._device.ioctl(SG_IO, header)
        status, _, _, _, host_status, driver_status, missing, _, _ = _HEADER.unpack(header)[13:]
        if not status and (host_status or driver_status):
            raise OSError(EIO, f"{name} did not reach {self._path} (host status {host_status:#x}): the path is broken")
        key, code = _sense(bytes(sense)) if status == _CHECK_CONDITION else (0, 0)
        return _Answer(status, key, code, bytes(data)[: max(0, size - missing)])


def _ioctl_of(change: Change) -> tuple[int, bytes]:
    action, key, other, kind, ignores_key = change
    match action:
        case Action.REGISTER:
            return IOC_PR_REGISTER, _TWO_KEYS.pack(key, other, ignores_key, 0)
        case Action.RESERVE:
            return IOC_PR_RESERVE, _ONE_KEY.pack(key, kind, 0)
        case Action.PREEMPT:
            return IOC_PR_PREEMPT_ABORT, _TWO_KEYS.pack(key, other, kind, 0)
        case Action.CLEAR:
            return IOC_PR_CLEAR, _ONE_KEY.pack(key, 0, 0)


def _sense(data: bytes) -> tuple[int, int]:
    """Returns the sense key and the additional sense code, from the descriptor format or the fixed format."""
    return (data[1] & 0x0F, data[2]) if data[0] & 0x7F >= 0x72 else (data[2] & 0x0F, data[12])
