"""Provides the running version of corral as a compiled wheel for each kind of host (docs/install/packages.md).

The first of these sources applies: the running corral if it is compiled, the cache, a build on this machine, a build on
a host. A build gets its tools with the sources, so it needs no package index. The last resort is pure Python.
"""

import base64
import hashlib
import itertools
import os
import shlex
import shutil
import tempfile
import threading
import time
import zipfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from importlib import metadata
from pathlib import Path
from typing import Final, NamedTuple, final

from corral.base.errors import ClusterError
from corral.base.version import compiled
from corral.deploy.adapters import wheels
from corral.deploy.adapters.shell import Failed, Here, Shell, last_line
from corral.deploy.adapters.wheels import Platform, Wheel

TOOLS: Final = ("setuptools", "mypy", "msgspec")
ON_HOST: Final = "/var/cache/corral"  # A host builds in this directory.
LOOK_SECONDS: Final = 60.0
BUILD_SECONDS: Final = 3600.0
PROGRESS_SECONDS: Final = 30.0
PIECE: Final = 512 << 10  # A wheel comes back in pieces of so many bytes, because the output of a script is limited.
KEPT: Final = 4  # The cache has the wheels of so many versions of the sources.
REMEDY: Final = (
    "install a compiler on one host (apt install gcc python3-dev, or dnf install gcc python3-devel), and run `corral "
    "upgrade`"
)

LOOK: Final = """\
import importlib.util, os, platform, shutil, sys, sysconfig
compiler = shutil.which((sysconfig.get_config_var("CC") or "cc").split()[0])
has_headers = os.path.exists(sysconfig.get_path("include") + "/Python.h")
can_build = bool(compiler and has_headers and importlib.util.find_spec("ensurepip"))
print(*sys.version_info[:2], platform.machine(), platform.libc_ver()[1], can_build, sep=",")
"""

# A build goes on if its connection is lost. A repeated command waits for the lock, and then finds the result.
BUILD: Final = """\
set -e
mkdir -p {place}
cd {place}
exec 9>lock
flock 9
if [ ! -d {result} ]; then
    rm -rf work
    mkdir work
    trap 'rm -rf work' EXIT
    tar -C work --no-same-owner -xf -
    echo 1000 2>/dev/null >/proc/self/oom_score_adj || true
    export TMPDIR="$PWD/work" CORRAL_PURE=0 PIP_CONFIG_FILE=/dev/null PIP_DISABLE_PIP_VERSION_CHECK=1
    {{ {python} -m venv work/venv &&
        nice work/venv/bin/pip wheel -v --no-index --find-links work/tools --no-deps -w work/made work/source &&
        ls work/made/corral-*-cp3*.whl
    }} >build.log 2>&1 || {{ echo "the build has failed, and $PWD/build.log shows why" >&2; exit 1; }}
    mv work/made {result}
fi
ls {result}
"""


class Site(NamedTuple):
    """A machine with one of its Pythons. `can_build` is set if it has a compiler, headers and venv for that Python."""

    shell: Shell
    python: str
    platform: Platform
    can_build: bool


def look(shell: Shell, python: str) -> Site:
    """Raises ClusterError."""
    answer = last_line(shell.run(shlex.join([python, "-I", "-c", LOOK]), seconds=LOOK_SECONDS))
    try:
        major, minor, machine, libc, can_build = answer.split(",")
        return Site(shell, python, Platform((int(major), int(minor)), machine, libc), can_build == "True")
    except ValueError:
        raise Failed(f"{shell.name}: {python} has not described itself; make its login print nothing") from None


def wants_pure() -> bool:
    """Returns whether the operator has chosen pure Python."""
    return os.environ.get("CORRAL_PURE", "0") not in ("", "0")


def is_pure(wheel: Path) -> bool:
    return wheel.name.endswith("-none-any.whl")


@final
class Cache:
    """The compiled wheels of the running sources on this machine, each in a directory that names its platform."""

    def __init__(self) -> None:
        self.root: Final = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "corral")
        digest = hashlib.sha256()
        for name, path in wheels.sources().items():
            digest.update(os.fsencode(name) + hashlib.sha256(path.read_bytes()).digest())
        self.digest: Final = digest.hexdigest()[:24]
        self._directory: Final = self.root / "wheels" / self.digest

    def find(self, target: Platform) -> Path | None:
        for wheel in sorted(self._directory.glob(f"{self._kind(target)}-*/corral-*.whl")):
            if target.takes_from(target._replace(libc=wheel.parent.name.rpartition("-")[2])):
                return wheel
        return None

    def add(self, origin: Platform, wheel: Path) -> None:
        """Copies a wheel that was built on that platform. Raises OSError."""
        kept = self._directory / f"{self._kind(origin)}-{origin.libc}" / wheel.name
        kept.parent.mkdir(parents=True, exist_ok=True)
        new = kept.with_name(f".{os.getpid()}")
        with new.open("wb") as file:
            file.write(wheel.read_bytes())
            file.flush()
            os.fsync(file.fileno())
        new.rename(kept)
        self._directory.touch()
        for earlier in sorted(self._directory.parent.iterdir(), key=os.path.getmtime)[:-KEPT]:
            shutil.rmtree(earlier, ignore_errors=True)

    @staticmethod
    def _kind(platform: Platform) -> str:
        return "python{}.{}-{}".format(*platform.python, platform.machine)


