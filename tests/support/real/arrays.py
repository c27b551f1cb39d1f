"""Stand-ins for a disk array and for the kernels of its hosts, below the ioctls of `corral.real.disk.reservations`.

The units follow SPC-4 and NVMe Base 2.0. A host behaves like Linux 6.1 or like Linux 6.19. All numbers and layouts are
written out here again, so that a wrong constant in the product fails a test. No real device is opened.
"""

import ctypes
import errno
import os
import struct
import threading

import pytest

from corral.real.disk.reservations import RealUnits, users

GOOD, CHECK, CONFLICT = 0, 2, 0x18
SCSI_TYPES = {1: 1, 2: 3, 3: 5, 4: 6, 5: 7, 6: 8}  # by the number in the ioctls, which is that of NVMe
REGISTRANTS_ONLY, ALL_REGISTRANTS = 3, 5
REGISTER, RESERVE, PREEMPT_ABORT, CLEAR = 0x401870C8, 0x401070C9, 0x401870CC, 0x401070CD
READ_KEYS, READ_RESERVATION, SG_IO = 0xC01070CE, 0x801070CF, 0x2285
SG_SCSI_RESET = 0x2284
NVME_ID, NVME_ADMIN, NVME_IO = 0x4E40, 0xC0484E41, 0xC0484E43


@pytest.fixture(autouse=True)
def processes(tmp_path, monkeypatch):
    """An empty directory in place of /proc, because the real one takes long to search on a busy machine."""
    (tmp_path / "proc").mkdir()
    monkeypatch.setattr(users, "PROC", str(tmp_path / "proc"))
    monkeypatch.setattr(users, "AGAIN_S", 0)


class Refused(Exception):
    """The unit ends a command with a conflict (`code` is None), or with ILLEGAL REQUEST and this code."""

    def __init__(self, code=None):
        self.code = code


def require(condition, code=None):
    if not condition:
        raise Refused(code)


