"""`corral upgrade` with its real scripts and its worker on a temporary tree. It is interrupted at each step."""

import io
import itertools
import marshal
import mmap
import os
import platform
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
from corral.deploy import trees
from corral.deploy.adapters import switch, units
from corral.deploy.adapters.shell import Failed
from corral.deploy.adapters.switch import installations, processes, system
from corral.deploy.commands.upgrade import host as asking
from corral.deploy.commands.upgrade import run as running
from corral.deploy.commands.upgrade import survey
from tests.support.forms import sized
from tests.unit.deploy.imitation import Host

ROOT = Path(__file__).parents[3]
OLD, NEW = "0.5.0", "0.6.0"
FSTAB = b"# f\xfcr G\xe4ste\n/dev/sdb /srv/vms corral _netdev,x-systemd.requires=corrald.service 0 0\n"

PROGRAMS = {
    "systemctl": 'echo "$*" >> $TREE/calls;'
    ' case "$*" in *ExecStart*) echo "{ path=$TREE/corral/bin/corrald ; }";;'
    " is-active*) test -e $TREE/serves; esac",
    # It lists the files whose content outlasts a power loss.
    "sync": 'if [ "$1" = --file-system ]; then set -- $TREE; else set -- "$@" -maxdepth 0; fi\n'
    "find \"$@\" -type f -exec stat -c '%i %.9Y' {} + >> $TREE/durable",
}
# The worker kills itself before a step: a change of its phase or of the installation, a script, a sync, or its end.
# It counts from the phase that the file `fuse` names.
FUSE = """
import signal
from corral.deploy.adapters.switch import system, worker
def strike(event, arguments, tree=Path(os.environ["TREE"]), steps=[]):
    renamed = "phase.", "/lib", "/bin", "/new"
    wanted = {"os.rename": renamed, "os.remove": ("phase.", "busy"), "subprocess.Popen": ("",)}
    if event in wanted and (fuse := system.read(tree / "fuse").decode().split()):
        name = str(arguments[0]).removeprefix(str(tree))
        is_step = any(word in name for word in wanted[event]) and "lib64" not in name
        if is_step and (event != "subprocess.Popen" or name in ("sh", "sync")):
            if steps or any(tree.glob(f"corral.upgrade/{fuse[1]}")):
                steps.append(name)
            if len(steps) > int(fuse[0]):
                os.replace(tree / "fuse", tree / "struck")
                os.kill(os.getpid(), signal.SIGKILL)
system.LOOK_SECONDS = 0.02
has_systemd = worker.has_systemd = lambda: False
if sys.argv[1] == "work":
    sys.addaudithook(strike)
elif sys.argv[1] == "follow" and "EACH_NOTE" not in os.environ:  # One answer for all events saves processes.
    records = lambda path, real=records: [] if path.with_name("busy").exists() else real(path)
"""


def fused_worker():
    """Returns the archive of the worker with FUSE. It has bytecode, because it starts faster so."""
    content = io.BytesIO()
    with zipfile.ZipFile(io.BytesIO(asking.worker_program())) as real, zipfile.ZipFile(content, "w") as archive:
        for name in real.namelist():
            code = compile(real.read(name).decode().replace("\nif __name__", f"{FUSE}\nif __name__"), name, "exec")
            archive.writestr(f"{name}c", MAGIC_NUMBER + bytes(12) + marshal.dumps(code))
    return content.getvalue()


WORKER = fused_worker()


class Killed(BaseException):
    """The command has ended at once."""