def provide(hosts: Sequence[Site], directory: Path, tell: Callable[[str], None]) -> dict[Platform, Path]:
    """Returns the wheel of corral for each platform of the hosts. New files go into `directory`. It reports the cause
    and the remedy for each wheel that is pure Python against the operator's wish."""
    distribution = metadata.distribution("corral")
    found: dict[Platform, Path] = {}
    # The wheel for the oldest C library also fits the newer ones.
    for target in sorted({host.platform for host in hosts}, key=Platform.age):
        if wants_pure():
            found[target] = Wheel(distribution, pure=True).write(directory)
        elif compiled() and target.takes_from(wheels.here()):
            found[target] = Wheel(distribution).write(directory)
        else:
            try:
                found[target] = _compiled(target, hosts, directory, tell)
            except (ClusterError, OSError) as error:
                names = ", ".join(host.shell.name for host in hosts if host.platform == target)
                tell(f"warning: corral cannot be compiled for {names}: {error}")
                tell(f"warning: pure Python takes twice the processor time for each request. To change that, {REMEDY}")
                found[target] = Wheel(distribution, pure=True).write(directory)
    return found


def _compiled(target: Platform, hosts: Sequence[Site], directory: Path, tell: Callable[[str], None]) -> Path:
    """Tries this machine and one host, because a build that fails on one host would fail on the others too."""
    cache = Cache()
    if (wheel := cache.find(target)) is not None:
        return wheel
    own = _own_site(target.python)
    builders = [(own, str(cache.root))] if own and target.takes_from(own.platform) else []
    builders += [(host, ON_HOST) for host in hosts if host.can_build and target.takes_from(host.platform)][:1]
    failures = []
    for site, place in builders:
        if site.can_build:
            try:
                with _progress(site.shell.name, tell):
                    wheel = _build(site, place, cache.digest, Path(tempfile.mkdtemp(dir=directory)))
            except ClusterError as error:
                failures.append(str(error))
                continue
            with suppress(OSError):  # Without a cache, the next command only takes longer.
                cache.add(site.platform, wheel)
            return wheel
    lack = "neither this machine nor a host has a C compiler with the headers of Python {}.{} for {}"
    raise ClusterError("; ".join(failures) or lack.format(*target.python, target.machine))


def _own_site(version: tuple[int, int]) -> Site | None:
    """Returns the operator's machine as a site for a build with this version of Python, or None if it has no such
    Python. The running Python comes before the Python of the system."""
    here = Here("this machine")
    if version == wheels.here().python:
        return look(here, here.python)
    python = shutil.which("python{}.{}".format(*version), path=os.defpath)
    return look(here, python) if python else None


def _build(site: Site, place: str, digest: str, directory: Path) -> Path:
    """Builds below the directory `place` of a machine, and returns a copy of the wheel in the empty `directory`."""
    result = shlex.quote(f"{place}/{digest}-{site.platform.python[1]}")
    tools, archive = directory / "tools", directory / "build.tar"
    tools.mkdir()
    wheels.collect(site.platform, TOOLS, tools, all_of_them=True)
    wheels.bundle({"tools": tools} | {f"source/{name}": path for name, path in wheels.sources().items()}, archive)
    script = BUILD.format(place=shlex.quote(place), result=result, python=shlex.quote(site.python))
    wheel = directory / Path(last_line(site.shell.run(script, given=archive, seconds=BUILD_SECONDS))).name
    with wheel.open("wb") as file:
        for index in itertools.count():
            script = f"cd {result} && printf '\\n:' && dd bs={PIECE} skip={index} count=1 <$(ls) | base64 -w0"
            if file.write(base64.b64decode(last_line(site.shell.run(script, seconds=LOOK_SECONDS))[1:])) < PIECE:
                break
    site.shell.run(f"rm -r {result}", seconds=LOOK_SECONDS)
    if not zipfile.is_zipfile(wheel):
        raise Failed(f"{site.shell.name}: the wheel that it has built has arrived damaged")
    return wheel


@contextmanager
def _progress(name: str, tell: Callable[[str], None]) -> Iterator[None]:
    began, ended = time.monotonic(), threading.Event()

    def report() -> None:
        while not ended.wait(PROGRESS_SECONDS):
            tell(f"{name}: still compiling after {time.monotonic() - began:.0f} s")

    tell(f"{name}: compile corral, which takes some minutes once for each version")
    threading.Thread(target=report, daemon=True).start()
    try:
        yield
    finally:
        ended.set()
