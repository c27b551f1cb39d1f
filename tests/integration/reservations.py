"""A stand-in for storage with SCSI-3 persistent reservations, kept in a file, and for the programs that drive it.

`Storage(directory)` makes them for a test: `agent(host)` is a `fence_scsi` that runs on that host, either the real one
of Debian's fence-agents over a stand-in for sg_persist, or a small one with the same answers that needs no package.

The file is run as a program too: `reservations.py sg_persist|fence_scsi ...`, with the environment variables
RESERVATIONS (the state), HOST (the initiator) and DENY (a host that the storage refuses).
"""

import fcntl
import json
import os
import re
import shutil
import stat
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

REAL = "/usr/sbin/fence_scsi"
METADATA = Path(__file__).parents[1] / "support" / "fence" / "metadata" / "fence_scsi.xml"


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
        here = f"{sys.executable} -S {__file__}"
        program = place / "fence_scsi"
        head = f"#!/bin/sh\nexport RESERVATIONS={self.state}\n" + (f"export HOST={host}\n" if host else "")
        if self.real:
            # fence_scsi keeps the key of its host in /var/run/cluster.key: each host here gets a /run of its own.
            inside = f"mount --bind {run} /run && exec {REAL}"
            program.write_text(f"{head}exec unshare --mount sh -c '{inside}'\n")
        else:
            program.write_text(f"{head}exec {here} fence_scsi\n")
        for name in ("sg_persist", "sg_turs"):
            (place / name).write_text(f'{head}exec {here} {name} "$@"\n')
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


# --- the programs ----------------------------------------------------------------------------------------------------


def command(keys: dict[str, str], state: dict[str, Any], host: str, action: str, key: str, other: str) -> int:
    """One command of the initiator `host`. 24 is sg_persist's status for a reservation conflict."""
    if os.environ.get("DENY") == host:
        return 5  # illegal request: no persistent reservations
    if action == "register":
        keys[host] = other
        return 0
    if keys.get(host) != key:
        return 24
    if action == "reserve":
        if state["holder"] not in ("", key):
            return 24
        state["holder"] = key
    else:
        for name in [name for name, registered in keys.items() if registered == other]:
            del keys[name]
        if state["holder"] == other:
            state["holder"] = key
    return 0


def sg_persist(arguments: list[str], state: dict[str, Any], host: str) -> int:
    given = dict(zip(arguments, [*arguments[1:], ""], strict=True))
    if "-V" in given:
        return 0
    if os.environ.get("DENY") == host:
        return 5
    if "-k" in given:
        print("  PR generation=0x1, registered reservation keys follow:")
        for key in state["keys"].values():
            print(f"    0x{key}")
        return 0
    if "-r" in given:
        print(
            f"  PR generation=0x1, Reservation follows:\n    Key=0x{state['holder']}\n" if state["holder"] else "none"
        )
        return 0
    action = "register" if "-I" in given else "reserve" if "-R" in given else "preempt"
    return command(state["keys"], state, host, action, given.get("-K", ""), given.get("-S", ""))


def fence_scsi(lines: dict[str, str], state: dict[str, Any], host: str) -> int:
    action, key, keys = lines["action"], lines.get("key", ""), state["keys"]
    if action == "metadata":
        print(METADATA.read_text())
        return 0
    if os.environ.get("DENY") == host:
        print("Cannot get registration keys", file=sys.stderr)
        return 1
    if action == "on":
        status = command(keys, state, host, "register", "", key)
        return status or (0 if state["holder"] else command(keys, state, host, "reserve", key, ""))
    if action == "status":
        return 0 if key in keys.values() else 2
    if key not in keys.values():
        print("Success: Already OFF")
        return 0
    return 1 if host not in keys else command(keys, state, host, "preempt", keys[host], key)


def main(program: str, arguments: list[str]) -> int:
    path, host = os.environ["RESERVATIONS"], os.environ["HOST"]
    with open(f"{path}.lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        state = json.loads(Path(path).read_text())
        if program == "fence_scsi":
            lines = dict(re.findall(r"^([^=\n]+)=(.*)$", sys.stdin.read(), re.MULTILINE))
            status = fence_scsi(lines, state, host)
        else:
            status = sg_persist(arguments, state, host) if program == "sg_persist" else 0
        Path(f"{path}.new").write_text(json.dumps(state))
        os.replace(f"{path}.new", path)
    return status


if __name__ == "__main__":
    sys.exit(main(sys.argv[1], sys.argv[2:]))
