"""The wheels that hosts get."""

import os
import subprocess
import sys
import venv
import zipfile
from importlib import metadata
from pathlib import Path

import pytest

from corral.base.errors import ClusterError
from corral.deploy.adapters import builds, packages, probe, wheels
from corral.deploy.adapters.shell import Here
from corral.deploy.adapters.wheels import Platform, Wheel

OTHER = Platform((3, 99), "x86_64", "2.36")
COMPILED = "corral-1.0-cp399-cp399-linux_x86_64.whl"


@pytest.fixture
def sources(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Replaces the sources of corral by one module in C, and gives the operator an empty cache."""
    place = tmp_path / "sources"
    place.mkdir()
    (place / "small.c").write_text("int small;")
    (place / "pyproject.toml").write_text('[build-system]\nrequires = ["setuptools"]\n')
    module = "ext_modules=[Extension('small', ['small.c'])]"
    (place / "setup.py").write_text(f"from setuptools import *; setup(name='corral', version='1.0', {module})")
    monkeypatch.setattr(wheels, "sources", lambda: {path.name: path for path in sorted(place.iterdir())})
    monkeypatch.setattr(builds, "compiled", lambda: False)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.delenv("CORRAL_PURE", raising=False)
    return place


def host(name: str, platform: Platform = OTHER, *, can_build: bool = False) -> builds.Site:
    return builds.Site(Here(name), sys.executable, platform, can_build)


def test_compiled_packages_go_to_machines_that_can_run_them() -> None:
    here = Platform((3, 11), "x86_64", "2.36")
    assert Platform((3, 11), "x86_64", "2.41").takes_from(here)
    assert not Platform((3, 11), "x86_64", "2.9").takes_from(here)
    assert not Platform((3, 13), "x86_64", "2.41").takes_from(here)
    assert not Platform((3, 11), "aarch64", "2.36").takes_from(here)


def test_a_corral_without_pip_uses_that_of_the_system(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(wheels, "find_spec", lambda _name: None)
    monkeypatch.setenv("PATH", str(tmp_path))
    other = Platform((3, 99), "x86_64", "2.41")
    with pytest.raises(ClusterError, match="apt install python3-pip"):
        wheels.collect(other, wheels.libraries(other), tmp_path)
    (tmp_path / "pip3").write_text('#!/bin/sh\necho "no index for $1" >&2; exit 1\n')
    (tmp_path / "pip3").chmod(0o755)
    with pytest.raises(ClusterError, match="cannot be downloaded: no index for download"):
        wheels.collect(other, wheels.libraries(other), tmp_path)


@pytest.mark.slow
def test_the_running_corral_becomes_a_wheel(tmp_path: Path) -> None:
    wheel = Wheel(metadata.distribution("corral"), pure=True)
    wheel.write(tmp_path)
    assert wheel.name.endswith("-py3-none-any.whl")
    with zipfile.ZipFile(tmp_path / wheel.name) as archive:
        names = archive.namelist()
        (record,) = [name for name in names if name.endswith(".dist-info/RECORD")]
        listed = [line.split(",")[0] for line in archive.read(record).decode().splitlines()]
    assert listed == names
    assert {"corral/cli/main.py", "corral/monitor/metrics/rules.yml", "corral/deploy/recipe/setup.py"} <= set(names)
    assert not [name for name in names if name.endswith((".so", ".pyc", ".pth"))]


def test_the_hosts_get_the_libraries_of_the_dashboard_and_no_tool() -> None:
    names = {text.partition(">")[0] for text in wheels.libraries(wheels.here())}
    assert {"msgspec", "prometheus-client", "starlette", "uvicorn"} <= names
    assert not {"pytest", "fsspec"} & names
    old, new = ({*wheels.libraries(wheels.here()._replace(python=(3, minor)))} for minor in (13, 14))
    assert [text.partition(">")[0] for text in old - new] == ["backports.zstd"]


def test_one_host_compiles_for_all_that_fit_and_only_a_change_compiles_again(
    tmp_path: Path, sources: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    builders = []

    def build(site: builds.Site, *_: object) -> Path:
        builders.append(site.shell.name)
        (tmp_path / COMPILED).touch()
        return tmp_path / COMPILED

    monkeypatch.setattr(builds, "_build", build)
    newer = OTHER._replace(libc="2.41")
    hosts = [host("newer", newer, can_build=True), host("bare"), host("alpha", can_build=True)]
    for _ in range(2):
        assert [wheel.name for wheel in builds.provide(hosts, tmp_path, print).values()] == [COMPILED] * 2
    assert builders == ["alpha"]
    (sources / "small.c").write_text("int changed;")
    builds.provide(hosts[:1], tmp_path, print)
    assert builders == ["alpha", "newer"]
    assert builds.Cache().find(OTHER) is None


@pytest.mark.usefixtures("sources")
def test_this_machine_compiles_with_the_python_of_its_system_if_the_hosts_have_that(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def build(site: builds.Site, *_: object) -> Path:
        assert (site.shell.name, site.python) == ("this machine", str(python))
        (tmp_path / COMPILED).touch()
        return tmp_path / COMPILED

    (python := tmp_path / "python3.99").write_text("#!/bin/sh\necho 3,99,x86_64,2.36,True")
    python.chmod(0o755)
    monkeypatch.setattr(os, "defpath", str(tmp_path))
    monkeypatch.setattr(builds, "_build", build)
    assert builds.provide([host("alpha", can_build=True)], tmp_path, print)[OTHER].name == COMPILED


@pytest.mark.usefixtures("sources")
@pytest.mark.parametrize("is_chosen", [False, True])
def test_pure_python_is_reported_unless_it_was_chosen(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_chosen: bool
) -> None:
    monkeypatch.setenv("CORRAL_PURE", str(int(is_chosen)))
    monkeypatch.setattr(Wheel, "write", lambda wheel, directory: directory / wheel.name)
    lines: list[str] = []
    assert builds.is_pure(builds.provide([host("alpha", can_build=is_chosen)], tmp_path, lines.append)[OTHER])
    text = "\n".join(lines)
    assert ("cannot be compiled for alpha" in text and "apt install gcc python3-dev" in text) != is_chosen
    assert ("touch /opt/corral/pure-python" in packages.script(packages.WHEEL, "python3", "/opt/corral")) == is_chosen


@pytest.mark.slow
def test_a_host_builds_without_an_index_after_this_machine_has_failed(
    tmp_path: Path, sources: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    alpha = builds.look(Here("alpha"), sys.executable)
    if not alpha.can_build:
        pytest.skip("there is no C compiler, or no Python.h")
    monkeypatch.setattr(builds, "TOOLS", ("setuptools",))
    monkeypatch.setattr(builds, "ON_HOST", str(tmp_path / "host"))
    monkeypatch.setattr(builds, "PIECE", 1024)
    (tmp_path / "cache/corral/lock").mkdir(parents=True)  # The build on this machine cannot take its lock.
    lines: list[str] = []
    wheel = builds.provide([alpha], tmp_path, lines.append)[alpha.platform]
    assert [line.partition(":")[0] for line in lines if ": compile" in line] == ["this machine", "alpha"]
    with zipfile.ZipFile(wheel) as archive:
        assert archive.testzip() is None
        assert any(name.endswith(".so") for name in archive.namelist())
    assert sorted(os.listdir(tmp_path / "host")) == ["build.log", "lock"]


@pytest.mark.parametrize("has_venv", [True, False])
def test_a_repository_that_refuses_the_host_does_not_end_the_installation(tmp_path: Path, has_venv: bool) -> None:
    """Without a subscription, Proxmox VE's `apt-get update` fails after it has read the other repositories."""
    (tmp_path / "apt-get").write_text(f"""#!/bin/sh
        [ $1 != update ] || {{ touch lists; echo "E: Failed to fetch InRelease  401  Unauthorized" >&2; exit 100; }}
        [ -e lists ] && {str(has_venv).lower()}""")
    (tmp_path / "apt-get").chmod(0o755)
    script = f"set -e; PATH={tmp_path}:$PATH\n{packages.APT}"
    done = subprocess.run(["sh", "-c", script], cwd=tmp_path, capture_output=True, text=True, check=False)
    assert (done.returncode == 0) == has_venv
    assert ("401" in done.stderr) != has_venv


def small_wheel(directory: Path, name: str) -> Path:
    directory.mkdir(exist_ok=True)
    with zipfile.ZipFile(path := directory / f"{name}-1-py3-none-any.whl", "w") as wheel:
        wheel.writestr(f"{name}.py", "is_whole = True")
        wheel.writestr(f"{name}-1.dist-info/METADATA", f"Metadata-Version: 2.1\nName: {name}\nVersion: 1\n")
        wheel.writestr(f"{name}-1.dist-info/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n")
        wheel.writestr(f"{name}-1.dist-info/RECORD", "")
    return path


@pytest.mark.slow
def test_an_installation_is_repeated_after_a_power_failure_has_emptied_its_files(tmp_path: Path) -> None:
    prefix, archive = tmp_path / "prefix", tmp_path / "wheels.tar"
    venv.create(prefix, symlinks=True)  # It borrows this pip, because one of its own takes seconds.
    (prefix / "bin/pip").write_text(f'#!/bin/sh\nexec {sys.executable} -m pip --python {prefix} "$@"')
    (prefix / "bin/pip").chmod(0o755)
    os.utime(prefix / "bin/pip", (1, 1))
    (installed,) = prefix.glob("lib/*/site-packages")
    script = packages.script(packages.WHEEL, sys.executable, str(prefix))
    files = {"libraries": small_wheel(tmp_path / "libraries", "library").parent}
    wheels.bundle(files, archive)  # Without corral, the script ends before its last step.
    with pytest.raises(ClusterError):
        Here().run(script, given=archive, seconds=300)
    assert (prefix / probe.UNFINISHED).exists()
    (installed / "library.py").write_bytes(b"")
    (installed / "corral").mkdir()
    (installed / "corral/__init__.py").write_text("left_of_another_version")
    wheel = small_wheel(tmp_path, "corral")
    wheels.bundle(files | {wheel.name: wheel}, archive)
    Here().run(script, given=archive, seconds=300)
    subprocess.run([prefix / "bin/python3", "-Ic", "import corral; from library import is_whole"], check=True)
    assert not (prefix / probe.UNFINISHED).exists()


def test_the_name_of_a_wheel_has_all_its_tags(tmp_path):
    (tmp_path / "METADATA").write_text("Name: a.library\nVersion: 1.0\n")
    (tmp_path / "WHEEL").write_text("Tag: cp315-abi3-linux_x86_64\nTag: cp315-abi3t-linux_x86_64\n")
    assert Wheel(metadata.Distribution.at(tmp_path)).name == "a_library-1.0-cp315-abi3.abi3t-linux_x86_64.whl"
