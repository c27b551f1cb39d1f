"""Runs the test programs that start Linux in user mode."""

import contextlib
import os
import shlex
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support import builds

ROOT = Path(__file__).parents[3]
KERNEL = "linux.uml"
NO_RAID = "initcall_blacklist=raid6_select_algo"  # It would measure the algorithms of RAID 6 for a second.
ON_HOST_FILES = ("noreboot", "con=null", "con0=null,fd:1", "root=/dev/root", "rootfstype=hostfs", "rootflags=/", "ro")
MEMORY = "192M"
MEMORY_DIRECTORY = Path("/dev/shm")  # the guest's memory is a file here
PATH = "/usr/sbin:/usr/bin:/sbin:/bin"
SECONDS = 600
TRIAL_SECONDS = 120


def kernel(guest: int, *preloaded: Path) -> list[str]:
    """Returns the beginning of the command that starts a guest. A guest is several times faster when its kernel and its
    programs share one processor. Its number and the worker of pytest choose that processor."""
    processors = sorted(os.sched_getaffinity(0))
    worker = int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw"))
    processor = processors[(guest + worker) % len(processors)]
    has_amx = " amx_tile" in Path("/proc/cpuinfo").read_text()
    libraries = (builds.library(f"tests/support/real/{name}.c") for name in ["interrupts", *["registers"] * has_amx])
    preload = ["env", f"LD_PRELOAD={':'.join(map(str, (*libraries, *preloaded)))}"]
    return ["taskset", "--cpu-list", str(processor), *preload, shutil.which(KERNEL, path=PATH) or KERNEL, NO_RAID]


def _run(command: list[str], directory: Path, seconds: float, **variables: str) -> tuple[int, str]:
    """A guest that fails sends a signal to its whole process group, so the command gets a group of its own."""
    with (directory / "output").open("w+", errors="replace") as output:
        process = subprocess.Popen(
            command, cwd=directory, env=os.environ | variables, start_new_session=True,
            stdin=subprocess.DEVNULL, stdout=output, stderr=output,
        )  # fmt: skip
        with contextlib.suppress(subprocess.TimeoutExpired):
            process.wait(seconds)
        if process.poll() is None:
            os.killpg(process.pid, signal.SIGTERM)
        status = process.wait()
        output.seek(0)
        return status, output.read()


def boot(directory: Path, script: str, seconds: float, *options: str) -> str:
    """Runs a shell script as the init of a guest, whose root is this machine's, read only. Returns what it printed."""
    init = directory / "init.sh"
    pages = builds.library("tests/support/real/pages.c")
    init.write_text(f"#!/bin/sh\nexport PATH={PATH} LD_PRELOAD={shlex.quote(str(pages))}\n{script}\npoweroff -f\n")
    init.chmod(0o700)
    command = [*kernel(1), *options, "quiet", *ON_HOST_FILES, f"init={init}", f"uml_dir={directory}", "umid=trial"]
    return _run(command, directory, seconds, TMPDIR=str(MEMORY_DIRECTORY))[1]


def require_guests(directory: Path) -> None:
    """Linux in user mode needs ptrace, and older versions of it do not know the registers of every processor."""
    printed = boot(directory, "echo the guest runs", TRIAL_SECONDS, f"mem={MEMORY}")
    if "the guest runs" not in printed:
        pytest.skip(f"Linux in user mode does not run on this machine: {printed[-300:]}")


def run_program(missing: str, directory: Path, *arguments: str) -> str:
    """Runs Python, and returns what it printed. `missing`: the packages that the program lacks, if any."""
    if missing:
        pytest.skip(missing)
    status, printed = _run([sys.executable, *arguments], directory, SECONDS, PYTHONPATH=str(ROOT))
    if status:
        require_guests(directory)
    assert status == 0, printed
    return printed
