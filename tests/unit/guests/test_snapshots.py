"""The parts of snapshots that need no datastore: manifests, retention, the places of a restore, and the pause."""

import os
import subprocess
import time
from contextlib import contextmanager
from functools import partial
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from corral import ClusterError
from corral.guests import hook
from corral.guests.adapters import pause, store
from corral.guests.adapters.guestfiles import GuestFiles
from corral.guests.adapters.pause import Pause
from corral.guests.adapters.placing import Placing
from corral.guests.pure import rules
from corral.guests.pure.recording import is_recorded
from corral.guests.pure.records import Guest, Restoring, Runner, Wanted
from corral.snapshots import definition as definitions
from corral.snapshots import directories, retention
from corral.snapshots.draft import Source
from corral.snapshots.inventory import TPM_STATE
from corral.snapshots.manifest import Item, Manifest, Owner, decode, encode
from corral.snapshots.subject import Subject
from tests.support.plants import source
from tests.support.plants.beside import caught_by

HOUR, DAY, MONDAY = 3600, 86400, 1798416000  # This is 2026-12-28 at 00:00 UTC.
UUID = "00000000-0000-4000-8000-000000000001"
OWNER = Owner(0, 0, 0o600)


@pytest.fixture(autouse=True)
def utc(monkeypatch):
    monkeypatch.setenv("TZ", "UTC")
    time.tzset()
    yield
    monkeypatch.undo()
    time.tzset()


def made(at, *, is_automatic=True, items=(), definition=None):
    identity = f"20270101T000000Z-{int(at):08x}"
    return Manifest(identity, UUID, identity, "web", "data", at, "crash", is_automatic, items, {}, definition)


def domain_xml(*disks):
    devices = "".join(
        f"<disk type='file' device='disk'><driver type='qcow2'/><source file='{path}'/><target dev='vd{index}'/></disk>"
        for index, path in enumerate(disks)
    )
    return f"<domain><name>web</name><uuid>{UUID}</uuid><devices>{devices}</devices></domain>"


# --- manifests


def test_each_damaged_byte_of_a_manifest_is_noticed():
    content = encode(manifest := made(MONDAY, items=(Item("a/b.raw", "data", OWNER, 1, 2),)))
    assert decode(content, Manifest) == manifest
    for at in range(len(content)):
        for damaged in (content[:at], content[:at] + bytes([content[at] ^ 1]) + content[at + 1 :]):
            with pytest.raises(ClusterError):
                decode(damaged, Manifest)


@pytest.mark.parametrize(
    "path", ["", "/etc/passwd", "..", "../a", "a/../../b", "a/..", "a//b", "a/", "a\n/../b", "a\0"]
)
def test_a_manifest_names_no_file_outside_its_subject(path):
    with pytest.raises(ClusterError, match="invalid"):
        decode(encode(made(MONDAY, items=(Item(path, "data", OWNER, 1, 2),))), Manifest)


# --- retention


@pytest.mark.parametrize(
    "text", ["", "0", "hourly", "hourly=-1", "daily=1,daily=2", "often=3", "1001", "²", "9" * 5000]
)
def test_a_wrong_rule_is_refused(text):
    with pytest.raises(ClusterError, match="is no rule"):
        retention.parse(text)


def left_after(times, rule):
    kept = []
    for at in times:
        kept.append(newest := made(at))
        expired = retention.expired(kept, retention.parse(rule), newest)
        kept = [each for each in kept if each not in expired]
    return [each.time for each in kept]