class Tree(Host):
    """Implements `LoggedIn` for a host whose /etc, /run and /usr/local are in the directory."""

    name, login = "alpha", SimpleNamespace(user=0, python="3.9")

    def __init__(self, directory, patch, version=OLD):
        for name in ("programs", "etc/systemd/system/multi-user.target.wants", "run/systemd/system"):
            (directory / name).mkdir(parents=True)
        for name, text in PROGRAMS.items():
            (directory / "programs" / name).write_text(f"#!/bin/sh\n{text}\n")
            (directory / "programs" / name).chmod(0o755)
        self.fstab, self.mounts = directory / "etc/fstab", directory / "mountinfo"
        self.scripts_left, self.seconds = -1, 60
        self.services = None, None  # The service of guests has these statuses before and after its restart.
        self.fstab.write_bytes(FSTAB)
        self.mounts.touch()
        patch.setenv("TREE", str(directory))
        patch.setenv("PATH", f"{directory}/programs:/usr/bin:/bin")
        patch.setattr(system, "LOOK_SECONDS", 0.01)
        super().__init__(directory, version)
        self.python = os.path.realpath(sys.executable)
        self.run("sync --file-system")
        patch.setattr(asking, "worker_program", lambda: WORKER)
        patch.setattr(switch.Order, "_asdict", lambda it: {key: self.moved(getattr(it, key)) for key in it._fields})
        patch.setattr(trees, "look", lambda shell: trees.Host(shell, platform.machine(), "2"))
        for module in (running, survey):
            patch.setattr(module, "guests_in", lambda snapshot: snapshot)
            patch.setattr(module, "on_each", lambda machines, work: [*map(work, machines)])
        patch.setattr(survey, "Machine", lambda *_: self)
        patch.setattr(survey, "below_floor", lambda _: [])
        patch.setattr(running, "DEFAULT_SOCKET", self.socket)
        patch.setattr(asking, "snapshot_of", Tree.snapshot)
        patch.setattr(survey, "verdict_of", lambda _: SimpleNamespace(checks=[]))
        patch.setattr(running.Upgrade, "_back", lambda *_: [])

    def moved(self, text):
        if type(text) is not str:
            return text
        text = re.sub(r"/proc/\S+/mountinfo", str(self.mounts), text)
        return re.sub(r"/(etc/|run/systemd|usr/local/)", rf"{self.directory}/\1", text)

    def snapshot(self):
        here = SimpleNamespace(version=self.running)
        status = self.services["try-restart corral-guests" in (self.directory / "calls").read_text()]
        membership, hosts = SimpleNamespace(cluster="home", active=True), {1: status} if status else {}
        return SimpleNamespace(asked=1, nodes={1: here}, here=here, membership=membership, hosts=hosts)

    def run(self, script, *, given=None, seconds=60):
        struck, command = self.directory / "struck", ["sh", "-c", self.moved(script)]
        with (
            open(given or os.devnull) as file,
            subprocess.Popen(command, stdin=file, stdout=subprocess.PIPE, text=True, process_group=0) as process,
        ):
            assert system.wait_until(lambda: process.poll() is not None or struck.exists(), seconds)
            self.scripts_left -= 1
            if struck.exists() or not self.scripts_left:
                struck.unlink(missing_ok=True)
                processes.kill(-process.pid)
                raise Killed
            if process.returncode:
                raise Failed(f"exit status {process.returncode}")
            return process.stdout.read()

    def identify(self):
        return SimpleNamespace(nodes=[1], running=bool(processes.listener(self.socket)))

    def configuration(self):
        return SimpleNamespace(node_ids=[1], recover_ns=10**10, cman=SimpleNamespace(provider="native"))

    def command(self, version, content="", *, stopped=False):
        """Without a version, the host returns to the kept one."""
        wishes, told = trees.Wishes(file=self.tree(version, content) if version else None), []
        options = {"prefix": str(self.prefix), "seconds": self.seconds, "back": not version, "stopped": stopped}
        running.Upgrade(wishes, told.append, **options).run([self])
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
        before = self.answer if self.scripts_left and processes.listener(self.socket) else []
        self.command(NEW)
        assert self.versions == [NEW, NEW, OLD]
        assert NEW not in before or self.answer == before
        assert ((self.directory / "helper").read_text(), self.enabled) == (NEW, [])
        assert self.fstab.read_bytes() == FSTAB


@pytest.fixture
def tree(tmp_path, monkeypatch):
    with closing(Tree(tmp_path, monkeypatch)) as made:
        yield made


@pytest.mark.slow
@pytest.mark.parametrize("loses_power", [False, True], ids=["kill", "power"])
@pytest.mark.parametrize(("version", "first"), [(NEW, "busy"), ("crashing", "phase.restarting")])
def test_a_worker_is_interrupted_at_each_step(tmp_path, monkeypatch, version, first, loses_power):
    """In the short form, the power fails at the even steps, and only the worker is killed at the odd ones."""
    for step in sized(itertools.count(int(not loses_power), 2), itertools.count()):
        with closing(Tree(tmp_path / str(step), monkeypatch)) as tree:
            (tree.directory / "fuse").write_text(f"{step} {first}")
            if not tree.is_interrupted(version):
                break
            if loses_power:
                tree.lose_power()
                assert tree.running in (OLD, NEW)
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
    assert asking.follow(tree, str(tree.prefix), print) == ("returned", "corrald has ended: planted")


