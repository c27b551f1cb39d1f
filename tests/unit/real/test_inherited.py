"""A lasting process keeps nothing of its starter (HOST-10). Each case has its own process."""

import json
import os
import subprocess
import sys

import pytest

from tests.support.real.starters import hostile, state_of

PROGRAM = """
import json, os, sys, threading
from corral.real.proc import inherited
threading.Thread(target=threading.Event().wait, daemon=True).start()
own = os.open("/dev/null", 0)
{}
inherited.shed_inherited_state()
os.fstat(own)
print(json.dumps([inherited.remaining_state(), sys.path]), flush=True)
sys.stdin.read()
"""


def shed(directory, first=""):
    """Returns the state of a process with a hostile starter, its sentence and its search path."""
    (directory / "program.py").write_text(PROGRAM.format(first))
    command, pipe = hostile(directory, sys.executable, "-m", "program"), subprocess.PIPE
    with subprocess.Popen(command, stdin=pipe, stdout=pipe) as process:
        sentence, searched = json.loads(process.stdout.readline())
        return state_of(process.pid, directory), sentence, searched


@pytest.mark.root
def test_root_undoes_all_that_a_shell_can_set(tmp_path):
    kept, sentence, searched = shed(tmp_path)
    assert (kept, sentence) == (set(), ""), "HOST-10"
    assert str(tmp_path) not in searched


def test_an_ordinary_user_undoes_the_rest_and_names_what_stays(tmp_path):
    first = "import resource; resource.setrlimit(resource.RLIMIT_CPU, (5000, 6000))"
    first += "; resource.setrlimit(resource.RLIMIT_NICE, (0, 0))"
    if os.geteuid() == 0:  # The files in /proc/self must stay its own, as after an exec.
        first += "; os.setuid(65534); import ctypes; ctypes.CDLL(None).prctl(4, 1, 0, 0, 0)"
    kept, sentence, _ = shed(tmp_path, first)
    assert kept == {"RLIMIT_CPU", "nice", "scheduler"}
    assert "keeps the `ulimit -t` and `nice` and `chrt --idle` of its starter" in sentence


def test_the_limits_and_priorities_of_a_unit_stay(tmp_path):
    kept, sentence, _ = shed(tmp_path, "os.environ['SYSTEMD_EXEC_PID'] = str(os.getpid())")
    assert kept >= {"RLIMIT_AS", "nice", "ionice", "oom"}
    assert not sentence


@pytest.mark.slow
@pytest.mark.plant
def test_plant_the_state_of_the_starter_stays(tmp_path):
    kept, _, searched = shed(tmp_path, "inherited.shed_inherited_state = lambda: None")
    limits = {f"RLIMIT_{name}" for name in ("CPU", "FSIZE", "AS", "DATA", "NOFILE")}
    assert kept == limits | {"cwd", "fd", "umask", "blocked", "ignored", "nice", "scheduler", "ionice", "oom"}
    assert str(tmp_path) in searched
