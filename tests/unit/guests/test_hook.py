"""The hook of libvirt as a real script, also with a broken program or Python, and the service's watch over it."""

import asyncio
import errno
import os
import socket
import subprocess
import sys
import threading
import time
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

from corral import ClusterError
from corral.guests import RECORD_SUMMARY, hook
from corral.guests.adapters import hookfile, hypervisor, settings
from corral.guests.adapters.hypervisor import Hypervisor
from corral.guests.adapters.ledger import Ledger
from corral.snapshots import qemuconf
from tests.support.guests import faults
from tests.support.guests.libvirt import xml_of
from tests.unit.guests.domains import UUID, xml_with

OTHER = UUID.replace("1", "2")
SOURCE = Path(hook.__file__).read_text()
RELEASED = """#!/bin/sh
case "$2" in
prepare | migrate) [ ! -e "{program}" ] || exec "{python}" -I -S "{program}" "{socket}" "$2" ;;
esac
exit 0
"""


class Host:
    """Has a copy of the program, a link to Python, and one datastore whose path needs escapes in the mount table."""

    def __init__(self, top, patch):
        self.state, self.mount, self.program = top / "state", top / "my 1\\0%s", top / "the hook.py"
        self.python, self.shell = top / "python's", "/bin/sh"
        for directory in (self.state, self.mount / hook.DIRECTORY, top / "last xml"):
            directory.mkdir(parents=True)
        escaped = str(self.mount).replace("\\", "\\134").replace(" ", "\\040")
        (table := top / "mountinfo").write_text(
            f"1 0 8:1 / / rw - ext4 /dev/sda rw\n2 1 0:50 / {escaped} rw shared:1 - fuseblk.corral /dev/sdb rw\n"
        )
        text = SOURCE.replace(f'"{hook.STATE}"', repr(str(self.state)))
        self.program.write_text(text.replace(f'"{hook.MOUNT_TABLE}"', repr(str(table))))
        self.python.symlink_to(sys.executable)
        for name, value in {"STATE": self.state, "MOUNT_TABLE": table, "__file__": self.program}.items():
            patch.setattr(hook, name, str(value))
        places = {"HOOK": "qemu.d/corral", "SOCKET": "socket", "LAST_XML": "last xml", "REMOVED": "state/removed"}
        for name, place in (places | {"SELINUX": "enforce", "APPARMOR": "enabled", "SCRATCH": "b t"}).items():
            patch.setattr(hookfile, name, top / place)
        patch.setattr(hypervisor, "LAST_XML", hookfile.LAST_XML)
        patch.setattr(hookfile, "_python", lambda: str(self.python))
        patch.setattr(hookfile, "_reload_libvirt", Mock())
        hookfile.install(is_needed=False)

    def list(self, *uuids):
        Ledger(self.state, self.state).set_protected(uuids)

    def change(self, old, new):
        self.program.write_text(self.program.read_text().replace(old, new))

    def record(self):
        (self.mount / hook.DIRECTORY / UUID).touch()

    def refusal(self, path="/local/web", name="web", operation="prepare", more=""):
        """Returns what libvirt would report after the status of the hook, or ""."""
        xml = xml_with(f"<disk type='file'><source file='{path}'/><target dev='vda'/></disk>{more}", name=name)
        command = [self.shell, hookfile.HOOK, name, operation, "begin", "-"]
        done = subprocess.run(command, input=xml, capture_output=True, text=True, check=False)
        assert not done.stdout, "libvirt would take that for a definition"
        assert not done.returncode or (done.returncode, done.stderr[:8]) == (1, hook.PREFIX)
        return done.stderr if done.returncode else ""

    def start_test(self):
        """Words the error as libvirt does."""
        command = f"LC_ALL=C {hookfile.HOOK} {hook.TEST_NAME} prepare begin -"
        if not os.access(hookfile.HOOK, os.X_OK):
            end = f"126: libvirt:  error : cannot execute binary {hookfile.HOOK}: Permission denied\n"
        else:
            end = f"1: {self.refusal(name=hook.TEST_NAME)}"
        return f"Hook script execution failed: internal error: Child process ({command}) unexpected exit status {end}"


@pytest.fixture
def host(tmp_path, monkeypatch):
    return Host(tmp_path, monkeypatch)


@contextmanager
def service(answer):
    """Answers the first question, and yields a list that then has it."""

    def serve():
        with listener.accept()[0] as connection, connection.makefile() as file:
            asked.append(file.read())
            if answer:
                connection.sendall(answer.encode())

    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(str(hookfile.SOCKET))
        listener.listen()
        asked = []
        threading.Thread(target=serve, daemon=True).start()
        yield asked
    hookfile.SOCKET.unlink()


