"""The Debian package, built and installed in an empty Debian of the release of this machine. The machine does not
change: the other Debian is a directory, and its commands run in namespaces of their own."""

import platform
import re
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support import builds

SECONDS = 1800  # a busy machine compiles the engines for minutes
# What users have on a machine, so that removing corral can be compared with the state before it came.
PACKAGES = "bash-completion,fuse3,man-db,python3,systemd"
ENTER = 'mount --rbind /dev "$0/dev" && mount -t proc proc "$0/proc" && exec chroot "$0" "$@"'
# Directories in which programs of Debian write while packages come and go.
NOTED = ("/root/", "/run/systemd", "/tmp/", "/var/cache/", "/var/log/")

pytestmark = [
    pytest.mark.slow,
    pytest.mark.root,
    pytest.mark.xdist_group("debian"),
    pytest.mark.timeout(SECONDS),
    pytest.mark.skipif(not builds.can_build_debian(), reason=f"needs {', '.join(builds.DEBIAN_TOOLS)}"),
]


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
def package() -> Path:
    return builds.debian()


@pytest.fixture(scope="module")
def empty() -> Iterator[Machine]:
    release = platform.freedesktop_os_release()["VERSION_CODENAME"]
    with tempfile.TemporaryDirectory(prefix="corral-debian-") as directory:
        run("mmdebstrap", "--variant=apt", "--skip=cleanup/apt", f"--include={PACKAGES}", release, directory)
        yield Machine(Path(directory))


@pytest.fixture(scope="module")
def before(empty: Machine) -> set[str]:
    """The files of the machine before corral was installed."""
    return empty.files()


@pytest.fixture(scope="module")
def machine(empty: Machine, before: set[str], package: Path) -> Machine:
    shutil.copy(package, empty.root / "root")
    empty.run("apt-get install -y ./corral_*.deb")
    return empty


def test_lintian_finds_no_error(package: Path) -> None:
    assert "E: " not in run("lintian", "--allow-root", "--fail-on=none", package)


def test_the_demo_runs(machine: Machine) -> None:
    assert "every check passed" in machine.run("corral demo --quick --no-fuse")


def test_the_daemon_waits_for_a_configuration(machine: Machine) -> None:
    conditions = "systemd-analyze condition --unit=corrald.service 2>&1 || true"
    assert machine.run("systemctl is-enabled corrald || true") == "disabled\n"
    assert "Conditions failed" in machine.run(conditions)
    machine.run("corral init home --node alpha=192.0.2.1; tar -C / -xzkf home/alpha.tar.gz")
    assert "Conditions succeeded" in machine.run(conditions)
    assert "NODE=1" in machine.run("systemd-analyze cat-config systemd/system/corrald.service")
    assert machine.run("systemd-analyze verify corrald.service 2>&1") == ""
    assert machine.run("getent group corral").startswith("corral:")


def test_metrics_and_page_wait_until_they_are_enabled(machine: Machine) -> None:
    for name in ("corral-metrics", "corral-web"):
        assert machine.run(f"systemctl is-enabled {name} || true") == "disabled\n"
        assert machine.run(f"systemd-analyze verify {name}.service 2>&1") == ""
        assert "corral" in machine.run(f"id -Gn {name}").split()
    machine.run("corral metrics --textfile corral.prom")
    assert "corral_up 0.0" in machine.run("cat corral.prom; rm corral.prom")


def test_the_timer_of_the_scrub_is_enabled(machine: Machine) -> None:
    assert machine.run("systemctl is-enabled corral-scrub.timer") == "enabled\n"
    assert machine.run("systemd-analyze verify corral-scrub.timer corral-scrub.service 2>&1") == ""


def test_bash_completes_a_command(machine: Machine) -> None:
    typed = "source /usr/share/bash-completion/bash_completion\ncorral gfs mk\t--help\nexit\n"
    shown = machine.run("script --quiet --return --command 'bash --norc -i' /dev/null", given=typed)
    assert "Usage: corral gfs mkfs" in shown


def test_every_command_has_a_man_page(machine: Machine) -> None:
    assert "corral gfs mount [OPTIONS] DEVICE MOUNTPOINT" in machine.run("man mount.corral")
    pages = machine.run("dpkg -L corral | grep /man/man./").split()
    assert len(pages) > 40
    for page in pages:
        assert "unknown subject" not in machine.run(f"lexgrog {page}")
        assert machine.run(f"man --warnings --local-file {page} 2>&1 > /dev/null") == ""


def test_an_upgrade_leaves_the_daemon_running(machine: Machine) -> None:
    asked = machine.asked("install --reinstall ./corral_*.deb")
    assert "is-active corrald" in asked
    assert not re.search("(start|stop|restart|kill).* corrald", asked)


def test_a_purge_leaves_only_what_the_operator_made(machine: Machine, before: set[str]) -> None:
    """The last test, because corral is removed."""
    state = {"/etc/corral/cluster.toml", "/etc/corral/pki/ca.crt", "/var/lib/corral/cman.store"}
    machine.run("tar -C / -xzkf home/alpha.tar.gz || true; touch /var/lib/corral/disk.img")
    machine.run("mkdir /var/lib/corral-web; touch /var/lib/corral-web/token /var/lib/corral/mount-srv.log.1")
    machine.run("touch /var/lib/corral/notes.json")
    assert re.search("stop.* corrald", machine.asked("remove corral"))
    assert state <= machine.files()
    assert not (machine.root / "usr/lib/corral").exists()
    machine.run("apt-get purge -y corral")
    left = {name for name in machine.files() - before if not name.startswith(NOTED)}
    assert left == {"/var/lib/corral", "/var/lib/corral/disk.img"}