class Lun:
    """A unit. A login is one path of a SCSI host, or a whole NVMe host. `lacks` may contain "reservations", "aptpl",
    "all registrants", "abort", "enforcement", "extended report", "whole length" (as LIO before 2018) and "do not
    retry" (as SPDK). `held` has the login of each write that the unit has accepted and not finished."""

    def __init__(self, serial=1, *, nvme=False, lacks=(), is_lio=True):
        self.nvme, self.lacks, self.is_lio = nvme, set(lacks), is_lio
        self.identifier = bytes.fromhex(("6001405" if is_lio else "600a098") + f"{serial:025x}")
        self.held = []
        self.name = f"{'eui' if nvme else 'naa'}.{self.identifier.hex()}"
        self.keys, self.kind, self.holder, self.generation = {}, 0, None, 0
        self.attentions = {}  # their number, by login
        self.writes = 0
        self.lock = threading.RLock()

    def set_key(self, login, key):
        self.generation += 1
        if key:
            self.keys[login] = key
        else:
            self.keys.pop(login, None)
            if not self.keys or (self.kind != ALL_REGISTRANTS and login == self.holder):
                self.kind = 0

    def register(self, login, old, new, ignore):
        require("aptpl" not in self.lacks, 0x24)
        require(ignore or self.keys.get(login, 0) == old)
        self.set_key(login, new)

    def register_nvme(self, login, action, old, new, ignore):
        if action == 0:
            require(self.keys.get(login, new) == new)
        else:
            require(login in self.keys and (ignore or self.keys[login] == old))
        if action == 1:
            self.set_key(login, 0)
        else:
            self.generation += 1
            self.keys[login] = new  # 0 is a key like any other

    def reserve(self, login, key, kind):
        require(kind != ALL_REGISTRANTS or "all registrants" not in self.lacks, 0x24)
        require(self.keys.get(login) == key)
        require(not self.kind or (self.kind == kind and (kind == ALL_REGISTRANTS or self.holder == login)))
        self.kind, self.holder = kind, login

    def preempt(self, login, key, victim, kind):
        require("abort" not in self.lacks and kind in SCSI_TYPES, 0x24)
        require(self.keys.get(login) == key and victim in self.keys.values())
        # LIO labels each command with the key of the holder.
        self.held = [each for each in self.held if self.keys.get(self.holder if self.is_lio else each) != victim]
        if self.kind not in (0, ALL_REGISTRANTS) and self.keys[self.holder] == victim:
            self.kind, self.holder = kind, login
        for other in [other for other, each in self.keys.items() if each == victim and other != login]:
            self.set_key(other, 0)
            self.attentions[other] = self.attentions.get(other, 0) + 1

    def clear(self, login, key):
        require(self.keys.get(login) == key)
        for other in list(self.keys):
            self.set_key(other, 0)
            self.attentions[other] = self.attentions.get(other, 0) + (other != login)

    def reset(self):
        self.held = []
        self.attentions = {login: count + 1 for login, count in self.attentions.items()}

    def write(self, login):
        if self.kind and login not in self.keys and "enforcement" not in self.lacks:
            raise OSError(errno.EBADE, os.strerror(errno.EBADE))
        self.writes += 1

    def identification(self, port):
        body = bytes([1, 3, 0, 16]) + self.identifier + bytes([1, 0x14, 0, 4]) + port.to_bytes(4)
        return bytes([0, 0x83]) + len(body).to_bytes(2) + body

    def scsi_in(self, command, port):
        if command[0] == 0:
            return b""
        if command[0] == 0x12:
            assert command[1:3] == b"\x01\x83"
            return self.identification(port)[: int.from_bytes(command[3:5])]
        assert (command[0], len(command)) == (0x5E, 10)
        require("reservations" not in self.lacks, 0x20)
        if command[1] == 2:
            types = 0x6A if "all registrants" in self.lacks else 0xEA
            return bytes([0, 8, "aptpl" not in self.lacks, 0x80, types, 1, 0, 0])
        body = b"".join(key.to_bytes(8) for key in self.keys.values())
        if command[1] == 1:
            body = bytes(13) + bytes([SCSI_TYPES[self.kind], 0, 0]) if self.kind else b""
        if "whole length" in self.lacks:
            body = body[: int.from_bytes(command[7:9]) - 8]
        return (struct.pack(">II", self.generation, len(body)) + body)[: int.from_bytes(command[7:9])]

    def report(self, extended):
        header = struct.pack("<IBH", self.generation, self.kind, len(self.keys))
        if extended:
            return header.ljust(64, b"\0") + b"".join(struct.pack("<8xQ48x", key) for key in self.keys.values())
        return header.ljust(24, b"\0") + b"".join(struct.pack("<16xQ", key) for key in self.keys.values())