def test_each_period_keeps_its_last_snapshot():
    times = range(MONDAY, MONDAY + 16 * DAY + 5 * HOUR + 1, HOUR // 2)
    hours = [(at - MONDAY) / HOUR for at in left_after(times, "hourly=3, daily=3,weekly=3")]
    assert hours == [
        7 * 24 - 0.5,
        14 * 24 - 0.5,
        15 * 24 - 0.5,
        16 * 24 - 0.5,
        16 * 24 + 3.5,
        16 * 24 + 4.5,
        16 * 24 + 5,
    ]
    assert left_after(times[:9], "2") == [*times[7:9]]


def test_a_long_pause_and_a_jump_of_the_clock_delete_only_one_snapshot_each():
    usual = [MONDAY + hour * HOUR for hour in range(4)]
    future, later = MONDAY + 1000 * DAY, MONDAY + 100 * DAY
    assert left_after([*usual, future, later], "hourly=4") == [*usual[1:], future, later]


# --- the record


def test_a_guest_with_a_local_file_is_restored_only_if_it_must_stay_on_its_host():
    tie = definitions.Obstacle.LOCAL_FILE.format("varstore", "/vars")
    guest, intent = Guest(replace(definitions.parse(domain_xml("/old")), obstacle=tie), home=2), Restoring("id", ())
    with pytest.raises(ClusterError, match=r"/vars.*--hosts"):
        rules.restoring(guest, intent)
    assert rules.restoring(replace(guest, hosts=(2,)), intent).restoring, "GUEST-4"


def test_no_start_comes_between_the_intent_and_the_new_definition():
    old, new = (definitions.parse(domain_xml(path)) for path in ("/old", "/new"))
    guest, intent = Guest(old, home=1), Restoring("id", ("data",))
    for busy in ({"wanted": Wanted.ON}, {"starter": 2}, {"runners": (Runner(1, "boot", 1, 0),)}, {"restoring": intent}):
        with pytest.raises(ClusterError):
            rules.restoring(replace(guest, **busy), intent)
    announced = replace(rules.restoring(guest, intent), wanted=Wanted.ON, starter=1)
    for start in rules.Start:
        with pytest.raises(ClusterError, match="being restored"):
            rules.admitted(announced, Runner(1, "boot", 1, 0), start, old, str)
    assert rules.restored(rules.restoring(guest, intent), None, 1) == guest
    done = rules.restored(announced, new, 1)
    assert (done.definition.disks, done.home, done.restoring) == (new.disks, 0, None), "SNAP-2"
    assert is_recorded(old.xml, done.definition)


def test_a_record_is_written_in_the_second_format_and_read_in_both():
    content = store.encode(guest := Guest(definitions.parse(domain_xml()), 1))
    assert content.startswith(b"corral guest 2 ")
    first, third = (content.replace(b"2", number, 1) for number in (b"1", b"3"))
    assert store.decode(content, guest.uuid) == store.decode(first, guest.uuid) == guest
    assert "later version" in store.decode(third, guest.uuid)


# --- the places of a restore


def test_a_restore_replaces_only_the_files_that_the_guest_alone_writes(tmp_path, monkeypatch):
    """The guest reaches its images through a link to the datastore."""

    def item(name, **more):
        (images / name).write_bytes(b"content")
        status = (images / name).stat()
        return Item(f"data/{name}", "data", OWNER, status.st_size, status.st_mtime_ns, named=str(images / name), **more)

    (mountpoint := tmp_path / "mnt").mkdir()
    (images := tmp_path / "images").symlink_to(mountpoint)
    monkeypatch.setattr(hook, "mount_table", lambda: {str(mountpoint): ("0:99", "/")})
    monkeypatch.setattr(os.path, "ismount", lambda path: path == str(mountpoint))
    files = GuestFiles(Subject("guest", {"data": str(mountpoint)}), {str(mountpoint): "data"})
    written = ("own.raw", "deleted.raw", "foreign.raw", "below.qcow2")
    items = [*map(item, written), item("same", is_written=False), item("changed", is_written=False)]
    items.append(item("middle", is_written=False, backing="data/changed"))
    (images / "deleted.raw").unlink()
    (images / "changed").write_bytes(b"other content")
    definition = definitions.parse(domain_xml(*(images / name for name in written)))
    manifest = made(MONDAY, items=tuple(items), definition=definition)
    present = [Source(f"data/{name}", "data", name != "below.qcow2") for name in written]
    (mountpoint / "link").symlink_to("foreign.raw")
    others, renamed = [definitions.parse(domain_xml(mountpoint / "link"))], replace(definition, name="renamed")
    planned = partial(Placing(files).plan, known=renamed, present=present, others=others, restore_id="new")
    plan = planned(manifest)
    names = ["own.raw", "deleted.raw", "foreign.new-2.raw", "below.new-3.qcow2", "changed.new-4", "middle.new-5"]
    assert [*plan.places.values()] == [f"data/{name}" for name in names], "SNAP-3"
    (images / "foreign.raw").unlink()
    assert planned(manifest).places == plan.places
    new = Placing(files).restored(manifest, plan, renamed)
    assert (new.name, [*new.disks.values()]) == ("renamed", [str(images / name) for name in names[:4]])
    state = replace(item("state"), named=str(images / "moved/state"))
    with pytest.raises(ClusterError, match="has moved by hand"):
        planned(replace(manifest, items=(*items, state)))
    with pytest.raises(ClusterError, match="the snapshot lacks"):
        planned(replace(manifest, items=tuple(items[1:])))


def test_a_garbled_image_does_not_block_its_restore(tmp_path, monkeypatch):
    (tmp_path / "disk").write_bytes(b"QFI\xfb\0\0\0\3" + (100).to_bytes(8) + (9).to_bytes(4) + b"\xff" * 200)
    monkeypatch.setattr(hook, "mount_table", lambda: {str(tmp_path): ("0:99", "/")})
    files = GuestFiles(Subject("guest", {}), {str(tmp_path): "data"})
    found = files.sources(definitions.parse(domain_xml(tmp_path / "disk")), skips_missing=True)
    assert [(each.path, each.backing) for each in found] == [("data/disk", "")]


def test_a_file_behind_a_bind_mount_has_its_path_within_the_datastore(tmp_path, monkeypatch):
    (tmp_path / "disk").touch()
    monkeypatch.setattr(hook, "mount_table", lambda: {str(tmp_path): ("0:99", "/images")})
    files = GuestFiles(Subject("guest", {}), {str(tmp_path): "data"})
    assert files.sources(definitions.parse(domain_xml(tmp_path / "disk")))[0][:2] == ("data/images/disk", "data")
    (tmp_path / "link").symlink_to("disk")
    monkeypatch.setattr(os, "geteuid", lambda: os.getuid() + 1)
    with pytest.raises(ClusterError, match="does not belong to root"):
        files.sources(definitions.parse(domain_xml(tmp_path / "link")))


@caught_by("SNAP-3", test_a_restore_replaces_only_the_files_that_the_guest_alone_writes)
def test_plant_a_restore_replaces_each_present_file(monkeypatch):
    source.rewrite(monkeypatch, Placing, "plan", " if each.is_written}", "}")


def test_a_second_guest_shares_no_file_and_no_address_with_its_original(tmp_path, monkeypatch):
    monkeypatch.setattr(hook, "mount_table", lambda: {str(tmp_path): ("0:99", "/"), TPM_STATE: ("0:99", "/tpm")})
    files = GuestFiles(Subject("guest", {}), {str(tmp_path): "data", TPM_STATE: "data"})
    more = f"""<interface type='bridge'><mac address='52:54'/><target dev='tap7'/><link state='up'/></interface>
        <serial type='file'><source path='/log'/></serial><graphics type='vnc' port='5901' autoport='no'/>
        <filesystem><source dir='/shared'/></filesystem><tpm><backend type='emulator'/></tpm></devices>
        <os><nvram>{tmp_path}/vars</nvram></os><genid>{UUID}</genid>"""
    old = definitions.parse(domain_xml(tmp_path / "disk").replace("</devices>", more))
    names = "disk", f"tpm/{UUID}/state", "vars"
    items = tuple(Item(f"data/{each}", "data", OWNER, 1, 1, named=str(tmp_path / each)) for each in names)
    manifest = replace(made(MONDAY, items=items, definition=old), directories={f"data/tpm/{UUID}": OWNER})
    new, places = Placing(files).second_guest(manifest, "a <b>", "uuid")
    assert [*places.values()] == ["data/a__b_.uuid.disk", "data/tpm/uuid/state", "data/a__b_.uuid.vars"]
    assert (new.definition.name, new.definition.uuid, new.directories) == ("a <b>", "uuid", {"data/tpm/uuid": OWNER})
    own = UUID, "52:54", "tap7", '"up"', '"/log', '"5901"', '"/shared', '/disk"', "/vars<"
    assert not [each for each in own if each in new.definition.xml]
    with pytest.raises(ClusterError, match="lacks its NVRAM"):
        Placing(files).second_guest(replace(manifest, items=items[:2]), "second", "uuid")


# --- the pause


class LibvirtError(Exception):
    pass


class Domain:
    """A running guest with an agent, which behaves as in libvirt and qemu-guest-agent."""

    def __init__(self):
        self.status, self.is_frozen, self.hangs, self.writes = [1, 1], False, False, 0
        self.libvirt = SimpleNamespace(
            VIR_DOMAIN_RUNNING=1, VIR_DOMAIN_PAUSED=3, VIR_DOMAIN_PAUSED_USER=1,
            VIR_DOMAIN_JOB_OPERATION_MIGRATION_OUT=5, VIR_DOMAIN_AGENT_RESPONSE_TIMEOUT_BLOCK=-2,
            libvirtError=LibvirtError,
        )  # fmt: skip
        self.state, self.jobStats, self.ID = lambda: self.status, dict, int
        self.agentSetResponseTimeout, self.blockStats = int, lambda _: (0, 0, self.writes, 0, 0)
        channel = "<channel><target name='org.qemu.guest_agent.0' state='connected'/></channel>"
        self.XMLDesc = lambda: domain_xml().replace("</devices>", f"{channel}</devices>")
        self.fsFreeze, self.fsThaw = lambda: self._ask(True), lambda: self._ask(False)

    @contextmanager
    def domain(self, _uuid):
        try:
            yield self
        except LibvirtError as error:
            raise ClusterError(str(error)) from None

    def suspend(self):
        self.status = [3, 1]

    def resume(self):
        self.status = [1, 5]

    def _ask(self, freezes):
        if self.status[0] != 1:
            raise LibvirtError("domain is not running")
        if freezes and self.is_frozen:
            raise LibvirtError("unable to execute QEMU agent command 'guest-fsfreeze-freeze'")
        count = int(self.is_frozen != freezes)
        self.is_frozen = freezes or self.hangs  # An agent that answers too late has still done the work.
        if self.hangs:
            raise LibvirtError("Guest agent is not responding")
        return count


@pytest.fixture
def domain(tmp_path, monkeypatch):
    monkeypatch.setattr(pause, "NOTES", tmp_path / "notes")
    return Domain()


@pytest.mark.parametrize("steps", range(4))
def test_the_next_service_continues_a_guest_after_any_step(domain, steps):
    first = Pause(domain, UUID)
    for step in (first.freeze, first.begin, first.check)[:steps]:
        step()
    assert pause.unfinished() == ({UUID} if steps else set())
    assert not Pause(domain, UUID).end()
    assert (domain.status[0], domain.is_frozen, pause.unfinished()) == (1, False, set())


@pytest.mark.parametrize("is_running_again", [False, True])
@pytest.mark.parametrize("during_the_thaw", [False, True])
def test_the_notes_end_with_the_run_of_their_guest(domain, is_running_again, during_the_thaw):
    def shut_down():
        domain.ID, domain.status = (lambda: 7, [1, 1]) if is_running_again else (lambda: -1, [5, 1])
        domain.fsThaw, domain.hangs = thaw, True  # The agent of a new run does not answer yet.

    guest, thaw = Pause(domain, UUID), domain.fsThaw
    guest.freeze()
    guest.begin()
    domain.fsThaw = lambda: shut_down() or thaw()
    during_the_thaw or shut_down()
    assert not guest.end()
    assert not pause.unfinished()


def test_a_guest_that_starts_again_before_its_pause_is_continued(domain):
    guest = Pause(domain, UUID)
    guest.freeze()
    domain.ID, domain.is_frozen = lambda: 7, False
    guest.begin()
    assert not guest.end()
    assert (domain.status[0], pause.unfinished()) == (1, set())


def run_pause(domain, meanwhile=lambda: None):
    guest = Pause(domain, UUID)
    reason = guest.freeze()
    guest.begin()
    assert domain.status[0] == 3
    meanwhile()
    guest.check()
    return guest.end(), reason


def test_a_guest_counts_as_frozen_only_if_it_has_stayed_so(domain):
    assert run_pause(domain) == (True, "")
    assert run_pause(domain, lambda: setattr(domain, "is_frozen", False)) == (False, "")
    with pytest.raises(ClusterError, match="has continued it"):
        run_pause(domain, lambda: setattr(domain, "writes", 1))


def test_a_guest_that_was_paused_or_frozen_before_stays_so(domain):
    domain.is_frozen = True
    assert "unable to execute" in run_pause(domain)[1]
    assert (domain.status[0], domain.is_frozen) == (1, True)
    domain.suspend()
    assert run_pause(domain) == (False, "")
    assert (domain.status[0], pause.unfinished()) == (3, set())


def test_an_agent_that_hangs_is_asked_to_thaw_until_it_answers(domain):
    domain.hangs = True
    with pytest.raises(ClusterError, match="not responding"):
        run_pause(domain)
    assert (domain.status[0], pause.unfinished()) == (1, {UUID})
    domain.hangs = False
    Pause(domain, UUID).end()
    assert (domain.is_frozen, pause.unfinished()) == (False, set())


def test_a_hook_of_the_agent_that_fails_gets_exactly_one_thaw(domain):
    def fail(step):
        steps.append(step)
        raise LibvirtError("unable to execute QEMU agent command: fsfreeze hook has failed with status 1")

    steps, domain.fsFreeze, domain.fsThaw = [], lambda: fail("freeze"), lambda: fail("thaw")
    with pytest.raises(ClusterError, match="hook has failed"):
        run_pause(domain)
    assert (steps, domain.status[0], pause.unfinished()) == (["freeze", "thaw"], 1, set())


def test_a_migration_that_begins_in_the_pause_is_cancelled(domain):
    job = {}
    domain.jobStats, domain.abortJob = lambda: job, job.clear
    run_pause(domain, lambda: job.update(operation=domain.libvirt.VIR_DOMAIN_JOB_OPERATION_MIGRATION_OUT))
    assert (job, domain.status[0]) == ({}, 1)


def test_the_command_of_before_ignores_no_further_signal(capfd):
    show = "sh -c 'kill -INT $$'; echo $?"
    subprocess.run(["sh", "-c", show], check=True)
    with directories._between(show, ""):
        direct, wrapped = capfd.readouterr()
    assert wrapped == direct
