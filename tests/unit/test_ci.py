"""Continuous integration runs every test, and fails when a step fails or a test is skipped."""

import json
import os
import re
import shlex
import shutil
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest

from tests.support import durations, onwheel

ROOT = Path(__file__).parents[2]
STEPS = " ".join(re.findall(r"^[A-Z]+=\((.*)\)", (ROOT / ".ci/run").read_text(), re.MULTILINE)).split()
ENVIRONMENT = {
    name: value for name, value in os.environ.items() if not name.startswith(("MAKE", "PYTEST_", "CORRAL_TIMES"))
}
PYTHONPATH = os.pathsep.join([*filter(None, [os.environ.get("PYTHONPATH")]), str(ROOT)])


def run(*command: object, cwd: Path = ROOT, **variables: str) -> subprocess.CompletedProcess[str]:
    words = [*map(str, command)]
    return subprocess.run(words, cwd=cwd, env=ENVIRONMENT | variables, capture_output=True, text=True, timeout=900)


COLLECT = """import json, sys, pytest
for arguments in json.loads(sys.argv[1]):
    print("next selection", flush=True)
    assert pytest.main([*arguments, "--collect-only", "--assert=plain", "-n", "0", "--dist", "no"]) == 0
"""


def collected(*selections: list[str]) -> list[Counter[str]]:
    """Returns the tests of each list of arguments. One process collects them all, so it imports each module once."""
    done = run(sys.executable, "-c", COLLECT, json.dumps(selections))
    assert done.returncode == 0, done.stdout[-3000:] + done.stderr[-3000:]
    outputs = done.stdout.replace("\\", "").split("next selection\n")[1:]  # Each collection escapes the ids again.
    return [Counter(re.findall(r"^tests/.*::.*", output, re.MULTILINE)) for output in outputs]


@pytest.mark.slow
def test_the_steps_run_each_test_once() -> None:
    """`make test-rare` has the rest. The wheel also repeats the quick tests that patch something."""
    commands = run("make", "--file", "Makefile", "--dry-run", *STEPS, "test-rare", CI="true")
    assert commands.returncode == 0, commands.stderr
    selections = re.findall(r"\.venv/bin/pytest ([^>;\n]*)", commands.stdout)
    assert sorted(re.findall(r"tests\.compiled (.*)", commands.stdout)) == ["--short-engines", "--short-nodes"]
    everything, *steps = collected([], ["-m", "wheel", *onwheel.NODES, *onwheel.ENGINES], *map(shlex.split, selections))
    selected = sum(steps, Counter())
    assert len(everything) > 1000
    assert not everything - selected, "no step runs these tests"
    assert not selected - everything, "two steps run these tests"
    files = {str(path.relative_to(ROOT)) for path in (ROOT / "tests").rglob("test_*.py")}
    assert files == {test.partition("::")[0] for test in everything}


@pytest.mark.slow
@pytest.mark.parametrize("failing", [*STEPS, "no step"])
def test_a_step_that_fails_makes_the_run_fail_at_its_end(tmp_path: Path, failing: str) -> None:
    (tmp_path / "make").write_text(f'#!/bin/sh\necho "ran $1 with CI=$CI"\ntest "$1" != "{failing}"\n')
    (tmp_path / "make").chmod(0o700)
    done = run("bash", ".ci/run", PATH=f"{tmp_path}:{os.environ['PATH']}")
    expected = STEPS[:1] if failing == "test-tools" else STEPS  # No test can run without its tools.
    assert sorted(re.findall(r"^ran (.*) with CI=true$", done.stdout, re.MULTILINE)) == sorted(expected)
    assert set(re.findall(r"make (.*): FAILED", done.stdout)) == {failing} & set(STEPS)
    assert done.returncode == (failing in STEPS)
    summary = done.stdout.rpartition("\n\n")[2]
    assert sorted(re.findall(r"\d s wall +-?\d+ s idle  make (.*):", summary)) == sorted(expected)


