"""Tests with other versions of the libraries: python -m tests.versions lowest|newest [--short | arguments of pytest]

The lowest versions that pyproject.toml accepts run on the oldest Python that it accepts, the newest ones on the newest
Python of this machine. `--short` selects the tests of the code that uses the libraries most, and installs no TOOLS.
"""

import os
import re
import subprocess
import sys
import tempfile
import tomllib
from pathlib import Path

from tests.support import builds

ROOT = Path(__file__).parents[1]
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
OLDEST = (3, int(PROJECT["requires-python"].removeprefix(">=3.")))
TESTS = ("tests/unit", "tests/oracle/test_oracle.py", "tests/scenario")
TOOLS = ("ruff", "mypy", "import-linter", "coverage", "build", "pyzmq")
# Together these tests use each library.
USERS = (
    *(f"tests/unit/cli/test_{name}.py" for name in ("commands", "help", "output", "status")),
    *(f"tests/unit/comm/test_{name}.py" for name in ("format", "seal")),
    *(f"tests/unit/monitor/test_{name}.py" for name in ("metrics", "top", "web")),
    *(f"tests/unit/node/test_{name}.py" for name in ("config", "configtext")),
    *(f"tests/unit/real/test_{name}.py" for name in ("pki", "store", "stream", "trust", "world")),
)
FOLDERS = ("comm", "ipc", "participant", "real", "cli", "deploy", "localcluster", "monitor", "mount", "node")
SHORT = {"lowest": [f"tests/unit/{name}" for name in FOLDERS], "newest": USERS}


def pythons() -> dict[tuple[int, int], Path]:
    """The interpreters of this machine that corral accepts, by version: those of PATH and of pyenv."""
    directories = [*map(Path, os.get_exec_path()), *Path.home().glob(".pyenv/versions/*/bin")]
    found: dict[tuple[int, int], Path] = {}
    for path in (path for directory in directories for path in sorted(directory.glob("python3.*"))):
        named = re.fullmatch(r"python3\.(\d+)", path.name)
        version = (3, int(named[1])) if named else (0, 0)
        if version >= OLDEST and version not in found and works(path):
            found[version] = path
    return found


def works(python: Path) -> bool:
    """False for the commands of pyenv for versions that are not chosen, and for a Python of Debian without venv."""
    return subprocess.run([python, "-c", "import venv, ensurepip"], capture_output=True, check=False).returncode == 0


def lowest() -> list[str]:
    extras = PROJECT["optional-dependencies"]
    needed = [*PROJECT["dependencies"], *extras["metrics"], *extras["web"]]
    return [requirement.replace(">=", "==") for requirement in needed]


def environment(python: Path, versions: list[str], directory: Path, *, has_tools: bool) -> Path:
    """Returns the Python of a new environment with these versions, and the newest of all other packages."""
    subprocess.run([python, "-m", "venv", directory], check=True)
    new = directory / "bin/python"
    wheel, dev = builds.wheel(pure=True), PROJECT["optional-dependencies"]["dev"]
    needed = [each.replace("corral[", f"{wheel}[") for each in dev if has_tools or not each.startswith(TOOLS)]
    subprocess.run([new, "-m", "pip", "install", "--quiet", "--no-compile", *needed, *versions], check=True)
    return new


def main(which: str, *arguments: str) -> int:
    found = pythons()
    version, versions = {"lowest": (OLDEST, lowest()), "newest": (max(found, default=OLDEST), [])}[which]
    run = f"Python {version[0]}.{version[1]} with the {which} versions of the libraries"
    if version not in found:
        raise SystemExit(f"{run} cannot run: install this Python with its module venv")
    print(run, flush=True)
    is_short = arguments == ("--short",)
    tests = ("-m", "not slow", *SHORT[which]) if is_short else arguments or TESTS
    with tempfile.TemporaryDirectory(prefix="corral-versions-") as directory:
        python = environment(found[version], versions, Path(directory), has_tools=not is_short)
        pytest = [python, "-m", "pytest", "-n", "2", "--durations", "10", "-p", "no:cacheprovider"]
        return subprocess.run([*pytest, *tests], cwd=ROOT).returncode


if __name__ == "__main__":
    raise SystemExit(main(*sys.argv[1:]))
