"""The packages of the working tree. Each is built once for its sources, and all tests that need it share it.

    python -m tests.support.builds      builds those that take minutes

A build writes into its tree, so it gets a copy. The results are kept in `dist/tested`, and the roots of Debian in the
user's cache. With ccache, a change outside the compiled modules needs no new compilation of their C.
"""

import compileall
import fcntl
import hashlib
import io
import json
import os
import shutil
import subprocess
import sys
import tarfile
import tempfile
import time
from collections.abc import Callable
from functools import partial
from importlib import metadata
from pathlib import Path
from unittest import SkipTest
from unittest.mock import patch

from corral.base.errors import ClusterError
from corral.deploy import trees
from corral.deploy.adapters.shell import Here
from corral.deploy.trees.provision import Search, wants_pure
from tests.support.forms import sized

ROOT = Path(__file__).parents[2]
KEPT = ROOT / "dist/tested"
CACHE = Path.home() / ".cache/corral-tests"  # It has what does not depend on the working tree.
WHEEL_SOURCES = ("src", "pyproject.toml", "setup.py", "corral_build.py", "MANIFEST.in", "README.md", "LICENSE")
TREE_SOURCES = (*WHEEL_SOURCES, "docs", "CHANGELOG.md")
DEBIAN_SOURCES = (*TREE_SOURCES, "debian")
SYSTEM_CALLS = "src/corral/real/syscalls.py"
SUPPLY = """
import shutil  # Otherwise it would find copy_file_range, and call it with other arguments.
import signal
vars(os).setdefault("pidfd_open", lambda pid, flags=0: pidfd_open(pid))
vars(os).update(memfd_create=memfd_create, copy_file_range=copy_file_range)
vars(signal).update(pidfd_send_signal=pidfd_send_signal)
"""
DEBIAN_TOOLS = ("dpkg-buildpackage", "dh", "lintian", "mmdebstrap")
PACKER = sized("gzip", "xz")


def _environment() -> dict[str, str]:
    """Returns the environment of a build. It names the cache, because debhelper changes the home directory."""
    cache = {"CCACHE_DIR": str(Path.home() / ".cache/ccache"), "CCACHE_NOHASHDIR": "1"}
    packing = {
        "DEB_BUILD_OPTIONS": "noautodbgsym",
        "DPKG_DEB_COMPRESSOR_TYPE": PACKER,
        "DPKG_DEB_COMPRESSOR_LEVEL": "1",
    }
    tools = {"PIP_COMPILE": "0"}  # A build imports a small part of the packages that pip installs for it.
    return cache | packing | tools | os.environ | {"PATH": f"/usr/lib/ccache:{os.environ['PATH']}"}


def _files(*places: str) -> list[str]:
    command = ["git", "-C", ROOT, "ls-files", "--cached", "--others", "--exclude-standard", "--", *places]
    return [name for name in subprocess.check_output(command, text=True).splitlines() if (ROOT / name).exists()]


def _digest(sources: list[str], options: str) -> str:
    digest = hashlib.sha256((sys.version + options).encode())
    for name in sources:
        digest.update(name.encode() + hashlib.sha256((ROOT / name).read_bytes()).digest())
    return digest.hexdigest()[:16]


