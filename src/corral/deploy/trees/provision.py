"""Provides a tree with the running version of corral for each host (docs/install/packages.md).

The first of these sources applies: the given file, the running corral, the cache, a build on this machine, a build on a
host. A source is passed over if a later one gives more, namely compiled engines or a binding for the hosts' libvirt.
"""

import base64
import hashlib
import itertools
import os
import shlex
import shutil
import sys
import tarfile
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from importlib import metadata
from pathlib import Path
from typing import Final, NamedTuple, final

import msgspec

from corral.base.errors import ClusterError, ConfigurationError
from corral.base.version import VERSION, compiled
from corral.deploy.adapters.shell import Failed, Here, Shell, last_line
from corral.deploy.trees import inputs, interpreter
from corral.deploy.trees.hosts import HEADERS, LOOK_SECONDS, Host, binding_problem, look, obstacle, serves
from corral.deploy.trees.manifest import LIBRARY, Manifest, manifest_in, manifest_of, numbers, pack

ON_HOST: Final = "/var/cache/corral"  # A host builds in this directory.
HERE: Final = "this machine"
BUILD_SECONDS: Final = 3600.0
PROGRESS_SECONDS: Final = 15.0
PIECE: Final = 720 << 10  # A tree comes back in pieces of so many bytes, because the output of a script is limited.
KEPT: Final = 4  # The cache has so many trees.

# A build goes on if its connection is lost. A repeated command waits for the lock, and then finds the result.
# The settings of a Python name the compiler and the directories of the machine that has built it.
BUILD: Final = """\
set -e
umask 022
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
    unset PYTHONPATH PYTHONHOME $(env | sed -n 's/^\\(PIP_[A-Z_]*\\)=.*/\\1/p')
    export TMPDIR="$PWD/work" CORRAL_PURE={is_pure} CC=gcc LDSHARED='gcc -shared' PIP_CONFIG_FILE=/dev/null \\
        PIP_DISABLE_PIP_VERSION_CHECK=1 PIP_NO_CACHE_DIR=1 PIP_ROOT_USER_ACTION=ignore PYTHONUNBUFFERED=1
    (
        cd work &&
        tree/bin/python3 -I "$(echo tree/{library}/ensurepip/*/pip-*.whl)/pip" install --no-index --no-deps \\
            --no-compile library/*.whl &&
        PYTHONPATH=source/src nice tree/bin/python3 -Bsm corral.deploy.trees.assembly {arguments}
    ) >build.log 2>&1 || {{ echo "the build has failed, and $PWD/build.log shows why" >&2; exit 1; }}
    mv work/made {result}
fi
ls {result}
"""


class Wishes(NamedTuple):
    """The choices of the operator: `--python`, `--with`, and a finished tree."""

    python: Path | None = None
    packages: tuple[str, ...] = ()
    file: Path | None = None


def wants_pure() -> bool:
    """Returns whether the operator has chosen pure Python."""
    return os.environ.get("CORRAL_PURE", "0") not in ("", "0")


def provide(hosts: Sequence[Host], wishes: Wishes, directory: Path, tell: Callable[[str], None]) -> list[Path]:
    """Returns the checked file of a tree for each host, and reports what a tree lacks. New files go into `directory`.
    No host changes, except for its directory of builds. Raises ClusterError and OSError."""
    if not hosts:
        return []
    if len({host.machine for host in hosts}) > 1:
        kinds = ", ".join(f"{host.shell.name} is {host.machine}" for host in hosts)
        raise ConfigurationError(
            f"a tree is for one kind of processor, and {kinds}; name only the hosts of one kind, with a "
            "Python or a tree for it"
        )
    if wishes.file is None:
        file = Search(hosts, wishes, Path(tempfile.mkdtemp(dir=directory)), tell).find()
    else:
        file = wishes.file
    manifest = manifest_of(file, is_checked=wishes.file is None)
    if wishes.file and (wishes.python or not set(_absolute(wishes.packages)) <= set(manifest.packages)):
        raise ConfigurationError(
            f"{file.name} is finished, so it gets no other Python or package. It has Python {manifest.python}, with "
            f"{', '.join(manifest.packages) or 'no package'}; make another one with `make tree PYTHON=… WITH=…`"
        )
    if cause := _obstacle(manifest, hosts):
        raise ConfigurationError(f"{file.name} cannot run, because {cause}; make a tree on that host with `make tree`")
    if not manifest.is_compiled and not wants_pure():
        tell(
            f"warning: {file.name} is pure Python, which takes twice the processor time for each request. Install gcc "
            "on this machine or on one host, and run `corral upgrade`"
        )
    if problems := {host.shell.name: cause for host in hosts if (cause := binding_problem(manifest, host))}:
        tell(
            f"warning: {file.name} cannot protect the guests of {', '.join(problems)}, because "
            f"{next(iter(problems.values()))}. Install the headers on the host with the oldest libvirt ({HEADERS}), "
            "and run `corral upgrade`"
        )
    return [file] * len(hosts)


