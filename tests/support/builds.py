"""The packages of the working tree. Each is built once for its sources, and all tests that need it share it.

    python -m tests.support.builds      builds those that take minutes

A build writes into its tree, so it gets a copy. The results are kept in `dist/tested`.
"""

import fcntl
import hashlib
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path

ROOT = Path(__file__).parents[2]
KEPT = ROOT / "dist/tested"
WHEEL_SOURCES = ("src", "pyproject.toml", "setup.py", "corral_build.py", "MANIFEST.in", "README.md", "LICENSE")
DEBIAN_TOOLS = ("dpkg-buildpackage", "dh", "lintian", "mmdebstrap")


def _files(*places: str) -> list[str]:
    command = ["git", "-C", ROOT, "ls-files", "--cached", "--others", "--exclude-standard", "--", *places]
    return [name for name in subprocess.check_output(command, text=True).splitlines() if (ROOT / name).exists()]


def _built(kind: str, sources: list[str], build: Callable[[str], object]) -> Path:
    """Returns the one file that `build` writes into a directory. A second caller waits for the first."""
    digest = hashlib.sha256(sys.version.encode())
    for name in sources:
        digest.update(name.encode() + hashlib.sha256((ROOT / name).read_bytes()).digest())
    kept = KEPT / kind / digest.hexdigest()[:16]
    KEPT.mkdir(parents=True, exist_ok=True)
    with (KEPT / f"{kind}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not kept.exists():
            shutil.rmtree(kept.parent, ignore_errors=True)
            build(str(new := kept.with_name("new")))
            new.rename(kept)
    (package,) = kept.iterdir()
    return package


def wheel(*, pure: bool = False) -> Path:
    """Returns a wheel whose engines are compiled, unless `pure` is set or this machine has no C compiler."""
    sources = _files(*WHEEL_SOURCES)
    pure = pure or os.environ.get("CORRAL_PURE", "0") not in ("", "0")

    def build(directory: str) -> None:
        with tempfile.TemporaryDirectory(prefix="corral-wheel-") as tree:
            for name in sources:
                Path(tree, name).parent.mkdir(parents=True, exist_ok=True)
                shutil.copy2(ROOT / name, Path(tree, name))
            pip = [sys.executable, "-m", "pip", "--quiet", "--disable-pip-version-check"]
            environment = os.environ | {"CORRAL_PURE": str(int(pure))}
            subprocess.run([*pip, "wheel", "--no-deps", "--wheel-dir", directory, tree], env=environment, check=True)

    return _built("pure" if pure else "compiled", sources, build)


def can_build_debian() -> bool:
    return all(map(shutil.which, DEBIAN_TOOLS))


def debian() -> Path:
    """Returns the Debian package. It cannot use the wheel, because it is compiled for Debian's Python, with Debian's
    flags."""

    def build(directory: str) -> None:
        Path(directory).parent.mkdir(exist_ok=True)
        subprocess.run([sys.executable, ROOT / "debian/build.py", directory], check=True)

    return _built("debian", _files(*WHEEL_SOURCES, "debian", "docs", "CHANGELOG.md"), build)


if __name__ == "__main__":
    print(wheel(pure=True), wheel(), *([debian()] if can_build_debian() else []), sep="\n")
