"""The whole test suite against the wheel, whose engines are compiled: python -m tests.compiled [what pytest is to run]

`--short-nodes` and `--short-engines` in the place of the arguments select the tests that use the compiled modules most:
those that depend on real time, and those that only compute.

The tests import the installed wheel instead of this repository's sources. Tests that patch the inside of an engine are
skipped, because compiled code cannot be changed.
"""

import os
import subprocess
import sys
from pathlib import Path

import corral_build

from tests.support import builds, onwheel

ROOT = Path(__file__).parents[1]
QUICK = ("tests/unit", "tests/oracle/test_oracle.py", "tests/scenario", "tests/conformance")
SIDE_BY_SIDE = ("-n", "2", *QUICK, "tests/golden", "tests/sim")
BY_FILE = ("-n", "2", "--dist", "loadfile", "tests/integration", "tests/linear")
LEFT_OUT = tuple(f"--deselect={place}" for place in onwheel.LEFT_OUT)
SHORT = ("--dist", "worksteal", "-m", "wheel or not (slow or interpreted)", *LEFT_OUT)
SHORT_NODES = ("-n", "3", *SHORT, *onwheel.NODES)
SHORT_ENGINES = ("-n", "2", "--timeout", "3600", *SHORT, *onwheel.ENGINES)  # They get little CPU time beside nodes.
RUNS = {(): (SIDE_BY_SIDE, BY_FILE), ("--short-nodes",): (SHORT_NODES,), ("--short-engines",): (SHORT_ENGINES,)}


def main() -> None:
    if not corral_build.may_compile():
        raise SystemExit("the engines cannot be compiled here: see the line above")
    site = builds.installed_wheel()
    environment = os.environ | {"PYTHONPATH": str(site)}
    said = "import corral.fuse.direct._threads; print(corral.compiled(), corral.__file__)"
    found = subprocess.check_output([sys.executable, "-c", said], env=environment, text=True).strip()
    if found != f"True {site}/corral/__init__.py":
        raise SystemExit(f"that is not the compiled wheel: {found}")
    print(f"engines compiled: {found.removeprefix('True ')}", flush=True)
    pytest = [sys.executable, "-m", "pytest", "--durations", "10", "-p", "no:cacheprovider"]
    given = tuple(sys.argv[1:])
    runs = RUNS.get(given, (given,))
    statuses = [subprocess.run([*pytest, *chosen], env=environment, cwd=ROOT).returncode for chosen in runs]
    raise SystemExit(any(statuses))


if __name__ == "__main__":
    main()