@pytest.mark.parametrize("shell", ["dash", "bash", "released"])
def test_the_service_decides_about_a_listed_guest_whatever_its_paths(host, shell):
    if shell == "released":
        hookfile.HOOK.write_text(RELEASED.format(program=host.program, python=host.python, socket=hookfile.SOCKET))
    else:
        host.shell = shell
    host.list(OTHER, UUID)
    with service("it's not admitted") as asked:
        assert host.refusal(operation="migrate") == "corral: it's not admitted\n"
    assert asked[0].startswith("migrate\n<domain")
    with service(hook.ADMITTED) as asked:
        assert host.refusal(more=f"<!-- {'$(x) %s' * 40_000} -->") == ""
    assert asked[0].count("$(x) %s") == 40_000


def test_without_its_service_the_hook_refuses_a_guest_with_a_record(host):
    host.list(OTHER)
    assert host.refusal(host.mount / "web") == ""
    host.record()
    assert "does not answer" in host.refusal(host.mount / "web")
    with service(""):
        assert "does not answer" in host.refusal(host.mount / "web")


def test_without_its_service_the_hook_takes_no_error_for_a_missing_record(host):
    (host.mount / hook.DIRECTORY).rmdir()
    assert "no mounted datastore has the records" in host.refusal(host.mount / "web"), "GUEST-1"
    assert host.refusal() == ""
    (host.mount / hook.DIRECTORY).symlink_to(hook.DIRECTORY)
    assert "cannot be read" in host.refusal(host.mount / "web"), "GUEST-1"
    assert host.refusal() == ""


@pytest.mark.parametrize("has_list", [True, False])
def test_the_record_refuses_an_old_definition_with_local_disks(host, has_list):
    """The host was off during the protection, and libvirt's autostart comes before the service."""
    if has_list:
        host.list(OTHER)
    assert host.refusal() == ""
    host.record()
    assert "the guest is protected" in host.refusal(), "GUEST-1"
    with service(hook.ADMITTED):
        assert host.refusal() == ""


def test_a_datastore_that_hangs_stops_no_local_guest_and_hides_no_record(host):
    """A lookup on that mount opens a FIFO, and so lasts until the end of the test."""
    os.mkfifo(pipe := host.state / "pipe")
    hang = f"lstat = os.lstat; os.lstat = lambda it: open('{pipe}') if '/hung/.' in str(it) else lstat(it)"
    host.change("PREFIX = ", f"LOCAL_S = ANSWER_S = 0.1; {hang}; PREFIX = ")
    (table := Path(hook.MOUNT_TABLE)).write_text(f"3 1 0:51 / /hung rw - fuse.corral x rw\n{table.read_text()}")
    host.list(OTHER)
    try:
        assert host.refusal() == ""
        assert "/hung cannot be read" in host.refusal(host.mount / "web")
        host.change("= 0.1;", "= 0.5;")
        host.record()
        assert "the guest is protected" in host.refusal(), "GUEST-1"
    finally:
        os.close(os.open(pipe, os.O_RDWR))


def test_the_service_can_refuse_a_local_guest_that_an_outdated_list_lacks(host):
    host.list(OTHER)
    with service("it is protected"):
        assert "it is protected" in host.refusal(), "GUEST-1"
    host.change("PREFIX = ", "LOCAL_S = 0.01; PREFIX = ")
    with socket.socket(socket.AF_UNIX) as silent:
        silent.bind(str(hookfile.SOCKET))
        silent.listen()
        assert host.refusal() == ""


@pytest.mark.parametrize("is_local", [True, False])
def test_a_former_directory_of_the_records_admits_no_listed_guest(host, is_local):
    host.list(UUID)
    assert "does not answer" in host.refusal("/local/web" if is_local else host.mount / "web")


def empty_python(host):
    host.python.unlink()
    host.python.touch(0o755)


DAMAGES = {
    "no python": lambda host: host.python.unlink(),
    "empty python": empty_python,
    "no program": lambda host: host.program.unlink(),
    "empty program": lambda host: host.program.write_text(""),
    "no module": lambda host: host.program.write_text("import gone"),
    "crash": lambda host: host.program.write_text("import os; os.kill(os.getpid(), 9)"),
}


@pytest.mark.parametrize("shell", ["dash", "bash"])
@pytest.mark.parametrize("damage", DAMAGES)
def test_a_broken_program_stops_no_unprotected_guest_and_admits_no_protected_one(host, shell, damage):
    host.shell = shell
    DAMAGES[damage](host)
    assert host.refusal() == ""
    host.list(OTHER)
    assert host.refusal(host.mount / "web", more=f"<secret><uuid>{OTHER}</uuid></secret>" * 2000) == ""
    assert "cannot run its program" in host.refusal(name=hook.TEST_NAME)
    host.list(OTHER, UUID)
    assert "the guest is protected" in host.refusal(operation="migrate")
    host.list()
    host.record()
    assert "the guest is protected" in host.refusal()
    assert host.refusal(operation="release") == ""


