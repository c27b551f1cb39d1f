"""The signals for a QEMU, on a real process that stands in for it."""

import os
import signal
import subprocess
import sys
import time

import pytest

from corral.guests.adapters import qemu
from tests.support.real.stories import until

# The main thread waits in the kernel for a child that never runs a program, as QEMU's may wait for a datastore. Only
# SIGKILL ends such a wait. The other thread stands for a processor of the guest.
PROGRAM = """
import ctypes, fcntl, os, sys, threading, time

def count():
    while True:
        os.write(1, b".")
        time.sleep(0.002)

fcntl.lockf(file := open(sys.argv[1], "w"), fcntl.LOCK_EX, 1)
threading.Thread(target=count).start()
libc, stack = ctypes.CDLL(None), ctypes.create_string_buffer(1 << 16)
libc.clone(libc.pause, ctypes.c_void_p(ctypes.addressof(stack) + (1 << 15)), 0x4000, None)  # This is CLONE_VFORK.
"""


@pytest.fixture
def guest(tmp_path, monkeypatch):
    """Yields the process, and a function that returns whether it makes progress."""
    monkeypatch.setattr(qemu, "QEMU_STATE", tmp_path)
    command, output = [sys.executable, "-c", PROGRAM, tmp_path / "web.pid"], tmp_path / "output"

    def goes_on():
        time.sleep(0.05)
        before = output.stat().st_size
        time.sleep(0.1)
        return output.stat().st_size > before

    with output.open("wb") as file, subprocess.Popen(command, stdout=file, start_new_session=True) as process:
        until(goes_on, "the guest to run")
        yield process, goes_on
        os.killpg(process.pid, signal.SIGKILL)


def test_a_guest_is_halted_although_its_main_thread_waits_in_the_kernel(guest):
    """GUEST-6"""
    (process, goes_on), qemus = guest, qemu.Qemus()
    process.send_signal(signal.SIGSTOP)
    until(goes_on, "the guest to ignore a signal for its process")
    assert not qemus.is_halted("web")
    qemus.halt("web")
    assert qemus.is_halted("web")
    assert not goes_on()
    qemus.resume("web")
    assert not qemus.is_halted("web")
    until(goes_on, "the guest to continue")


def test_a_guest_with_quotes_and_markup_in_its_name_is_found(guest, tmp_path):
    """GUEST-1. Otherwise an isolated host would not halt it."""
    name, escaped, qemus = 'it\'s <"R&D">', "it&apos;s &lt;&quot;R&amp;D&quot;&gt;", qemu.Qemus()
    pid_file = (tmp_path / "web.pid").rename(tmp_path / f"{escaped}.pid")
    assert (qemus.exists(name), qemus.exists(escaped)) == (True, False)
    pid_file.rename(tmp_path / f"{name}.pid")
    assert qemus.exists(name)


def test_only_the_holder_of_a_pid_file_is_killed(guest, tmp_path):
    qemus = qemu.Qemus()
    (tmp_path / "ended.pid").write_text(str(os.getpid()))
    assert not any(qemus.kill(name) or qemus.exists(name) for name in ("other", "ended"))
    assert qemus.kill("web")
    assert guest[0].wait() == -signal.SIGKILL
