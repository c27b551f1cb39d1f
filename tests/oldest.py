"""Tests on the oldest Python that corral accepts: python -m tests.oldest [arguments of pytest]

Without arguments it runs the tests of the code that uses the libraries most, and with LONG=1 all unit tests.
"""

import shutil
import subprocess
import sys
import tempfile
import tomllib
from pathlib import Path

from tests.support import builds
from tests.support.forms import LONG, sized

PROJECT = tomllib.loads((builds.ROOT / "pyproject.toml").read_text())["project"]
OLDEST = "python" + PROJECT["requires-python"].removeprefix(">=")
TOOLS = ("ruff", "mypy", "import-linter", "coverage", "build", "pyzmq")  # USERS need none of these.
# Together these tests use each library.
USERS = (
    *(f"tests/unit/cli/test_{name}.py" for name in ("commands", "help", "output", "status")),
    *(f"tests/unit/comm/test_{name}.py" for name in ("format", "seal")),
    *(f"tests/unit/monitor/test_{name}.py" for name in ("metrics", "top", "web")),
    *(f"tests/unit/node/test_{name}.py" for name in ("config", "configtext")),
    *(f"tests/unit/real/test_{name}.py" for name in ("pki", "store", "stream", "trust", "world")),
)
TESTS = sized(("-m", "not slow", *USERS), ("tests/unit", "tests/oracle/test_oracle.py", "tests/scenario"))


def environment(python: str, directory: Path, *, has_tools: bool) -> Path:
    """Returns the Python of a new environment with corral and the packages for its tests."""
    subprocess.run([python, "-m", "venv", directory], check=True)
    new = directory / "bin/python"
    wheel, dev = builds.wheel(pure=True), PROJECT["optional-dependencies"]["dev"]
    needed = [each.replace("corral[", f"{wheel}[") for each in dev if has_tools or not each.startswith(TOOLS)]
    subprocess.run([new, "-m", "pip", "install", "--quiet", "--no-compile", *needed], check=True)
    return new


def main(*arguments: str) -> int:
    if (oldest := shutil.which(OLDEST, path="/usr/bin") or shutil.which(OLDEST)) is None:
        raise SystemExit(f"{OLDEST} is missing; install it with its module venv")
    with tempfile.TemporaryDirectory(prefix="corral-oldest-") as directory:
        python = environment(oldest, Path(directory), has_tools=LONG or bool(arguments))
        pytest = [python, "-m", "pytest", "-n", "2", "--durations", "10", "-p", "no:cacheprovider"]
        return subprocess.run([*pytest, *(arguments or TESTS)], cwd=builds.ROOT).returncode


if __name__ == "__main__":
    raise SystemExit(main(*sys.argv[1:]))