class Path:
    """One disk of a host, which implements `Device`. `before(request)` runs ahead of each ioctl, and may return the
    result in its place. `twice`: the kernel sends each change again, as after a broken connection."""

    def __init__(self, lun, login, number, modern):
        self.lun, self.login, self.number, self.modern = lun, login, number, modern
        self.before = lambda request: None
        self.twice = self.broken = False
        self.changes = []

    def close(self):
        pass

    def rewrite(self, size):
        assert size == 512
        self.lun.write(self.login)

    def ioctl(self, request, argument):
        if (result := self.before(request)) is not None:
            return result
        with self.lun.lock:
            if self.lun.nvme:
                assert request in (NVME_ID, NVME_ADMIN, NVME_IO), "some kernels hide conflicts of the other ioctls"
                return 7 if request == NVME_ID else self._nvme(request, argument)
            if request in (REGISTER, RESERVE, PREEMPT_ABORT, CLEAR):
                assert len(argument) == request >> 16 & 0x3FFF
                self.changes.append(request)
                if self.twice:
                    self._status(lambda: self._change(request, argument))
                return self._status(lambda: self._change(request, argument))
            if request in (READ_KEYS, READ_RESERVATION) and self.modern:
                return self._status(lambda: self._read(request, argument))
            if request == SG_IO:
                return self._sg_io(argument)
            if request == SG_SCSI_RESET:
                assert argument == struct.pack("=i", 0x101), "a failed reset would go on to the target and the adapter"
                self.lun.reset()
                return 0
        raise OSError(errno.EINVAL, "no such ioctl")

    def _has_attention(self):
        pending = self.lun.attentions.get(self.login, 0)
        if pending:
            self.lun.attentions[self.login] -= 1
        return pending

    def _status(self, command):
        if self.broken:
            return 0x10000 if self.modern else 0xF0000
        if self._has_attention():
            return CHECK
        try:
            require("reservations" not in self.lun.lacks, 0x20)
            command()
        except Refused as refusal:
            if refusal.code is None:
                return CONFLICT if self.modern else 0x118
            if self.modern and refusal.code == 0x24:
                raise OSError(errno.EINVAL, "invalid") from None
            return CHECK if self.modern else 0x402
        return GOOD

    def _change(self, request, argument):
        lun, login = self.lun, self.login
        if request == REGISTER:
            old, new, flags, _ = struct.unpack("=QQII", argument)
            lun.register(login, old, new, flags & 1)
        elif request == RESERVE:
            lun.reserve(login, *struct.unpack("=QI4x", argument))
        elif request == PREEMPT_ABORT:
            lun.preempt(login, *struct.unpack("=QQI4x", argument))
        else:
            lun.clear(login, *struct.unpack("=Q8x", argument))

    def _read(self, request, argument):
        lun = self.lun
        if request == READ_RESERVATION:
            argument[:] = struct.pack("=QII", 0, lun.generation if lun.kind else 0, lun.kind)
            return
        _, room, address = struct.unpack("=IIQ", argument)
        keys = list(lun.keys.values())
        put(address, struct.pack(f"={len(keys)}Q", *keys)[: 8 * room])
        argument[:8] = struct.pack("=II", lun.generation, len(keys))

    def _sg_io(self, header):
        assert len(header) == 88
        magic, direction, length, _, _, size, data, command, sense = struct.unpack_from("=iiBBHIQQQ", header)
        assert (magic, direction) == (ord("S"), -3 if size else -1)
        command, answer, problem = ctypes.string_at(command, length), b"", None
        if self.broken:
            struct.pack_into("=H", header, 68, 0x0F)
            return 0
        if command[0] != 0x12 and self._has_attention():
            problem = (6, 0x2A)
        else:
            try:
                answer = self.lun.scsi_in(command, os.minor(self.number))
            except Refused as refusal:
                problem = (5, refusal.code)
        if problem:
            key, code = problem
            put(sense, bytes([0x72, key, code]) if self.modern else bytes([0x70, 0, key, *[0] * 9, code]))
            header[64] = CHECK
        assert len(answer) <= size
        put(data, answer)
        struct.pack_into("=i", header, 72, size - len(answer))
        return 0

    def _nvme(self, request, command):
        lun = self.lun
        opcode, namespace = struct.unpack_from("=B3xI", command)
        address, _, size, dword10, dword11 = struct.unpack_from("=QIIII", command, 24)
        assert (namespace, len(command)) == (7, 72)
        if self.broken:
            return 0x370
        if request == NVME_ADMIN:
            assert (opcode, dword10, size) == (6, 0, 4096)
            bits = 0 if "reservations" in lun.lacks else 0x1F if "all registrants" in lun.lacks else 0x7F
            put(address, bytes(31) + bytes([bits & 0x7E if "aptpl" in lun.lacks else bits]))
        elif "reservations" in lun.lacks:
            return 0x4001
        elif opcode == 0x0E:
            assert size == 4 * (dword10 + 1)
            if bool(dword11 & 1) == ("extended report" in lun.lacks):
                return 0x4018
            put(address, lun.report(dword11 & 1)[:size])
        else:
            self.changes.append(opcode)
            keys = struct.unpack(f"<{size // 8}Q", ctypes.string_at(address, size))
            if self.twice:
                self._nvme_change(opcode, dword10, keys)
            return self._nvme_change(opcode, dword10, keys)
        return 0

    def _nvme_change(self, opcode, dword10, keys):
        lun, login, action, kind = self.lun, self.login, dword10 & 7, dword10 >> 8 & 0xFF
        try:
            match opcode, action, keys:
                case 0x0D, 0 | 1 | 2, (old, new):
                    assert dword10 >> 30 == 3
                    require("aptpl" not in lun.lacks, 0x24)
                    lun.register_nvme(login, action, old, new, dword10 & 8)
                case 0x11, 0, (key, 0):
                    lun.reserve(login, key, kind)
                case 0x11, 2, (key, victim):
                    lun.preempt(login, key, victim, kind)
                case 0x15, 1, (key,):
                    lun.clear(login, key)
                case _:
                    raise AssertionError((opcode, dword10, keys))
        except Refused as refusal:
            return 0x4083 if refusal.code is None else 0x2 if "do not retry" in lun.lacks else 0x4002
        return 0


