"""`corral upgrade` with its real scripts and its worker on a temporary tree. It is interrupted at each step."""

import itertools
import marshal
import os
import re
import shlex
import subprocess
import sys
import zipfile
from contextlib import closing, suppress
from importlib.util import MAGIC_NUMBER
from pathlib import Path
from types import SimpleNamespace

import pytest

from corral.base.errors import ClusterError
from corral.config.datastores import DatastoreConfig
from corral.corrald import fstab
from corral.deploy.adapters import packages, switch, wheels
from corral.deploy.adapters.shell import Failed
from corral.deploy.commands import upgrade
from tests.unit.deploy.imitation import Host

ROOT = Path(__file__).parents[3]
OLD, NEW = "0.3.0", "0.4.0"
VMS = DatastoreConfig("vms", "/dev/sdb", "/srv/vms")
NEW_FSTAB = fstab.with_datastores("/dev/sda / ext4 defaults 0 1\n", [VMS], [fstab.BEFORE_GUESTS])
OLD_FSTAB = NEW_FSTAB.replace(f",{fstab.REVISION}", "").replace(
    fstab.BEFORE_GUESTS, ",".join(sorted(fstab.FORMER_ORDER))
)

PROGRAMS = {
    "systemctl": 'echo "$*" >> $TREE/calls; case "$*" in *ExecStart*) echo "{ path=$TREE/corral/bin/corrald ; }"; esac',
    # It lists the files whose content outlasts a power loss.
    "sync": 'if [ "$1" = --file-system ]; then set -- $TREE; else set -- "$@" -maxdepth 0; fi\n'
    "find \"$@\" -type f -exec stat -c '%i %.9Y' {} + >> $TREE/durable",
}
# The worker kills itself before a step: a change of its phase or of the libraries, a script, a sync, or its end.
# It counts from the phase that the file `fuse` names.
FUSE = """
def strike(event, arguments, tree=Path(os.environ["TREE"]), steps=[]):
    wanted = {"os.rename": ("phase.", "/lib", "/new"), "os.remove": ("phase.", "busy"), "subprocess.Popen": ("",)}
    if event in wanted and (fuse := read(tree / "fuse").decode().split()):
        name = str(arguments[0]).removeprefix(str(tree))
        is_step = any(word in name for word in wanted[event]) and "lib64" not in name
        if is_step and (event != "subprocess.Popen" or name in ("sh", "sync")):
            if steps or any(tree.glob(f"corral.upgrade/{fuse[1]}")):
                steps.append(name)
            if len(steps) > int(fuse[0]):
                os.replace(tree / "fuse", tree / "struck")
                os.kill(os.getpid(), signal.SIGKILL)
LOOK_SECONDS, has_systemd = 0.02, lambda: False
if sys.argv[1] == "work":
    sys.addaudithook(strike)
elif sys.argv[1] == "follow" and "EACH_NOTE" not in os.environ:  # One answer for all events saves processes.
    records = lambda path, real=records: [] if path.with_name("busy").exists() else real(path)
"""
SOURCE = Path(switch.__file__).read_text().replace("\nif __name__", f"{FUSE}\nif __name__")
WORKER = MAGIC_NUMBER + bytes(12) + marshal.dumps(compile(SOURCE, "switch.py", "exec"))  # It starts faster so.


class Killed(BaseException):
    """The command has ended at once."""


