"""An empty Debian of the release of this machine, in which tests install packages. This machine does not change: the
other Debian is a directory, and its commands run in namespaces of their own."""

import platform
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from corral.deploy.trees.manifest import HOOK, LIBRARY
from tests.support import builds

SECONDS = 1800  # a busy machine compiles the engines for minutes
PACKAGES = "bash-completion,fuse3,man-db,systemd"
FORMER = "python3.11/site-packages"
ENTER = 'mount --rbind /dev "$0/dev" && mount -t proc proc "$0/proc" && exec chroot "$0" "$@"'


def run(*command: object, given: str | None = None, check: bool = True) -> str:
    done = subprocess.run([*map(str, command)], input=given, capture_output=True, text=True, timeout=SECONDS)
    assert done.returncode == 0 or not check, f"{command}:\n{done.stdout[-3000:]}\n{done.stderr[-3000:]}"
    return done.stdout


class Machine:
    """A directory with a Debian. Its processes end with the command that started them."""

    def __init__(self, root: Path) -> None:
        self.root = root

    def run(self, script: str, *, given: str | None = None) -> str:
        variables = ("HOME=/root", "LANG=C.UTF-8", "PATH=/usr/sbin:/usr/bin", "DEBIAN_FRONTEND=noninteractive")
        return run(
            *("env", "-i", *variables),
            *("unshare", "--mount", "--pid", "--fork", "--kill-child", "sh", "-c", ENTER, self.root),
            *("bash", "-ec", f"cd /root; {script}"),
            given=given,
        )

    def asked(self, arguments: str) -> str:
        """Runs apt-get, and returns what the packages ask systemd to do. A program takes its place, because systemd
        runs only as the first process of a machine."""
        self.run(
            "mkdir -p /tmp/bin /run/systemd/system; rm -f /tmp/asked;"
            "printf '#!/bin/sh\necho \"$@\" >> /tmp/asked\n' > /tmp/bin/systemctl; chmod +x /tmp/bin/systemctl;"
            f"apt-get -y -o DPkg::Path=/tmp/bin:/usr/sbin:/usr/bin:/sbin:/bin {arguments}"
        )
        return (self.root / "tmp/asked").read_text()

    def files(self) -> set[str]:
        return set(self.run("find / -xdev -path /proc -prune -o -path /dev -prune -o -print").splitlines())


@pytest.fixture(scope="module")
def empty() -> Iterator[Machine]:
    release = platform.freedesktop_os_release()["VERSION_CODENAME"]
    archive = builds.debian_root("empty", "--variant=apt", "--skip=cleanup/apt", f"--include={PACKAGES}", release)
    with tempfile.TemporaryDirectory(prefix="corral-debian-") as directory:
        run("tar", "--numeric-owner", "-C", directory, "-xf", archive)
        yield Machine(Path(directory))


def virtual_environment(root: Path) -> None:
    """Writes the layout of a package of 0.5.0 below a directory."""
    home = root / "usr/lib/corral"
    for name in ("pyvenv.cfg", f"lib/{FORMER}/library.py", f"lib/{FORMER}/corral/guests/hook.py"):
        (home / name).parent.mkdir(parents=True, exist_ok=True)
        (home / name).write_text("former")
    (home / "lib64").symlink_to("lib")
    (home / "bin").mkdir()
    (home / "bin/python3").symlink_to("/usr/bin/python3")


def kept_files(machine: Machine, lib: str = "lib") -> list[str]:
    """Returns what the processes of that package find under their paths."""
    home = machine.root / "usr/lib/corral"
    packages = home / lib / FORMER
    is_new = (packages / "corral/guests/hook.py").samefile(home / LIBRARY / HOOK)
    return ["former library"] * (packages / "library.py").exists() + ["new hook"] * is_new