def _obstacle(needs: Manifest | interpreter.Interpreter, hosts: Sequence[Host]) -> str:
    return next(filter(None, (obstacle(needs, host) for host in hosts)), "")


def _absolute(packages: Sequence[str]) -> tuple[str, ...]:
    """A later upgrade needs the paths again, and may run in another directory."""
    paths = (each for each in packages if ("/" in each or each.endswith((".whl", ".gz"))) and "://" not in each)
    found = {each: os.path.abspath(each) for each in paths}
    return tuple(sorted({found.get(each, each) for each in packages}))


@final
class Cache:
    """The trees that this machine has built or fetched, by the digest of their inputs."""

    def __init__(self) -> None:
        self.root: Final = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "corral")
        self._directory: Final = self.root / "trees"

    def find(self, key: str) -> Iterator[tuple[Path, Manifest]]:
        for file in sorted(self._directory.glob(f"{key}*/corral-*.tar.gz")):
            with suppress(ConfigurationError):  # A new build replaces a damaged file.
                yield file, manifest_of(file)

    def add(self, file: Path, digest: str) -> None:
        """Raises OSError."""
        (place := self._directory / digest).mkdir(parents=True, exist_ok=True)
        Path(shutil.copyfile(file, place / f".{os.getpid()}")).rename(place / file.name)
        for earlier in sorted(self._directory.iterdir(), key=os.path.getmtime)[:-KEPT]:
            shutil.rmtree(earlier, ignore_errors=True)