class Tree(Host):
    """Implements `LoggedIn` for a host whose /etc and /run are in the directory."""

    name, python, login = "alpha", os.path.realpath(sys.executable), SimpleNamespace(user=0)

    def __init__(self, directory, patch, version=OLD):
        for name in ("programs", "etc/systemd/system/multi-user.target.wants", "run/systemd/system"):
            (directory / name).mkdir(parents=True)
        for name, text in PROGRAMS.items():
            (directory / "programs" / name).write_text(f"#!/bin/sh\n{text}\n")
            (directory / "programs" / name).chmod(0o755)
        self.fstab, self.scripts_left = directory / "etc/fstab", -1
        self.fstab.write_text(OLD_FSTAB if version == OLD else NEW_FSTAB)
        (directory / "fstab.new").write_text(NEW_FSTAB)
        (directory / "switch.py").write_bytes(WORKER)
        patch.setenv("TREE", str(directory))
        patch.setenv("PATH", f"{directory}/programs:/usr/bin:/bin")
        patch.setattr(switch, "LOOK_SECONDS", 0.01)
        super().__init__(directory, version)
        self.run("sync --file-system")
        patch.setattr(switch, "__file__", str(directory / "switch.py"))
        patch.setattr(switch.Order, "_asdict", lambda it: {key: self.moved(getattr(it, key)) for key in it._fields})
        patch.setattr(packages, "script", lambda *_: self.installing(self.wanted))
        patch.setattr(upgrade, "DEFAULT_SOCKET", self.socket)
        patch.setattr(upgrade, "_snapshot", Tree.snapshot)
        patch.setattr(upgrade, "verdict_of", lambda _: SimpleNamespace(checks=[]))
        patch.setattr(upgrade.Upgrade, "_back", lambda *_: [])

    def moved(self, text):
        return re.sub(r"/(etc/|run/systemd|\$drop_in)", rf"{self.directory}/\1", text) if type(text) is str else text

    def snapshot(self):
        here = SimpleNamespace(version=self.running, restarts=True)
        return SimpleNamespace(asked=1, nodes=[1], here=here, membership=SimpleNamespace(cluster="home", active=True))

    def run(self, script, *, given=None, seconds=60):
        struck, command = self.directory / "struck", ["sh", "-c", self.moved(script)]
        with (
            open(given or os.devnull) as file,
            subprocess.Popen(command, stdin=file, stdout=subprocess.PIPE, text=True, process_group=0) as process,
        ):
            assert switch.wait_until(lambda: process.poll() is not None or struck.exists(), seconds)
            self.scripts_left -= 1
            if struck.exists() or not self.scripts_left:
                struck.unlink(missing_ok=True)
                switch.kill(-process.pid)
                raise Killed
            if process.returncode:
                raise Failed(f"exit status {process.returncode}")
            return process.stdout.read()

    def command(self, version, content=""):
        self.wanted, wheel, told = version, self.directory / "corral-1-py3-none-any.whl", []
        with zipfile.ZipFile(wheel, "w") as archive:
            archive.writestr("code", content)
        upgrade.Upgrade(wheel, told.append, prefix=str(self.prefix), unmount=False, seconds=60).run([self])
        return "\n".join(told)

    def is_interrupted(self, version):
        try:
            with suppress(*[ClusterError] * (version == "crashing")):
                self.command(version)
        except Killed:
            return True
        return False

    @property
    def enabled(self):
        return list(self.directory.glob("etc/systemd/system/*.wants/*"))

    def lose_power(self):
        """Each file that was not synced has only zeros. The host then boots."""
        self.close()
        durable = (self.directory / "durable").read_text().replace(".", "").splitlines()
        for path in [*self.directory.glob("corral*/**/*"), *self.directory.glob("etc/**/*")]:
            status = path.lstat()
            if path.is_file() and not path.is_symlink() and f"{status.st_ino} {status.st_mtime_ns}" not in durable:
                path.write_bytes(bytes(status.st_size))
        for unit in self.enabled:
            for command in re.findall("ExecStart=(.*)", unit.read_text()):
                subprocess.run(shlex.split(command), check=True)
        self.start()

    def finishes(self):
        """A repeated command ends with the new version, and does not restart a corrald that runs it."""
        before = self.answer if self.scripts_left and switch.listener(self.socket) else []
        self.command(NEW)
        assert self.versions == [NEW, NEW, OLD]
        assert NEW not in before or self.answer == before
        assert ((self.directory / "helper").read_text(), self.enabled) == (NEW, [])


@pytest.fixture
def tree(tmp_path, monkeypatch):
    with closing(Tree(tmp_path, monkeypatch)) as made:
        yield made


@pytest.mark.slow
@pytest.mark.parametrize("loses_power", [False, True], ids=["kill", "power"])
@pytest.mark.parametrize(("version", "first"), [(NEW, "busy"), ("crashing", "phase.restarting")])
def test_a_worker_is_interrupted_at_each_step(tmp_path, monkeypatch, version, first, loses_power):
    for step in itertools.count():
        with closing(Tree(tmp_path / str(step), monkeypatch)) as tree:
            (tree.directory / "fuse").write_text(f"{step} {first}")
            if not tree.is_interrupted(version):
                break
            if loses_power:
                tree.lose_power()
                assert tree.running in (OLD, NEW)
                assert tree.fstab.read_text() == OLD_FSTAB
            tree.finishes()
    assert step > 5


