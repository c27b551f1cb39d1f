"""A stand-in for storage with SCSI-3 persistent reservations, kept in a file, and for the programs that drive it.

`Storage(directory)` makes them for a test: `agent(host)` is a `fence_scsi` that runs on that host, either the real one
of Debian's fence-agents over a stand-in for sg_persist, or a small one with the same answers that needs no package.
"""

import json
import os
import shutil
import stat
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

REAL = "/usr/sbin/fence_scsi"
PROGRAMS = Path(__file__).with_name("reservation_programs.py")


class Storage:
    """One logical unit. `path` is a block device that no program opens; without root it is an ordinary file."""

    def __init__(self, directory: Path, *, real: bool = False) -> None:
        self.directory = directory
        self.real = real
        self.state = directory / "reservations.json"
        self.state.write_text(json.dumps({"keys": {}, "holder": ""}))
        self.path = directory / "lun"
        if os.geteuid() == 0:
            os.mknod(self.path, stat.S_IFBLK | 0o600, os.makedev(7, 1 << 16))
        else:
            self.path.touch()

    def agent(self, host: str = "") -> str:
        """The program as that host has it; "" takes the host from the caller's environment."""
        place = self.directory / f"host{host}"
        run = place / "run"
        run.mkdir(parents=True)
        here = f"{sys.executable} -S {PROGRAMS}"
        program = place / "fence_scsi"
        head = f"#!/bin/sh\nexport RESERVATIONS={self.state}\n" + (f"export HOST={host}\n" if host else "")
        if self.real:
            # fence_scsi keeps the key of its host in /var/run/cluster.key: each host here gets a /run of its own.
            inside = f"mount --bind {run} /run && exec {REAL}"
            program.write_text(f"{head}exec unshare --mount sh -c '{inside}'\n")
        else:
            program.write_text(f"{head}exec {here} fence_scsi\n")
        for name, line in (("sg_persist", f'exec {here} sg_persist "$@"'), ("sg_turs", "true")):
            (place / name).write_text(f"{head}{line}\n")
            (place / name).chmod(0o700)
        program.chmod(0o700)
        return str(program)

    def parameters(self, host: str = "") -> dict[str, str]:
        place = self.directory / f"host{host}"
        tools = {f"{name}_path": str(place / name) for name in ("sg_persist", "sg_turs")} if self.real else {}
        return {"devices": str(self.path), **tools}

    def read(self) -> dict[str, Any]:
        state: dict[str, Any] = json.loads(self.state.read_text())
        return state

    def accepts_writes_of(self, host: str) -> bool:
        """Write exclusive, registrants only."""
        state = self.read()
        return not state["holder"] or host in state["keys"]


@contextmanager
def block_device(image: Path) -> Iterator[str]:
    """A loop device over an image. Needs root."""
    made = subprocess.run(["losetup", "--find", "--show", image], capture_output=True, text=True, check=True)
    try:
        yield made.stdout.strip()
    finally:
        subprocess.run(["losetup", "--detach", made.stdout.strip()], check=True)


def why_not_real() -> str:
    if not os.path.exists(REAL):
        return "needs the package fence-agents"
    if os.geteuid() != 0 or shutil.which("unshare") is None:
        return "needs root"
    return ""