@final
class Search:
    """Finds or builds one tree for all hosts. `installed` is a compiled corral for the processor of this machine, which
    saves the compilation. By default it is the running one, if that is compiled."""

    def __init__(
        self,
        hosts: Sequence[Host],
        wishes: Wishes,
        scratch: Path,
        tell: Callable[[str], None],
        installed: metadata.Distribution | None = None,
    ) -> None:
        self._hosts: Final = sorted(hosts, key=lambda host: numbers(host.glibc))
        self._wishes: Final = wishes._replace(packages=_absolute(wishes.packages))
        self._scratch: Final = scratch
        self._tell: Final = tell
        self._here: Final = look(Here(HERE))
        self._cache: Final = Cache()
        self._installed: Final = installed or (metadata.distribution("corral") if compiled() else None)

    def find(self) -> Path:
        builders = [each for each in (self._here, *self._hosts) if each.machine == self._hosts[0].machine]
        builders.sort(key=lambda each: self._worth(*self._ability(each)), reverse=True)
        running = None if self._wishes.python else manifest_in(Path(sys.prefix))
        if running and set(self._wishes.packages) <= set(running.packages) and self._is_enough(running, builders[0]):
            return pack(Path(sys.prefix), running, self._scratch)
        python = interpreter.Interpreter(self._wishes.python, self._hosts[0].machine)
        if cause := _obstacle(python, self._hosts):
            raise python.refusal(cause)
        builders = [each for each in builders if not obstacle(python, each)]
        index, work = inputs.Index(python, self._hosts[0].glibc, self._scratch), self._scratch / "work"
        if self._wishes.packages:
            index.fetch_providers(self._wishes.packages, work / "with")
        key = inputs.digest(inputs.sources(), work / "with", python.digest(), self._wishes.packages, wants_pure())
        # This machine builds unless a host gives more. A build that fails on one host would fail on the others too.
        host = next(each for each in builders if each is not self._here)
        if builders[0] is self._here:
            try:
                return self._obtain(self._here, python, index, key)
            except Failed as error:
                if host.shell.name == HERE:
                    raise
                self._tell(f"warning: {error}")
        return self._obtain(host, python, index, key)

    def _ability(self, builder: Host) -> tuple[bool, str | None]:
        """Returns whether a tree from this machine is compiled, and the version of libvirt of its binding."""
        is_compiled = not wants_pure() and (builder.has_compiler or self._is_compiled_for(builder))
        return is_compiled, builder.headers if builder.has_compiler and builder.headers else None

    def _is_compiled_for(self, builder: Host) -> bool:
        return self._installed is not None and builder is self._here

    def _worth(self, is_compiled: bool, binding: str | None) -> tuple[int, bool]:
        return sum(serves(binding, host) for host in self._hosts), is_compiled != wants_pure()

    def _is_enough(self, manifest: Manifest, builder: Host) -> bool:
        """Returns whether a tree runs on all hosts, and a build on that machine would give them nothing more."""
        has, could = self._worth(manifest.is_compiled, manifest.libvirt), self._worth(*self._ability(builder))
        return not _obstacle(manifest, self._hosts) and has >= could

    def _obtain(self, builder: Host, python: interpreter.Interpreter, index: inputs.Index, key: str) -> Path:
        """Returns a tree that is as good as one from this machine, or the one that it builds. Raises Failed."""
        is_compiled, libvirt = self._ability(builder)
        digest = key + hashlib.sha256(repr((is_compiled, libvirt, builder.glibc)).encode()).hexdigest()[:8]
        cached = (it for it in self._cache.find(key) if it[1].digest == digest or self._is_enough(it[1], builder))
        if (found := next(cached, None)) is None:
            wanted = Manifest(VERSION, digest, "", builder.machine, "", libvirt, self._wishes.packages, is_compiled)
            file = self._build(builder, wanted, python, index)
            found = file, manifest_of(file)
            with suppress(OSError):  # Without a cache, the next command only takes longer.
                self._cache.add(file, digest)
        if cause := _obstacle(found[1], self._hosts):
            raise Failed(f"the tree of {builder.shell.name} cannot run, because {cause}; a compiler there avoids that")
        return found[0]

    def _build(self, builder: Host, wanted: Manifest, python: interpreter.Interpreter, index: inputs.Index) -> Path:
        shell, place = builder.shell, str(self._cache.root) if builder is self._here else ON_HOST
        is_reused = wanted.is_compiled and self._is_compiled_for(builder)
        duration = "up to ten minutes" if wanted.is_compiled and not is_reused else "about a minute"
        self._tell(f"{shell.name}: build corral for the hosts, which takes {duration} once for each version")
        archive = self._bundle(python, index, has_binding=bool(wanted.libvirt), is_reused=is_reused)
        result = f"{place}/{wanted.digest}"
        script = BUILD.format(
            place=shlex.quote(place), result=shlex.quote(result), is_pure=int(not wanted.is_compiled), library=LIBRARY,
            arguments=shlex.join([msgspec.json.encode(wanted).decode(), str(wants_pure())]),
        )  # fmt: skip
        with _progress(shell, place, self._tell):
            shell.run(script, given=archive, seconds=BUILD_SECONDS)
        _fetch(shell, f"{result}/{wanted.file_name}", file := self._scratch / wanted.file_name)
        shell.run(f"rm -r {shlex.quote(result)}", seconds=LOOK_SECONDS)
        return file

    def _bundle(
        self, python: interpreter.Interpreter, index: inputs.Index, *, has_binding: bool, is_reused: bool
    ) -> Path:
        """Returns an archive with the folders that `assembly` needs."""
        work = self._scratch / "work"
        if not (work / "tree").exists():
            python.copy(work / "tree")
        for kind in (inputs.LIBRARIES, inputs.TOOLS, *[inputs.BINDING] * has_binding):
            if not (work / kind).exists():
                index.fetch(kind, work / kind)
        files = {f"source/{name}": path for name, path in inputs.sources().items()}
        for each in (self._installed.files or ()) if self._installed and is_reused else ():
            if each.parts[0] != ".." and not each.parts[0].endswith(".data") and each.suffix != ".pyc":
                files[f"installed/{each}"] = Path(str(each.locate()))
        with tarfile.open(file := self._scratch / "work.tar", "w") as archive:
            archive.add(work, ".")
            for name, path in files.items():
                archive.add(path.resolve(), name)
        return file


def _fetch(shell: Shell, path: str, copy: Path) -> None:
    with copy.open("wb") as file:
        for index in itertools.count():
            script = f"printf '\\n:' && dd bs={PIECE} skip={index} count=1 <{shlex.quote(path)} | base64 -w0"
            if file.write(base64.b64decode(last_line(shell.run(script, seconds=LOOK_SECONDS))[1:])) < PIECE:
                break


@contextmanager
def _progress(shell: Shell, place: str, tell: Callable[[str], None]) -> Iterator[None]:
    """Reports the latest step in the log of a build."""
    began, ended = time.monotonic(), threading.Event()
    script = f"cd {shlex.quote(place)} && printf '\\n:' && sed -n 's/^ *progress: //p' build.log | tail -n 1"

    def report() -> None:
        while not ended.wait(PROGRESS_SECONDS):
            with suppress(ClusterError):  # The build reports a lost connection itself.
                step = last_line(shell.run(script, seconds=LOOK_SECONDS))[1:] or "install the libraries"
                tell(f"{shell.name}: {step} ({time.monotonic() - began:.0f} s)")

    (thread := threading.Thread(target=report, daemon=True)).start()
    try:
        yield
    finally:
        ended.set()
        thread.join(LOOK_SECONDS)