@pytest.mark.slow
def test_the_command_is_killed_after_each_script(tmp_path, monkeypatch):
    monkeypatch.setenv("EACH_NOTE", "1")
    for step in itertools.count(1):
        with closing(Tree(tmp_path / str(step), monkeypatch)) as tree:
            tree.scripts_left = step
            if not tree.is_interrupted(NEW):
                break
            tree.finishes()
    assert step > 4


@pytest.mark.slow
def test_the_next_worker_watches_the_restart_that_a_killed_one_has_asked_for(tree):
    (tree.directory / "kills").touch()
    assert tree.is_interrupted("crashing")
    assert upgrade.follow(tree, str(tree.prefix), print) == ("returned", "corrald has ended: planted")


@pytest.mark.slow
def test_a_host_whose_installed_version_has_not_run_outlasts_a_power_loss(tree):
    tree.run(f"{tree.installing('by-hand')}; sync --file-system")
    (tree.directory / "fuse").write_text("1 phase.installing")
    assert tree.is_interrupted(NEW)
    tree.lose_power()
    assert tree.running == "by-hand"


@pytest.mark.slow
def test_a_finished_host_is_left_alone_until_the_package_or_its_installation_changes(tree):
    tree.command(NEW)
    before = tree.answer
    (tree.directory / "calls").unlink()
    tree.command(NEW)
    assert tree.answer == before
    assert "restart" not in (tree.directory / "calls").read_text()
    assert "restart corrald" in tree.command(NEW, "other code")
    tree.run(f"sed -i '' {tree.prefix}/bin/corrald")
    assert "restart corrald" in tree.command(NEW, "other code")


def test_the_digest_of_wheels_does_not_depend_on_the_time_of_their_packing(tmp_path):
    def digest(year, content):
        with zipfile.ZipFile(tmp_path / "a.whl", "w") as archive:
            archive.writestr(zipfile.ZipInfo("code", (year, 1, 1, 0, 0, 0)), content)
        wheels.bundle({"libraries": tmp_path}, tmp_path / "all.tar")
        return packages.digest(packages.WHEEL, tmp_path / "all.tar", "")

    assert digest(2001, "a") == digest(2002, "a") != digest(2002, "b")


@pytest.mark.slow
@pytest.mark.parametrize(("first", "second"), [(OLD, "crashing"), (NEW, OLD), ("0.10.0", "crashing")])
def test_the_guests_are_ordered_in_the_way_of_the_version_that_stays(tmp_path, monkeypatch, first, second):
    with closing(Tree(tmp_path, monkeypatch, first)) as tree:
        (tmp_path / "etc/systemd/system/multi-user.target.wants/corral-datastores.service").touch()
        assert not tree.is_interrupted(second)
        is_old = OLD in (first, second)
        assert tree.fstab.read_text() == (OLD_FSTAB if is_old else NEW_FSTAB)
        assert bool(tree.enabled) == fstab.has_exactly(tree.fstab.read_text(), [VMS]) != is_old


@pytest.mark.slow
def test_an_upgrade_restarts_no_service_of_proxmox_or_of_the_guests_itself(tree):
    assert "try-restart 'corral-guests@*'" in tree.command(NEW)
    restarted = re.findall("restart (.*)", (tree.directory / "calls").read_text())
    assert restarted == ["corral-metrics", "corral-web", "corral-notify"]


@pytest.mark.parametrize(("file", "arguments"), [("debian/corral.postinst", "configure 1"), ("rpm/corral.spec", "2")])
def test_a_package_leaves_the_service_of_the_guests_running(tree, file, arguments):
    for name in ("py3compile", "dpkg", "systemd-sysusers", "systemd-tmpfiles"):
        (tree.directory / "programs" / name).symlink_to("/bin/true")
    script = (ROOT / file).read_text().rpartition("%post\n")[2].partition("%preun")[0]
    output = tree.run(f"set -- {arguments}\n{script}")
    assert not re.search("(start|stop).*corral-guests", (tree.directory / "calls").read_text())
    assert "try-restart 'corral-guests@*'" in output
