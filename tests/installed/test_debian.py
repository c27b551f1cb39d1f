"""The Debian package, built and installed in an empty Debian."""

import re
import shutil
import subprocess
from importlib.util import cache_from_source
from pathlib import Path

import pytest

from corral.deploy.trees.manifest import LIBRARY
from tests.support import builds
from tests.support.emptydebian import SECONDS, Machine, empty, kept_files, run, virtual_environment
from tests.support.forms import LONG, sized

__all__ = ["empty"]  # a fixture

# Directories in which programs of Debian write while packages come and go.
NOTED = ("/root/", "/run/systemd", "/tmp/", "/var/cache/", "/var/log/")

pytestmark = [
    pytest.mark.slow,
    pytest.mark.root,
    pytest.mark.xdist_group("debian"),
    pytest.mark.timeout(SECONDS),
    pytest.mark.skipif(not builds.can_build_debian(), reason=f"needs {', '.join(builds.DEBIAN_TOOLS)}"),
]


@pytest.fixture(scope="module")
def package() -> Path:
    return builds.debian()


@pytest.fixture(scope="module")
def before(empty: Machine) -> set[str]:
    """The files of the machine before corral was installed."""
    return empty.files()


@pytest.fixture(scope="module")
def machine(empty: Machine, before: set[str], package: Path) -> Machine:
    """The package replaces one with the layout of 0.5.0."""
    former = empty.root / "root/former"
    virtual_environment(former)
    (former / "DEBIAN").mkdir()
    (former / "DEBIAN/control").write_text("Package: corral\nVersion: 0.5.0\nArchitecture: all\n")
    empty.run("dpkg-deb --build former; dpkg --install former.deb")
    shutil.copy(package, empty.root / "root")
    empty.run("apt-get install -y --no-install-recommends ./corral_*.deb; test ! -e /usr/bin/python3")
    return empty


def with_few_modules(package: Path, directory: Path) -> Path:
    """Returns a copy of the package without most modules of Python and their bytecode. It keeps those that are scripts,
    and those directly in the package of corral. Of the stubs that load the compiled engines, it keeps these too."""
    run("dpkg-deb", "--raw-extract", package, root := directory / "root")
    library = root / "usr/lib/corral" / LIBRARY
    for source in list(library.rglob("*.py")):
        if source.parent != library / "site-packages/corral" and not source.read_bytes().startswith(b"#!"):
            stubs = source.parent.glob(f"{source.stem}.*.so") if "site-packages/corral/" in str(source) else ()
            for path in (source, Path(cache_from_source(source)), *stubs):
                path.unlink()
    lines = (sums := root / "DEBIAN/md5sums").read_text().splitlines(keepends=True)
    sums.write_text("".join(line for line in lines if (root / line.split(maxsplit=1)[1].strip()).exists()))
    run("find", library, "-type", "d", "-empty", "-delete")
    run("dpkg-deb", "-Zgzip", "-z1", "--build", root, directory / package.name)
    return directory / package.name


@pytest.mark.rare
def test_lintian_finds_no_error(package: Path, tmp_path: Path) -> None:
    """Half of its checks cannot report an error, so they need not run. The others take their time for each file."""
    package = package if LONG else with_few_modules(package, tmp_path)
    tags = [path.read_text() for path in Path("/usr/share/lintian/tags").rglob("*.tag")]
    checks = {name for tag in tags if "Severity: error" in tag for name in re.findall(r"(?m)^Check: (\S+)", tag)}
    assert "documentation/manual" in checks
    found = run("lintian", "--allow-root", "--fail-on=none", f"--check-part={','.join(sorted(checks))}", package)
    assert "E: " not in found
    assert "groff-message" not in found  # lintian formats each man page.


def test_a_running_release_keeps_its_files(machine: Machine) -> None:
    assert kept_files(machine) == ["former library", "new hook"]


def test_a_node_runs_on_the_unchanged_tree(machine: Machine) -> None:
    compare = "tar", "-C", machine.root / "usr/lib/corral", "--compare", "-zf", builds.tree()
    done = subprocess.run([*compare, "--exclude=python3.1[1-4]"], capture_output=True, text=True)
    # dpkg gives no file a later time than that of its package. Only the bytecode of a source depends on its time.
    differences = [line for line in done.stdout.splitlines() if ".py:" in line or "Mod time differs" not in line]
    assert (differences[:10], done.stderr) == ([], "")
    if LONG:
        assert "every check passed" in machine.run("corral demo --quick --no-fuse")
    machine.run("corral up --nodes 1 --dir cluster; corral down --dir cluster")
    machine.run("test -f /usr/share/doc/corral/docs/README.md")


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
    assert machine.run("systemd-analyze verify corral-guests@data.service 2>&1") == ""
    assert machine.run("systemd-analyze verify corral-datastores.service corral-datastores.target 2>&1") == ""


def test_proxmox_would_find_the_plugin(machine: Machine) -> None:
    assert "sub api" in machine.run("cat /usr/share/perl5/PVE/Storage/Custom/CorralPlugin.pm")


def test_bash_completes_a_command(machine: Machine) -> None:
    typed = "source /usr/share/bash-completion/bash_completion\ncorral gfs mk\t--help\nexit\n"
    shown = machine.run("script --quiet --return --command 'bash --norc -i' /dev/null", given=typed)
    assert "Usage: corral gfs mkfs" in shown


def test_every_command_has_a_man_page(machine: Machine) -> None:
    assert "corral gfs mount [OPTIONS] DEVICE MOUNTPOINT" in machine.run("man mount.corral")
    pages = machine.run("dpkg -L corral | grep /man/man./").split()
    assert len(pages) > 40
    assert "unknown subject" not in machine.run(f"lexgrog {' '.join(pages)}")
    for page in sized(pages[::20], pages):
        assert machine.run(f"man --warnings --local-file {page} 2>&1 > /dev/null") == ""


def test_an_upgrade_leaves_the_daemon_running(machine: Machine) -> None:
    asked = machine.asked("install --reinstall ./corral_*.deb")
    assert "is-active corrald" in asked
    assert not re.search("(start|stop|restart|kill).* corrald", asked)
    assert kept_files(machine) == ["new hook"]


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