@pytest.mark.slow
def test_the_slowest_files_are_printed_with_the_time_of_their_children(tmp_path: Path) -> None:
    shutil.copy(ROOT / "tests/conftest.py", tmp_path)
    computes = [sys.executable, "-c", "import time\nwhile time.process_time() < 0.5: pass"]
    (tmp_path / "test_busy.py").write_text(f"import subprocess\ndef test_it():\n    subprocess.run({computes})\n")
    (tmp_path / "test_idle.py").write_text("import time\ndef test_it():\n    time.sleep(0.5)\n")
    daemon = f"subprocess.run(['setsid', '--fork', *{computes}], stdout=subprocess.PIPE)"
    (tmp_path / "test_daemon.py").write_text(f"import subprocess\ndef test_it():\n    {daemon}\n")
    variables = {"PYTHONPATH": PYTHONPATH, "CORRAL_TIMES": str(tmp_path / "times")}
    done = run(sys.executable, "-m", "pytest", "-n", 1, "--durations", 1, cwd=tmp_path, **variables)
    rows = re.findall(r"([\d.]+) s wall +([\d.]+) s CPU  (.*)", done.stdout)
    wall, cpu = ({row[2]: float(row[column]) for row in rows} for column in (0, 1))
    assert min(wall["test_busy.py"], wall["test_idle.py"]) >= 0.5
    assert cpu["./"] >= cpu["test_busy.py"] >= 0.5 > cpu["test_idle.py"]
    assert cpu["test_daemon.py"] >= 0.5 or "without their daemons" in done.stdout
    assert "test_busy.py::test_it" in done.stdout.partition("lack the marker slow")[2]
    assert len((tmp_path / "times").read_text().splitlines()) == 3


@pytest.mark.slow
def test_each_failure_is_noted_in_one_line(tmp_path: Path) -> None:
    shutil.copy(ROOT / "tests/conftest.py", tmp_path)
    (tmp_path / "test_two.py").write_text(
        "def test_good():\n    pass\ndef test_bad():\n    raise OSError('no\\ndisk')\n"
    )
    variables = {"PYTHONPATH": PYTHONPATH, "CORRAL_TIMES": str(tmp_path / "times")}
    run(sys.executable, "-m", "pytest", "-n", 1, "--durations", 1, cwd=tmp_path, **variables)
    assert (tmp_path / "times.failed").read_text() == "FAILED test_two.py::test_bad: test_two.py:4 OSError: no disk\n"


def test_each_excess_of_a_budget_is_printed_last() -> None:
    times = "2.0 9.0 tests/a/test_x.py::one[a b]\n4.0 1.0 tests/a/b/test_y.py::two\n1.0 1.0 tests/new/test_z.py::three"
    assert durations.compare(times, durations.budgets("# seconds\n1 tests/a/\n5 tests/a/b/  # inner\n")) == [
        "    4 s CPU of    5  tests/a/b/",
        "    2 s CPU of    1  tests/a/: 1 s OVER ITS BUDGET",
        "    1 s CPU of    0  tests/new/: 1 s OVER ITS BUDGET",
    ]


def test_each_file_of_tests_has_a_budget() -> None:
    folders = durations.budgets(durations.BUDGETS.read_text())
    files = [str(path.relative_to(ROOT)) for path in (ROOT / "tests").rglob("test_*.py")]
    assert not [file for file in files if not file.startswith(tuple(folders))]
    assert not [folder for folder in folders if not (ROOT / folder).is_dir()]


@pytest.mark.slow
def test_only_listed_skips_are_accepted(tmp_path: Path) -> None:
    for name in ("conftest.py", "ci-skips.txt"):
        shutil.copy(ROOT / "tests" / name, tmp_path)
    skipping = "import pytest\ndef test_it():\n    pytest.skip({!r})\n"
    (tmp_path / "test_listed.py").write_text(skipping.format("no loop device to be had"))
    (tmp_path / "test_unlisted.py").write_text(skipping.format("needs the package pandas"))
    (tmp_path / "test_whole_file.py").write_text("import pytest\npytest.importorskip('no_such_package')\n")
    done = run(
        sys.executable,
        "-m",
        "pytest",
        "--continue-on-collection-errors",
        cwd=tmp_path,
        CI="true",
        PYTHONPATH=PYTHONPATH,
    )
    assert "1 failed, 1 skipped, 1 error" in done.stdout, done.stdout
