"""A LUN with a latency, for tests and benchmarks. It needs root, /dev/fuse and gcc.

Each read and write takes the same time, with up to 4,096 in flight. A flush takes none, as on an array whose cache has
a battery. The LUN is a file that refuses RWF_NOWAIT, as a multipath device does. A loop device on it would take only
128 requests at a time.
"""

import ctypes
import mmap
import os
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from unittest import SkipTest


class Control(ctypes.Structure):
    """Both fields may be set at any time. A new latency also applies to the requests in flight."""

    _fields_ = (("latency_ns", ctypes.c_int64), ("most_in_flight", ctypes.c_int64))


@contextmanager
def slow_lun(path: Path, size: int, latency_ns: int = 0) -> Iterator[Control]:
    """Makes `path` a LUN of `size` bytes of zeros. Only the written parts need memory."""
    needs = {"root": os.geteuid() == 0, "/dev/fuse": os.path.exists("/dev/fuse"), "gcc": shutil.which("gcc")}
    for need, is_met in needs.items():
        if not is_met:
            raise SkipTest(f"needs {need}")
    with tempfile.TemporaryDirectory(prefix="corral-lun-") as directory, open(f"{directory}/control", "w+b") as file:
        server, pipe = f"{directory}/slowlun", subprocess.PIPE
        subprocess.run(["gcc", "-O2", "-Wall", "-o", server, Path(__file__).with_suffix(".c")], check=True)
        file.truncate(ctypes.sizeof(Control))
        control = Control.from_buffer(mmap.mmap(file.fileno(), 0))
        control.latency_ns = latency_ns
        path.touch()
        command = [server, path, str(size), file.name]
        # In its own session it survives Ctrl-C, so a filesystem on it can still be unmounted.
        with subprocess.Popen(command, stdin=pipe, stdout=pipe, start_new_session=True) as process:
            assert process.stdout.readline() == b"mounted\n"
            yield control