def put(address, data):
    ctypes.memmove(address, data, len(data))


class Host:
    """A machine with its sysfs below `root`. The names of its disks are too high for any real machine."""

    def __init__(self, root, *, modern=False):
        self.sysfs, self.modern = root, modern
        self.paths = {}
        self._minor = 0
        for directory in ("block", "dev/block"):
            (root / directory).mkdir(parents=True)

    def units(self):
        return RealUnits(self.sysfs, self._open)

    def _open(self, path):
        if path not in self.paths:
            raise FileNotFoundError(errno.ENOENT, "No such file or directory", path)
        return self.paths[path]

    def set(self, attributes):
        """Writes attributes, by their paths in sysfs."""
        for name, value in attributes.items():
            file = self.sysfs / name
            file.parent.mkdir(parents=True, exist_ok=True)
            file.write_bytes(value if isinstance(value, bytes) else f"{value}\n".encode())

    def add_device(self, name, attributes=(), below=(), parent="virtual"):
        """Returns the number of the new device."""
        self._minor += 1
        device = self.sysfs / "devices" / parent / name
        usual = {"dev": f"8:{self._minor}", "size": 1 << 21, "queue/write_cache": "write back"}
        usual |= {"queue/logical_block_size": 512, "queue/physical_block_size": 4096}
        self.set({device / key: value for key, value in (usual | dict(attributes)).items()})
        (self.sysfs / "block" / name).unlink(missing_ok=True)
        for link in (f"block/{name}", f"dev/block/8:{self._minor}"):
            (self.sysfs / link).symlink_to(device)
        for slave in (self.sysfs / "block" / os.path.basename(each) for each in below):
            for link, target in ((device / "slaves" / slave.name, slave), (slave / "holders" / name, device)):
                link.parent.mkdir(exist_ok=True)
                link.symlink_to(target.resolve())
        return os.makedev(8, self._minor)

    def connect(self, lun, name=""):
        """Adds a path, and returns its name. A SCSI path is an iSCSI session, and begins with a unit attention."""
        index = self._minor + 1
        name = name or (f"nvme{900 + index}n1" if lun.nvme else f"sdzzz{chr(96 + index)}")
        login = self if lun.nvme else (self, index)
        lun.attentions[login] = 1
        attributes = {"device/wwid": lun.name, "device/vpd_pg83": lun.identification(0), "device/timeout": 30}
        parent = f"pci{index}" if lun.nvme else f"host{index}/session{index}"
        number = self.add_device(name, {"wwid": lun.name} if lun.nvme else attributes, parent=parent)
        connection = f"class/iscsi_connection/connection{index}:0"
        self.set({f"class/iscsi_session/session{index}/recovery_tmo": 5})
        self.set({f"{connection}/recv_tmo": 5, f"{connection}/ping_tmo": 5})
        self.paths[f"/dev/{name}"] = Path(lun, login, number, self.modern)
        return f"/dev/{name}"

    def multipath(self, lun):
        """Adds two paths and their multipath device `lun`, and returns its number."""
        paths = [self.connect(lun), self.connect(lun)]
        return self.add_device(f"dm-{9000 + self._minor}", {"dm/uuid": f"mpath-{lun.name}", "dm/name": "lun"}, paths)