@pytest.mark.slow
def test_a_host_whose_installed_version_has_not_run_outlasts_a_power_loss(tree):
    tree.run(f"{tree.installing('by-hand')}; sync --file-system")
    (tree.directory / "fuse").write_text("2 phase.installing")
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


@pytest.mark.slow
@pytest.mark.parametrize("loses_power", sized([True], [False, True]))
def test_an_interrupted_return_does_not_lose_the_kept_version(tmp_path, monkeypatch, loses_power):
    for step in itertools.count(0, sized(4, 1)):
        with closing(Tree(tmp_path / str(step), monkeypatch)) as tree:
            tree.command(NEW)
            (tree.directory / "fuse").write_text(f"{step} busy")
            if not tree.is_interrupted(""):
                break
            if loses_power:
                tree.lose_power()
            tree.command("")
            assert tree.versions[:2] == [OLD, OLD]
    assert step > 5


@pytest.mark.slow
def test_a_return_needs_a_kept_version_that_knows_all_mounts(tree):
    with pytest.raises(ClusterError, match="has no earlier installation"):
        tree.command("")
    assert not tree.is_interrupted("crashing")
    with pytest.raises(ClusterError, match="has no earlier installation"):
        tree.command("")
    tree.command(NEW)
    tree.mounts.write_text("90 1 7:3 / /srv/vms rw - fuseblk.corral /dev/loop3 rw\n")
    with pytest.raises(ClusterError, match=f"version {OLD} cannot take over /srv/vms"):
        tree.command("")
    tree.mounts.write_text("90 1 0:53 / /srv/vms rw - fuse.corral /dev/sdb rw\n")
    assert "restart corrald" in tree.command("")
    assert "it runs the kept version already" in tree.command("")
    assert tree.versions == [OLD, OLD, NEW]


@pytest.mark.slow
def test_a_host_below_the_floor_is_upgraded_only_while_it_is_stopped(tmp_path, monkeypatch):
    with closing(Tree(tmp_path, monkeypatch, "0.2.0")) as tree:
        (unit := tmp_path / units.UNIT).write_text("# of 0.2.0\n")
        (masked := tmp_path / units.SCRUB_TIMER).symlink_to(os.devnull)
        with pytest.raises(ClusterError, match=r"alpha: it has a version before 0\.5\.0.*--stopped"):
            tree.command(NEW)
        with pytest.raises(ClusterError, match="alpha: its corrald runs"):
            tree.command(NEW, stopped=True)
        tree.close()
        tree.mounts.write_text("90 1 0:53 / /srv/vms rw - fuse.corral /dev/sdb rw\n")
        with pytest.raises(ClusterError, match="alpha: /srv/vms is mounted"):
            tree.command(NEW, stopped=True)
        tree.mounts.write_text("")
        (tmp_path / "fuse").write_text("4 phase.installing")
        with pytest.raises(Killed):
            tree.command(NEW, stopped=True)
        assert "The former version is installed again" in tree.command(NEW, stopped=True)
        tree.start()
        assert tree.versions == [NEW, NEW, "0.2.0"]
        assert f"ExecReload={tree.prefix}/bin/corral node restart" in unit.read_text()
        assert (tmp_path / "corral.upgrade/replaced/corrald.service").read_text() == "# of 0.2.0\n"
        assert masked.is_symlink()
        assert tree.fstab.read_bytes() == FSTAB.replace(b"requires", b"after")


@pytest.mark.slow
def test_an_upgrade_restarts_the_service_of_the_guests_and_waits_for_it(tree):
    def status(pid, problem=""):
        return SimpleNamespace(pid=pid, host=SimpleNamespace(problem=problem, has_records=True))

    (tree.directory / "serves").touch()
    with pytest.raises(ClusterError, match="corral-guests does not report its version"):
        tree.command(NEW)
    tree.services = status(7), status(8)
    assert "the service corral-guests has restarted" in tree.command(NEW)
    restarted = re.findall("restart (.*)", (tree.directory / "calls").read_text())
    assert restarted == ["corral-metrics", "corral-web", "corral-notify", "corral-guests@*"]
    tree.seconds = 1
    for after, cause in ((status(7), "it does not report"), (status(8, "libvirt is silent"), "libvirt is silent")):
        (tree.directory / "calls").unlink()
        tree.services = status(7), after
        with pytest.raises(ClusterError, match=f"the service corral-guests of alpha: {cause}"):
            tree.command(NEW, cause[:2])


