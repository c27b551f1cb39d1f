"""Ends a mount that is still starting when the program that waits for it has ended, also by SIGKILL.

A start can wait long for a quorum. Pacemaker and systemd give it up after a timeout, and then count the filesystem as
not mounted. So it must not appear later. There are two links in the chain:

- `corral gfs mount` ends with its callers: mount(8) and the resource agent name themselves in `VARIABLE`.
- The process of the mount ends with the command that has started it, unless that command has confirmed the mount.
"""

import contextlib
import os
import select
import signal
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final

from corral.real import syscalls

VARIABLE: Final = "CORRAL_MOUNT_CALLERS"  # pids, separated by spaces
CALLERS_MAX: Final = 16
# These environment variables give the process of a mount the device's name for operators, and the connection of the
# dead mount that it must replace.
DEVICE_NAME: Final = "CORRAL_MOUNT_DEVICE_NAME"
REPLACES: Final = "CORRAL_MOUNT_REPLACES"
AUTOMATIC: Final = "CORRAL_MOUNT_AUTOMATIC"  # A program that mounts without an operator sets this to 1.
FSTAB: Final = Path("/etc/fstab")
CGROUP: Final = Path("/proc/self/cgroup")


def is_automatic() -> bool:
    """Returns whether corrald, Pacemaker or a mount unit of systemd has started this process (GFS-148)."""
    with contextlib.suppress(OSError):
        if any(line.endswith(b".mount") for line in CGROUP.read_bytes().splitlines()):
            return True
    return os.environ.get(AUTOMATIC) == "1"


def given_name(device: str) -> str:
    """Returns the name of a device as the operator has given it. For a link in /dev/disk, mount(8) passes a name such
    as /dev/sdb or /dev/mapper/mpatha to its helper, which can refer to another disk later or on another host. The link
    is in the command line of mount(8), or in /etc/fstab."""
    # The names of the device mapper are links to /dev/dm-N themselves.
    node = os.path.realpath(device) if device.startswith("/dev/mapper/") else device
    for source in (Path(f"/proc/{os.getppid()}/cmdline"), FSTAB):
        with contextlib.suppress(OSError):
            for word in os.fsdecode(source.read_bytes()).replace("\0", " ").split():
                if word == device or (word.startswith("/dev/") and os.path.realpath(word) == node):
                    return word
    return device


def end_with_callers() -> None:
    """Sends SIGTERM to this process when one of its callers has ended."""
    poller = select.poll()
    pids = [int(word) for word in os.environ.pop(VARIABLE, "").split() if word.isdecimal() and len(word) < 10]
    for pid in pids[-CALLERS_MAX:]:
        try:
            poller.register(syscalls.pidfd_open(pid), select.POLLIN)
        except ProcessLookupError:
            signal.raise_signal(signal.SIGTERM)
        except OSError:
            continue  # a caller in another pid namespace has the pid 0
    if pids:
        _end_if(lambda: bool(poller.poll()))


@contextlib.contextmanager
def confirmation() -> Iterator[int]:
    """The standard input for a process that calls `end_unless_confirmed`. The normal end of the block confirms it."""
    reading, writing = os.pipe()
    try:
        yield reading
        os.write(writing, b"+")
    finally:
        os.close(reading)
        os.close(writing)


def end_unless_confirmed() -> None:
    """Sends SIGTERM to this process if its standard input is closed without a confirmation."""
    _end_if(lambda: not os.read(0, 1))


def _end_if(wait: Callable[[], bool]) -> None:
    def watch() -> None:
        if wait():
            signal.pthread_kill(main, signal.SIGTERM)

    main = threading.get_ident()
    threading.Thread(target=watch, name="callers", daemon=True).start()
