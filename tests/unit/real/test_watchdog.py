"""The look at a watchdog without opening it, in a tree of plain files, and the note of corrald."""

import asyncio
import errno
import fcntl
import struct

import pytest

from corral.base.machine import WatchdogNote, WriterNote
from corral.base.world import ProcessId
from corral.real.watchdog import SOFTDOG, RealMachine, RealWatchdog, identity, why_unusable


@pytest.fixture
def root(tmp_path):
    for path, text in {
        "dev/watchdog": "",
        "dev/watchdog0": "",
        "dev/watchdog1": "",
        "dev/sda": "",
        "sys/class/watchdog/watchdog0/identity": f"{SOFTDOG}\n",
        "sys/class/watchdog/watchdog0/nowayout": "0\n",
    }.items():
        (tmp_path / path).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / path).write_text(text)
    return tmp_path


def hold(root, program, name):
    (root / "proc/812/fd").mkdir(parents=True)
    (root / "proc/812/comm").write_text(f"{program}\n")
    (root / "proc/812/fd/3").symlink_to(f"/dev/{name}")


def test_a_free_watchdog_is_usable(root):
    assert why_unusable("/dev/watchdog", root) == ""
    assert (identity("/dev/watchdog", root), identity("/dev/watchdog1", root)) == (SOFTDOG, "")


@pytest.mark.parametrize("name", ["watchdog", "watchdog0"])
@pytest.mark.parametrize(
    ("program", "step"), [("watchdog-mux", "Proxmox"), ("systemd", "RuntimeWatchdogSec"), ("sbd", "stop that program")]
)
def test_the_holder_is_named_under_both_names_of_the_first_device(root, name, program, step):
    hold(root, program, name)
    for device in ("/dev/watchdog", "/dev/watchdog0"):
        assert why_unusable(device, root).startswith(f"{program} (pid 812) holds the watchdog {device}")
        assert step in why_unusable(device, root)
    assert why_unusable("/dev/watchdog1", root) == ""


def test_other_reasons_name_the_next_step(root):
    assert "softdog" in why_unusable("/dev/watchdog2", root)
    assert "is not a watchdog" in why_unusable("/dev/sda", root)
    (root / "sys/class/watchdog/watchdog0/nowayout").write_text("1\n")
    assert "nowayout=0" in why_unusable("/dev/watchdog", root)


@pytest.mark.parametrize("is_fixed", [False, True])
def test_a_pretimeout_is_turned_off_or_the_device_is_refused(root, monkeypatch, is_fixed):
    """The driver acts as hpwdt. The numbers are those of linux/watchdog.h on x86 and ARM."""
    values = {0x80045707: 30, 0x80045709: 9}

    def ioctl(_descriptor, number, argument):
        if number == 0x80285700:
            return struct.pack("=II32s", 0x8380, 0, b"HPE iLO2+ HW Watchdog Timer")
        if number == 0xC0045708 and is_fixed:
            raise OSError(errno.EINVAL, "Invalid argument")
        if getter := {0xC0045706: 0x80045707, 0xC0045708: 0x80045709}.get(number):
            (values[getter],) = struct.unpack("=i", argument)
        return struct.pack("=i", values[getter or number])

    monkeypatch.setattr(fcntl, "ioctl", ioctl)
    device = RealWatchdog(str(root / "dev/watchdog"))
    if is_fixed:
        with pytest.raises(OSError, match="acts 9 s before its timeout"):
            device.set_timeout(20)
    else:
        assert (device.set_timeout(20), values[0x80045709]) == (20, 0)
    device.abandon()


def test_the_note_of_the_writers_is_beside_the_socket_while_there_are_any(tmp_path):
    async def body():
        path, note = tmp_path / "corrald.sock.writers", WriterNote((ProcessId(7, 100, "boot"),))
        RealMachine(tmp_path / "corrald.sock.watchdog").remember_writers(note)
        assert path.read_bytes() == b'{"admitted":[[7,100,"boot"]],"earlier":[]}'
        machine = RealMachine(tmp_path / "corrald.sock.watchdog")
        assert machine.recall_writers() == note
        path.write_bytes(b'{"admit')
        assert machine.recall_writers() == WriterNote()
        machine.remember_writers(WriterNote())
        assert not list(tmp_path.iterdir())

    asyncio.run(body())


def test_a_note_outlives_its_writer_and_a_torn_one_is_none(tmp_path):
    async def body():
        path, note = tmp_path / "note", WatchdogNote("boot", "/dev/watchdog1")
        RealMachine(path).remember(note)
        assert path.read_bytes() == b'{"boot_id":"boot","device":"/dev/watchdog1","abandoned":false}'
        machine = RealMachine(path)
        assert machine.recall() == note
        path.write_bytes(b'{"boot')
        assert machine.recall() is None
        machine.remember(None)
        assert not list(tmp_path.iterdir())

    asyncio.run(body())