@pytest.mark.parametrize("is_broken", [True, False])
def test_a_list_that_cannot_be_read_may_have_any_guest(host, is_broken):
    (host.state / hook.PROTECTED / "entry").mkdir(parents=True)  # Even root cannot read a directory.
    if is_broken:
        host.program.unlink()
    assert "the guest is protected" in host.refusal()


def test_the_hook_keeps_the_xml_with_which_qemu_has_ended(host):
    def kept_after(operation, mark):
        subprocess.run([hookfile.HOOK, name, operation], input=xml_with(name=mark), text=True, check=True)
        return (found := Hypervisor.last_run(name)) and found.name

    name = "it's $(a) *"
    assert kept_after("stopped", "refused") is None
    for run in ("first", "second"):
        assert kept_after("start", "begun") is None
        Hypervisor.prune_last_runs([])
        assert kept_after("stopped", run) == run
        Hypervisor.prune_last_runs([name])
        assert kept_after("stopped", "refused") == run
    Hypervisor.forget_last_run(name)
    assert kept_after("stopped", "refused") is None
    (hookfile.LAST_XML / "removed.xml").write_text(xml_with())
    Hypervisor.prune_last_runs([])
    hookfile.LAST_XML.rmdir()
    assert kept_after("start", "without the directory") is None


@pytest.mark.parametrize("shell", ["dash", "bash"])
@pytest.mark.parametrize(("label", "owner"), [("+64055:+108", "+64055"), ("+ -R:+0", ""), ("svirt_image_t:s0", "")])
def test_qemu_gets_the_temporary_files_of_virt_install_and_no_others(host, tmp_path, shell, label, owner):
    hookfile.SCRATCH.mkdir()
    names = "virtinst-a-cloudinit.iso", "virtinst-b-vmlinuz", "virtinst-b", "virtinst-link", "own.iso"
    seed, kernel, foreign, link, own = (hookfile.SCRATCH / name for name in names)
    for each in (seed, kernel, foreign, own):
        each.touch()
    link.symlink_to(own)
    (chown := tmp_path / "chown").write_text('#!/bin/sh\necho "$@" >&2; exit 1')
    chown.chmod(0o755)
    disks = "".join(f"<disk><source file='{each}'/></disk>" for each in (seed, link, own, host.mount))
    labels = f"<imagelabel>libvirt-{UUID}</imagelabel><imagelabel>{label}</imagelabel>"
    done = subprocess.run(
        [shell, hookfile.HOOK, "web", "start"], input=xml_with(f"<kernel>{kernel}</kernel>{disks}{labels}"),
        env={"PATH": f"{tmp_path}:{os.defpath}"}, capture_output=True, text=True, check=True,
    )  # fmt: skip
    assert done.stderr.splitlines() == [f"-h {owner} {each}" for each in (seed, kernel) if owner]


def test_the_hook_is_tested_again_only_after_a_change(host):
    watch, test = hookfile.HookWatch(), Mock(side_effect=host.start_test)
    for _ in range(2):
        with pytest.raises(ClusterError, match="cannot connect"):
            watch.check(test)
    watch.forget()
    with service(""):
        watch.check(test)
    watch.check(test)
    assert test.call_count == 2
    host.python.unlink()
    with pytest.raises(ClusterError, match=r"cannot run its program \(.*python"):
        watch.check(test)
    watch.settle(is_needed=False)
    assert (hookfile.HOOK.exists(), watch.danger) == (True, ""), "it stops no unprotected guest"


def test_a_policy_that_begins_to_deny_the_hook_is_noticed(host, monkeypatch):
    watch, later = hookfile.HookWatch(), time.monotonic() + hookfile.RETEST_S + 60
    with service(""):
        watch.check(host.start_test)
    monkeypatch.setattr(os, "access", lambda *_: False)
    watch.check(host.start_test)
    monkeypatch.setattr(hookfile, "time", Mock(monotonic=lambda: later))
    with pytest.raises(ClusterError, match="cannot run the hook"):
        watch.check(host.start_test)


@pytest.mark.parametrize(
    ("error", "words"),
    [
        ("", "does not run the hook"),
        ("Child process (hooks/qemu x) unexpected exit status 126", "reports"),
    ],
)
def test_the_hook_stays_if_it_is_not_the_cause(host, error, words):
    watch = hookfile.HookWatch()
    with pytest.raises(ClusterError, match=words):
        watch.check(lambda: error)
    watch.settle(is_needed=False)
    assert hookfile.HOOK.exists()
    with service(""):
        watch.check(host.start_test)