def _built(
    kind: str, sources: list[str], build: Callable[[str], object], suffix: str, options: str = "", home: Path = KEPT
) -> Path:
    """Returns the file with this suffix that `build` writes into a directory. A second caller waits for the first."""
    kept = home / kind / _digest(sources, options)
    home.mkdir(parents=True, exist_ok=True)
    with (home / f"{kind}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not kept.exists():
            shutil.rmtree(kept.parent, ignore_errors=True)
            build(str(new := kept.with_name("new")))
            new.rename(kept)
    (package,) = kept.glob(f"*{suffix}")
    return package


def _build_wheel(source: str, directory: str, *, pure: bool) -> None:
    pip = [sys.executable, "-m", "pip", "--quiet", "--disable-pip-version-check"]
    environment = _environment() | {"CORRAL_PURE": str(int(pure))}
    subprocess.run([*pip, "wheel", "--no-deps", "--wheel-dir", directory, source], env=environment, check=True)


def wheel() -> Path:
    """Returns a wheel whose engines are compiled, unless CORRAL_PURE is set or this machine has no C compiler."""
    sources, pure = _files(*WHEEL_SOURCES), wants_pure()

    def build(directory: str) -> None:
        with tempfile.TemporaryDirectory(prefix="corral-wheel-") as tree:
            for name in sources:
                Path(tree, name).parent.mkdir(parents=True, exist_ok=True)
                shutil.copy2(ROOT / name, Path(tree, name))
            _build_wheel(tree, directory, pure=pure)

    return _built("pure" if pure else "compiled", sources, build, ".whl")


def installed_wheel() -> Path:
    """Returns a directory for PYTHONPATH, which has the package of `wheel` and its bytecode."""

    def install(directory: str) -> None:
        pip = [sys.executable, "-m", "pip", "--quiet", "--disable-pip-version-check"]
        subprocess.run([*pip, "install", "--no-deps", "--target", f"{directory}/site", wheel()], check=True)

    return _built("installed", _files(*WHEEL_SOURCES), install, "site", str(wants_pure()))


def tree() -> Path:
    """Returns the file of a tree. A compiled one gets the engines of `wheel`, so nothing is compiled twice."""
    pure = wants_pure()

    def build(directory: str) -> None:
        os.makedirs(directory)
        with tempfile.TemporaryDirectory(prefix="corral-tree-") as scratch:
            installed = None
            if not pure:
                shutil.unpack_archive(wheel(), f"{scratch}/installed", "zip")
                (installed,) = metadata.distributions(path=[f"{scratch}/installed"])
            with patch.dict(os.environ, XDG_CACHE_HOME=scratch, CORRAL_PURE=str(int(pure))):
                search = Search([trees.look(Here())], trees.Wishes(), Path(scratch), print, installed)
                try:
                    shutil.move(search.find(), directory)
                except ClusterError as error:
                    logs = [path.read_text()[-5000:] for path in Path(scratch).glob("corral/build.log")]
                    raise AssertionError("\n".join([str(error), *logs])) from None

    return _built("pure-tree" if pure else "tree", _files(*TREE_SOURCES), build, ".tar.gz")


def _is_shallow() -> bool:
    return subprocess.check_output(["git", "-C", ROOT, "rev-parse", "--is-shallow-repository"]) == b"true\n"


def supply_system_calls(directory: Path) -> None:
    """Lets the release in a directory of `sys.path` run on a Python of conda or uv, which lacks four system calls."""
    (directory / "sitecustomize.py").write_text((ROOT / SYSTEM_CALLS).read_text() + SUPPLY)


def release(commit: str) -> Path:
    """Returns the directory `src` of a released commit, with its bytecode."""

    def unpack(directory: str) -> None:
        packed = subprocess.run(["git", "-C", ROOT, "archive", commit, "src"], capture_output=True, check=False)
        if packed.returncode and _is_shallow():
            raise SkipTest(f"commit {commit} is not in this clone, which is shallow; run: git fetch --unshallow")
        assert packed.returncode == 0, packed.stderr.decode()
        with tarfile.open(fileobj=io.BytesIO(packed.stdout)) as archive:
            archive.extractall(Path(directory), filter="fully_trusted")
        supply_system_calls(Path(directory, "src"))
        compileall.compile_dir(directory, quiet=1)

    return _built(f"release-{commit}", [SYSTEM_CALLS], unpack, "src")


def released_wheel(commit: str) -> Path:
    """Returns a wheel in pure Python of a released commit."""
    return _built(f"wheel-{commit}", [], partial(_build_wheel, f"git+{ROOT.as_uri()}@{commit}", pure=True), ".whl")


def library(source: str) -> Path:
    """Returns the shared library that is compiled from a file of C in the working tree."""

    def build(directory: str) -> None:
        os.makedirs(directory)
        subprocess.run(["gcc", "-O2", "-shared", "-fPIC", "-o", f"{directory}/library.so", ROOT / source], check=True)

    return _built(Path(source).stem, [source], build, ".so")


def debian_root(kind: str, *arguments: str) -> Path:
    """Returns an archive of the Debian that mmdebstrap makes of these arguments. It is built again in each week."""

    def build(directory: str) -> None:
        os.makedirs(directory)
        command = "unshare", "--mount", "mmdebstrap", "--quiet", *arguments, f"{directory}/root.tar"
        subprocess.run(command, check=True)

    return _built(kind, [], build, ".tar", " ".join([*arguments, time.strftime("%G %V")]), CACHE)


def made_by(module: str, kind: str, build: Callable[[str], object], suffix: str) -> Path:
    """Returns the file that `build` writes into a directory, and builds it again if the file `module` changes."""
    return _built(kind, [str(Path(module).relative_to(ROOT))], build, suffix)


def released_environment(commit: str) -> Path:
    """Returns an archive of /opt/corral as a release has installed it: a virtual environment of the system's Python."""

    def build(directory: str) -> None:
        python = (prefix := Path(directory, "corral")) / "bin/python3"
        subprocess.run(["/usr/bin/python3", "-m", "venv", "--without-pip", prefix], check=True)
        pip = sys.executable, "-m", "pip", "--python", python, "--quiet", "--disable-pip-version-check"
        subprocess.run([*pip, "install", released_wheel(commit)], check=True)
        (prefix / "pure-python").touch()
        script = 'sed -i "s,$PWD,/opt/corral," bin/corral*; tar -cf ../environment.tar .; rm -r "$PWD"'
        subprocess.run(["sh", "-ec", script], cwd=prefix, check=True)

    return _built(f"environment-{commit}", [], build, ".tar")


def released_debian(commit: str) -> Path:
    """Returns the Debian package of a released commit, in pure Python. Its build needs python3-dev."""

    def build(directory: str) -> None:
        with tempfile.TemporaryDirectory(prefix="corral-deb-") as clone:
            subprocess.run(["git", "clone", "--quiet", "--shared", "--no-checkout", ROOT, clone], check=True)
            subprocess.run(["git", "-C", clone, "checkout", "--quiet", commit], check=True)
            os.makedirs(directory)
            command = "/usr/bin/python3", f"{clone}/debian/build.py", directory
            subprocess.run(command, env=_environment() | {"CORRAL_PURE": "1"}, check=True)

    return _built(f"debian-{commit}", [], build, ".deb")


def for_operator(directory: Path) -> list[str]:
    """Returns the variables with which a command of an operator finds `tree` in its cache, which is made in that
    directory. The network of an operator does not reach the package index, which a build needs. The command runs from
    the sources, because the tree is named by their digest."""
    file = tree()
    with tarfile.open(file) as archive:  # `manifest_of` would read the whole file.
        manifest = next(archive.extractfile(each) for each in archive if each.name.endswith("tree.json"))
        place = directory / "cache/corral/trees" / json.load(manifest)["digest"]
    if not place.exists():
        place.mkdir(parents=True)
        (place / file.name).symlink_to(file)
    return [f"XDG_CACHE_HOME={directory}/cache", f"CORRAL_PURE={int(wants_pure())}", "PYTHONPATH="]


def debian_files(*packages: str) -> Path:
    """Returns one archive with the files of these Debian packages, which are downloaded but not installed."""

    def build(directory: str) -> None:
        os.makedirs(directory)
        unpack = "for each in *.deb; do dpkg-deb --extract $each root; done; tar -C root -cf files.tar .; rm -r root"
        subprocess.run(["sh", "-ec", f"apt-get -qq download {' '.join(packages)}; {unpack}"], cwd=directory, check=True)

    return _built("+".join(packages), [], build, ".tar")


def oldest_python() -> str:
    """Returns a Python 3.9, on which the files must run that a command sends to a host."""
    if not shutil.which("micromamba"):
        raise SkipTest("needs micromamba, which installs Python 3.9")
    place = CACHE / "python3.9"
    place.parent.mkdir(parents=True, exist_ok=True)
    with place.with_name("lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not (place / "complete").exists():
            shutil.rmtree(place, ignore_errors=True)
            subprocess.run(["micromamba", "create", "-qyp", place, "-c", "conda-forge", "python=3.9"], check=True)
            (place / "complete").touch()
    return str(place / "bin/python3.9")


def can_build_debian() -> bool:
    return all(map(shutil.which, DEBIAN_TOOLS))


def debian() -> Path:
    """Returns the Debian package, which wraps `tree`."""

    def build(directory: str) -> None:
        Path(directory).parent.mkdir(exist_ok=True)
        subprocess.run([sys.executable, ROOT / "debian/build.py", directory, tree()], env=_environment(), check=True)

    return _built("debian", _files(*DEBIAN_SOURCES), build, ".deb", PACKER)


if __name__ == "__main__":
    print(installed_wheel(), tree(), *([debian()] if can_build_debian() else []), sep="\n")
