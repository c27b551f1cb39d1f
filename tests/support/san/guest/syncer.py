"""syncer.py CALL SOURCE TARGET REPORT: copies the directory SOURCE in three ways, and calls `sync` or `syncfs`.

In the next instant it stops all other processes of the machine, as a loss of power does. It then writes REPORT.
"""

import ctypes
import mmap
import os
import signal
import subprocess
import sys
from pathlib import Path

call, (source, target, report) = sys.argv[1], map(Path, sys.argv[2:])
for name in ("mapped", "tar"):
    (target / name).mkdir(parents=True)
directory = os.open(target, os.O_RDONLY)
mappings = []
for path in source.iterdir():
    with (target / "mapped" / path.name).open("w+b") as file:
        file.truncate(path.stat().st_size)
        mappings.append((mmap.mmap(file.fileno(), 0), path.read_bytes()))
subprocess.run(["cp", "-r", source, target / "cp"], check=True)
subprocess.run(f"tar -C {source} -c . | tar -C {target}/tar -x", shell=True, check=True)
for pages, content in mappings:
    pages[:] = content
failed = os.sync() if call == "sync" else ctypes.CDLL(None).syncfs(directory)
os.kill(-1, signal.SIGSTOP)
report.write_text("failed" if failed else "synced")
signal.pause()
