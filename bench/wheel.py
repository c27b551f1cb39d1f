"""Runs a benchmark as users run corral: from the wheel with the compiled engines, on the Python of the distribution.

    python -m bench.wheel peers --runs 3

That Python is built with a profile, and one from pyenv is 12 to 23 % slower. If this program is started with another
one, it continues in an environment below `dist/bench`. BENCH_PYTHON names the Python in place of /usr/bin/python3.
"""

import os
import shutil
import subprocess
import sys
import tempfile
import tomllib
from pathlib import Path

from tests.compiled import ROOT, build


def wanted_python() -> Path:
    name = os.environ.get("BENCH_PYTHON") or "/usr/bin/python3"
    found = shutil.which(name)
    probe = "import sys, ensurepip; sys.exit(sys.version_info < (3, 11))"
    if found is None or subprocess.run([found, "-c", probe], capture_output=True).returncode:
        raise SystemExit(f"{name} is no Python 3.11 or newer with the module venv; name another one in BENCH_PYTHON")
    return Path(found).resolve()


def environment_of(python: Path) -> Path:
    """Returns the interpreter of an environment that has the libraries of corral and of the benchmarks."""
    place = ROOT / "dist/bench" / "-".join(python.parts[1:])
    if not (place / "bin/pip").exists():
        subprocess.run([python, "-m", "venv", "--clear", place], check=True)
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    extras = [each for name in ("dev", "metrics", "web") for each in project["optional-dependencies"][name]]
    needed = [each for each in (*project["dependencies"], *extras, "redis") if not each.startswith("corral[")]
    subprocess.run([place / "bin/pip", "install", "--quiet", "--disable-pip-version-check", *needed], check=True)
    return place / "bin/python"


def main() -> None:
    if len(sys.argv) < 2:
        raise SystemExit("name a program of bench/, for example: python -m bench.wheel peers")
    if (wanted := wanted_python()) != Path(sys.executable).resolve():
        python = str(environment_of(wanted))
        os.execve(python, [python, "-m", "bench.wheel", *sys.argv[1:]], os.environ | {"BENCH_PYTHON": python})
    with tempfile.TemporaryDirectory(prefix="corral-wheel-") as directory:
        environment = os.environ | {"PYTHONPATH": str(build(Path(directory)))}
        command = [sys.executable, "-m", f"bench.{sys.argv[1]}", *sys.argv[2:]]
        raise SystemExit(subprocess.run(command, env=environment).returncode)


if __name__ == "__main__":
    main()
