"""The files for whose `flock` a process waits.

A mount requests such a lock for its processes, so the lock manager knows the mount only. The kernel shows the system
call in which a thread waits, to root and to the owner of the process.
"""

import os
import platform
import re
from contextlib import suppress
from pathlib import Path
from typing import Final

FLOCK: Final = {"x86_64": "73", "aarch64": "32", "riscv64": "32"}.get(platform.machine())  # the number of the call


def flocked(pid: int) -> dict[int, str]:
    """By number of the file: its path."""
    found = {}
    with suppress(OSError):
        for thread in Path(f"/proc/{pid}/task").iterdir():
            with suppress(OSError):
                call = (thread / "syscall").read_text().split()
                if call[0] == FLOCK:
                    descriptor = int(call[1], 16)
                    info = Path(f"/proc/{pid}/fdinfo/{descriptor}").read_text()
                    number = re.search(r"^ino:\s*(\d+)", info, re.MULTILINE)  # Linux 5.14; it asks no filesystem
                    if number is not None:
                        found[int(number[1])] = os.readlink(f"/proc/{pid}/fd/{descriptor}")
    return found
