"""A program that the tests fork looks like one that has started in a new Python."""

import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.real import forked


def appearance(directory: Path) -> tuple[dict, bool]:
    """Returns what /proc shows of a running program, and whether it has the modules of a template."""
    (directory / "log").touch()
    command = [
        sys.executable,
        "-m",
        "corral.localcluster.demo.worker",
        "mounted",
        directory,
        "append",
        ".",
        "a",
        "0.01",
    ]
    with (
        (directory / "log").open() as kept,
        subprocess.Popen(
            command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, pass_fds=[kept.fileno()], cwd=directory,
            env=os.environ | {"WORDS": "a b=c"}, umask=0o027, start_new_session=True,
        ) as program,
    ):  # fmt: skip
        assert program.stdout.readline().startswith(b"record a 1 ")
        own = Path(f"/proc/{program.pid}")
        found = {name: (own / name).read_bytes() for name in ("cmdline", "environ", "limits", "oom_score_adj")}
        found["status"] = re.findall(r"(?:Name|Umask|PPid|Uid|SigIgn|SigBlk):.*", (own / "status").read_text())
        found["links"] = [os.readlink(own / name) for name in ("cwd", "exe", f"fd/{kept.fileno()}")]
        found["has a session"] = os.getsid(program.pid) == program.pid
        has_template = "uvloop" in (own / "maps").read_text()
        program.stdin.close()
        found["end"] = (program.stdout.read().splitlines()[-1].split()[0], program.wait())
    return found, has_template


def test_a_fork_has_what_a_real_start_inherits(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    if not forked.templates:
        pytest.skip("nothing is forked with LONG=1, or on this kernel")
    before = signal.signal(signal.SIGHUP, signal.SIG_IGN)
    try:
        fork = appearance(tmp_path)
        monkeypatch.setattr(forked, "real_starts", True)
        real = appearance(tmp_path)
    finally:
        signal.signal(signal.SIGHUP, before)
    assert (fork[1], real[1]) == (True, False)
    assert fork[0] == real[0]
    assert real[0]["end"] == (b"done", 0)


def test_a_text_runs_in_a_fork_as_in_a_new_python(monkeypatch: pytest.MonkeyPatch) -> None:
    text = "import sys, __main__; print(sys.argv, vars(__main__) is globals()); sys.exit('uvloop' in sys.modules)"
    command = [*forked.FORKED, "-c", text, "a b"]
    fork = subprocess.run(command, capture_output=True, text=True)
    monkeypatch.setattr(forked, "real_starts", True)
    real = subprocess.run(command, capture_output=True, text=True)
    assert fork.stdout == real.stdout == "['-c', 'a b'] True\n"
    assert (fork.returncode, real.returncode) == (bool(forked.templates), False)