def configure_package(tree, file, arguments, *, follows_environment=True, is_unpacked=True):
    """Runs the scripts that follow the unpacking of a package, and returns their output."""
    for name in ("dpkg", "systemd-sysusers", "systemd-tmpfiles"):
        (program := tree.directory / "programs" / name).unlink(missing_ok=True)
        program.symlink_to("/bin/true")
    text = (ROOT / file).read_text()
    script = "".join(re.findall(r"(?ms)^%post(?:trans)?\n(.*?)(?=^%\w)", text)) or text
    if is_unpacked:  # A tree has an interpreter of its own.
        (tree.prefix / "bin/python3").unlink()
        (tree.prefix / "bin/python3").touch()
    if follows_environment:
        (tree.prefix / "kept").mkdir()
    return tree.run(f"set -- {arguments}\n" + re.sub(r"/usr/lib/corral|%\{home\}", str(tree.prefix), script))


@pytest.mark.parametrize(("file", "arguments"), [("debian/corral.postinst", "configure 1"), ("rpm/corral.spec", "2")])
def test_a_package_leaves_the_service_of_the_guests_running(tree, file, arguments):
    (tree.directory / "serves").touch()
    output = configure_package(tree, file, arguments)
    assert not re.search("(start|stop).*corral-guests", (tree.directory / "calls").read_text())
    assert "try-restart 'corral-guests@*'" in output


@pytest.mark.parametrize(("file", "arguments"), [("debian/corral.postinst", "configure 1"), ("rpm/corral.spec", "2")])
def test_a_package_starts_no_service_beside_the_file_of_a_virtual_environment(tree, file, arguments):
    """The Python of a tree would take its library from the place that this file names. After a return no package owns
    the file, and rpm removes the files of the former package only after %post."""
    (tree.directory / "programs/systemctl").write_text(f'#!/bin/sh\ncase "$*" in try-restart*) ls {tree.prefix};; esac')
    assert "pyvenv.cfg" not in configure_package(tree, file, arguments)
    assert not (tree.prefix / "pyvenv.cfg").exists()


def test_dpkg_configures_an_interrupted_upgrade_without_harm_to_the_restored_version(tree):
    configure_package(tree, "debian/corral.postinst", "configure 1", is_unpacked=False)
    assert (tree.prefix / "pyvenv.cfg").exists()


def test_an_environment_keeps_its_library_beside_that_of_a_tree_at_a_second_return(tmp_path):
    """The Debian package of 0.5.0 has a relative link to its interpreter."""
    for name in ("tree/lib/python3.15", "copy/lib/python3.15", "copy/lib/python3.11"):
        (package := tmp_path / name / "site-packages/corral").mkdir(parents=True)
        (package / "__init__.py").touch()
    (tmp_path / "copy/bin").mkdir()
    (tmp_path / "copy/bin/python3").symlink_to("../../../bin/python3")
    (tmp_path / "copy/pyvenv.cfg").write_text("home = /usr/bin\nversion = 3.11.2\n")
    installations.keep_paths(tmp_path / "tree", tmp_path / "copy")
    assert (package / "__init__.py").exists()


@pytest.mark.parametrize(("file", "arguments"), [("debian/corral.postinst", "configure 1"), ("rpm/corral.spec", "2")])
def test_a_second_installation_keeps_the_libraries_of_a_release_that_still_runs(tree, file, arguments):
    (library := tree.prefix / "lib/python3.11/library.so").parent.mkdir(parents=True, exist_ok=True)
    library.write_text("code")
    with library.open("r+b") as opened, mmap.mmap(opened.fileno(), 0):
        configure_package(tree, file, arguments, follows_environment=False)
    assert library.exists()
    configure_package(tree, file, arguments, follows_environment=False)
    assert not library.exists()
