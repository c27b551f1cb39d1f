"""Runs the commands of a page of the guide."""

import os
import re
import socket
import subprocess
import tempfile
from pathlib import Path

from tests.integration.commands import CORRAL
from tests.support import manual

SHELL_BLOCK = re.compile(r"^```sh\n(.*?)^```$", re.MULTILINE | re.DOTALL)
# This stands for `corral` in the shell. The test runs the command in its place, because only the test can fork it.
STAND_IN = """#!/bin/bash
(echo $$ >&{0})
read -u {0} status && exit $status
"""


def run_page(name: str, directory: Path, seconds: float = 240) -> str:
    """Runs all `sh` blocks in one shell, which stops at the first command that fails. Returns their output."""
    return run_script("\n".join(SHELL_BLOCK.findall(manual.page(name).read_text())), directory, seconds)


def run_script(script: str, directory: Path, seconds: float = 240) -> str:
    assert script
    ours, theirs = socket.socketpair()
    ours.settimeout(seconds)
    with tempfile.TemporaryDirectory() as scratch, ours, ours.makefile() as requests:
        stand_in, output, errors = (Path(scratch, name) for name in ("corral", "output", "errors"))
        stand_in.write_text(STAND_IN.format(theirs.fileno()))
        stand_in.chmod(0o755)
        with theirs, output.open("a") as stdout, errors.open("a") as stderr:
            shell = subprocess.Popen(
                ["bash", "-euo", "pipefail", "-c", script], cwd=directory, pass_fds=[theirs.fileno()],
                env=os.environ | {"PATH": f"{scratch}:{os.environ['PATH']}"},
                stdin=subprocess.DEVNULL, stdout=stdout, stderr=stderr,
            )  # fmt: skip
        for pid in requests:
            ours.sendall(b"%d\n" % _run_in_place_of(Path("/proc", pid.strip()), seconds))
        status, printed, complaints = shell.wait(seconds), output.read_text(), errors.read_text()
    assert status == 0, f"{printed[-2000:]}\n{complaints[-2000:]}"
    assert "Traceback" not in complaints, complaints
    return printed


def _run_in_place_of(process: Path, seconds: float) -> int:
    """Runs `corral` with the arguments, environment, directory and standard files of a stand-in."""
    words, variables = ((process / name).read_text().split("\0")[:-1] for name in ("cmdline", "environ"))
    with open(process / "fd/0") as stdin, open(process / "fd/1", "a") as stdout, open(process / "fd/2", "a") as stderr:
        return subprocess.call(
            [*CORRAL, *words[2:]], cwd=(process / "cwd").readlink(), env=dict(each.split("=", 1) for each in variables),
            stdin=stdin, stdout=stdout, stderr=stderr, timeout=seconds,
        )  # fmt: skip