@pytest.mark.parametrize(("module", "state"), [("SELinux", "1"), ("AppArmor", "Y")])
def test_a_hook_that_libvirt_cannot_run_is_away_only_while_no_guest_is_protected(host, module, state):
    getattr(hookfile, module.upper()).write_text(state)
    hookfile.HOOK.chmod(0o644)
    watch = hookfile.HookWatch()
    with pytest.raises(ClusterError, match=f"cannot run the hook.*Permission denied.*{module}"):
        watch.check(host.start_test)
    watch.settle(is_needed=True)
    assert (hookfile.HOOK.exists(), "Permission denied" in watch.danger) == (True, True)
    watch.settle(is_needed=False)
    assert not watch.danger
    hookfile.install(is_needed=False)  # The host has booted.
    assert not hookfile.HOOK.exists()
    with pytest.raises(ClusterError, match=f"{module}.*The hook is removed"):
        (watch := hookfile.HookWatch()).check(Mock(side_effect=AssertionError))
    watch.settle(is_needed=True)
    assert (hookfile.REMOVED.exists(), hookfile._reload_libvirt.call_count) == (False, 2)
    with service(""):
        watch.check(host.start_test)


def test_the_service_needs_the_hook_for_any_record_and_for_the_records_of_another_datastore():
    async def needs_hook(world, seconds=35):
        await asyncio.sleep(seconds)
        return world.hosts[1].libvirt.needs_hook

    async def story(world):
        assert await needs_hook(world, 0) is False
        world.records["g"] = "it is damaged"
        assert await needs_hook(world)
        world.records.clear()
        world.permanent[RECORD_SUMMARY] = b'{"datastore": "lost", "guests": 1}'
        assert await needs_hook(world, 65)
        world.permanent.clear()
        assert not await needs_hook(world, 95)

    faults.play(story, hosts=2)


@pytest.mark.parametrize("reads", [True, False], ids=["others read the records", "no host reads the records"])
def test_a_host_without_the_records_admits_no_guest_that_was_protected_while_it_was_off(reads):
    async def admit(host, uuid, name):
        xml = xml_of(uuid, "/fast/former", 1).replace(f"<name>{uuid}", f"<name>{name}")
        await host.service_process.call(host.admission.admit, "prepare", xml)

    async def story(world):
        host, failure = world.hosts[2], AsyncMock(side_effect=OSError(errno.EIO, "it fails"))
        await world.add_guest("earlier", 1)
        with faults.power_lost(world, host):
            await asyncio.sleep(30)
            await world.add_guest("g", 1)
        for each in [host] if reads else world.hosts.values():
            each.service.store._use = failure
        await asyncio.sleep(40)
        assert host.protected == {"earlier"}
        for name in ("g", "its former name"):
            with pytest.raises(ClusterError, match="other hosts report that the guest is protected"):
                await admit(host, "g", name)
        for name in ("unprotected", "g"):
            await admit(host, "unprotected", name)

    faults.play(story)


def test_a_host_without_the_records_admits_no_unknown_guest_while_the_next_reporter_hangs():
    async def story(world):
        one, two, three = world.hosts.values()
        await world.add_guest("g", 3)
        with faults.lun_lost(world, three):
            for each in (one, two):
                each.service.store._use = AsyncMock(side_effect=OSError(errno.EIO, "it fails"))
                each.service.wake()
            await asyncio.sleep(3)
            admit = partial(one.service_process.call, one.admission.admit, "prepare", xml_of("new", "/fast/new", 1))
            with pytest.raises(ClusterError, match="no other host reports the protected guests yet"):
                await admit()
            await asyncio.sleep(20)
            await admit()

    faults.play(story)


def test_a_service_that_has_not_read_the_summary_yet_leaves_the_hook_alone():
    async def story(world):
        host, seen = world.hosts[2], set()
        world.permanent[RECORD_SUMMARY] = b'{"datastore": "other", "guests": 1}'
        host.kill_service()
        host.libvirt.needs_hook = None
        for _ in range(100):
            await asyncio.sleep(0.1)
            seen.add(host.libvirt.needs_hook)
        assert seen == {None, True}, "GUEST-1"

    faults.play(story, hosts=2)


@pytest.mark.parametrize(
    ("line", "is_found"),
    [
        ('auto_shutdown_try_save = "persistent"', True),
        (" auto_shutdown_poweroff='all' # why", True),
        ('#auto_shutdown_try_shutdown = "all"', False),
        ('auto_shutdown_try_shutdown = "none"\nauto_shutdown_poweroff = "transient"\nauto_shutdown_wait = 9', False),
    ],
)
def test_the_automatic_shutdown_of_libvirt_is_found(tmp_path, monkeypatch, line, is_found):
    monkeypatch.setattr(qemuconf, "PATH", tmp_path / "qemu.conf")
    assert settings.findings() == ()
    qemuconf.PATH.write_text(f'user = "root"\n{line}\n')
    assert [line.split("=")[0].strip() in each.text for each in settings.findings()] == ([True] if is_found else [])
