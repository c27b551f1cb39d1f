"""corral as users install it: from a git URL, a wheel and a source archive, by pip, pipx and uv."""

import os
import subprocess
import sys
import venv
from pathlib import Path
from zipfile import ZipFile

import corral_build
import pytest

from tests.support import builds
from tests.support.forms import LONG, sized

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1800)]  # A test may have to compile the wheel.

ROOT = Path(__file__).parents[2]
SECONDS = 900
LAZY = sized({"PIP_COMPILE": "0"}, {})  # Only the modules that a test imports get bytecode.
DEMO_PROGRAMS = (
    "corral.localcluster.demo.story",
    "corral.localcluster.demo.worker",
    "corral.mount.guardian",
    "corral.mount.process",
)


def run(*command: object, cwd: Path, **variables: str) -> str:
    environment = {name: value for name, value in os.environ.items() if not name.startswith("PYTHON")} | variables
    done = subprocess.run(
        [*map(str, command)], cwd=cwd, env=environment, capture_output=True, text=True, timeout=SECONDS
    )
    assert done.returncode == 0, (
        f"{command} ended with {done.returncode}:\n{done.stdout[-3000:]}\n{done.stderr[-3000:]}"
    )
    return done.stdout


def install(directory: Path, source: object, **variables: str) -> Path:
    """The directory of commands in a new environment that has `source` and what that requires."""
    venv.create(directory / "environment", symlinks=True, with_pip=LONG)
    commands = directory / "environment" / "bin"
    pip = sized([sys.executable, "-m", "pip", "--python", commands / "python"], [commands / "pip"])
    run(*pip, "install", "--quiet", source, cwd=directory, **variables)
    return commands


def check(commands: Path, directory: Path, *, compiled: bool) -> None:
    found = run(commands / "python", "-c", "import corral; print(corral.compiled(), corral.__file__)", cwd=directory)
    assert found.startswith(f"{compiled} {commands.parent}/lib/")
    if LONG:
        run(commands / "corral", "demo", "--quick", cwd=directory)
    else:
        check_a_node(commands / "corral", directory)


def check_a_node(corral: Path, directory: Path) -> None:
    run(corral, "up", "--nodes", "1", "--dir", directory / "cluster", cwd=directory)
    run(corral, "down", "--dir", directory / "cluster", cwd=directory)


def check_the_commit(directory: Path, source: object, **variables: str) -> None:
    """An installation in pure Python has each file of the commit, and runs."""
    commands = install(directory, source, CORRAL_PURE="1", **LAZY, **variables)
    (packages,) = commands.parent.glob("lib/*/site-packages")
    names = run("git", "ls-tree", "-r", "--name-only", "HEAD:src", cwd=ROOT).splitlines()
    assert "corral/__init__.py" in names
    assert [name for name in names if not (packages / name).exists()] == []
    assert (commands.parent / "share/doc/corral/docs/install/packages.md").exists()
    check(commands, directory, compiled=False)


def commit() -> str:
    return f"git+file://{ROOT}@{run('git', 'rev-parse', 'HEAD', cwd=ROOT).strip()}"


@pytest.mark.xdist_group("pure")
def test_from_a_git_url(tmp_path: Path) -> None:
    check_the_commit(tmp_path, commit(), PIP_NO_CACHE_DIR="1")


@pytest.mark.xdist_group("compiled")
def test_from_a_wheel(tmp_path: Path) -> None:
    """test_tree.py always runs the demo with this wheel, but a tree also has the optional libraries."""
    commands, compiled = install(tmp_path, builds.wheel(), **LAZY), corral_build.may_compile()
    run(commands / "python", "-c", f"import {', '.join(DEMO_PROGRAMS)}", cwd=tmp_path)
    check(commands, tmp_path, compiled=compiled)
    if not compiled:
        pytest.skip("installed in pure Python; the engines were not compiled, because a C compiler is missing")


def clone_into(directory: Path) -> Path:
    """Builds here must not contain files that only the working tree has."""
    run("git", "clone", "--quiet", ROOT, directory / "clone", cwd=directory)
    return directory / "clone"


@pytest.mark.xdist_group("pure")
def test_from_a_source_archive_in_pure_python(tmp_path: Path) -> None:
    run(sys.executable, "-m", "build", "--sdist", "--outdir", tmp_path, clone_into(tmp_path), cwd=tmp_path, **LAZY)
    (archive,) = tmp_path.glob("corral-*.tar.gz")
    check_the_commit(tmp_path, archive)


@pytest.fixture(scope="module")
def wheel(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Returns a wheel in pure Python, from a clone in which an earlier build has left a module."""
    clone = clone_into(directory := tmp_path_factory.mktemp("wheel"))
    earlier = clone / "build" / "lib" / "corral" / "earlier.py"
    earlier.parent.mkdir(parents=True)
    earlier.touch()
    run(sys.executable, "-m", "pip", "wheel", "--quiet", "--no-deps", clone, cwd=directory, CORRAL_PURE="1", **LAZY)
    (built,) = directory.glob("corral-*.whl")
    return built


@pytest.mark.xdist_group("pure")
def test_a_wheel_contains_no_module_of_an_earlier_build(wheel: Path) -> None:
    names = ZipFile(wheel).namelist()
    assert "corral/__init__.py" in names
    assert "corral/earlier.py" not in names


@pytest.mark.xdist_group("pure")
@pytest.mark.parametrize(("tool", "command"), [("pipx", ["install"]), ("uv", ["tool", "install"])])
def test_as_a_program_with_an_environment_of_its_own(
    tmp_path: Path, wheel: Path, tool: str, command: list[str]
) -> None:
    places = {
        variable: str(tmp_path / variable)
        for variable in ("PIPX_HOME", "PIPX_BIN_DIR", "UV_TOOL_DIR", "UV_TOOL_BIN_DIR", "UV_CACHE_DIR")
    }
    run(install(tmp_path, tool, **LAZY) / tool, *command, wheel, cwd=tmp_path, **places, **LAZY)
    (corral,) = (place / "corral" for place in tmp_path.glob("*_BIN_DIR"))
    check_a_node(corral, tmp_path)
