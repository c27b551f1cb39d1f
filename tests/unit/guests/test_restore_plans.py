"""The plan of a restore: the fate of each file by its role, the new definition, and the report (SNAP-3)."""

import asyncio
import os
from contextlib import nullcontext
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import msgspec
import pytest
from click.testing import CliRunner
from msgspec.structs import replace

from corral import ClusterError
from corral.cli.main import main
from corral.guests import hook
from corral.guests.adapters.guestfiles import GuestFiles
from corral.guests.adapters.placing import Placing
from corral.guests.operations import Operations, new_order
from corral.guests.pure import verbs
from corral.guests.pure.records import Host
from corral.guests.pure.status import GuestStatus, HostStatus, Overview
from corral.snapshots import inventory, restore_notes, restore_plan, restoring
from corral.snapshots.definition import parse
from corral.snapshots.manifest import Item, Manifest, Owner, decode, encode
from corral.snapshots.subject import Subject
from tests.support.plants import source
from tests.support.plants.beside import caught_by

OWNER = Owner(0, 0, 0o600)
SHARED, EXCLUDED = {"more": "<shareable/>"}, {"attributes": "snapshot='no'"}


def manifest_of(items, known=None):
    return Manifest("20270101T000000Z-00000000", "", "monday", "web", "data", 0, "off", False, tuple(items), {}, known)


class Site:
    """A datastore with the files of a guest. `restore` returns the fate of each file, and sets `plan` and `new`."""

    def __init__(self, top):
        self.top, self.files = top, GuestFiles(Subject("guest", {"data": str(top)}), {str(top): "data"})

    def disk(self, target, name, more="", attributes=""):
        (self.top / name).touch()
        file = f"<source file='{self.top / name}'/><target dev='{target}' bus='virtio'/>"
        return f"<disk type='file' {attributes}><driver type='raw'/>{file}{more}</disk>"

    def cd(self, name):
        medium = f"<source file='/isos/{name}'/>" if name else ""
        return f"<disk type='file' device='cdrom'>{medium}<target dev='hdc' bus='ide'/><readonly/></disk>"

    def guest(self, *devices, memory=1024):
        top = f"<name>web</name><uuid>u</uuid><memory unit='KiB'>{memory}</memory>"
        return parse(f"<domain>{top}<devices>{''.join(devices)}</devices></domain>")

    def snapshot(self, *devices):
        sources = self.files.sources(known := self.guest(*devices))
        self.manifest = manifest_of((Item(it.path, "data", OWNER, 1, 1, *it[2:]) for it in sources), known)

    def restore(self, known, *asked, others=()):
        placing, present = Placing(self.files), self.files.sources(known, skips_missing=True) if known else []
        plan = placing.plan(self.manifest, known, present=present, others=others, restore_id="new", asked=asked)
        self.new = placing.restored(self.manifest, plan, known)
        self.plan = restore_plan.compared(plan, known or self.manifest.definition, self.new)
        return {os.path.basename(it.name): " ".join(filter(None, (it.action, it.reason))) for it in plan.files}

    def drives(self):
        return {it.target: os.path.basename(it.value) for it in inventory.references(self.new.xml) if it.target}

    def report(self):
        return [each.replace(f"{self.top}/", "") for each in self.plan.report]


@pytest.fixture
def site(tmp_path, monkeypatch):
    monkeypatch.setattr(hook, "mount_table", lambda: {str(tmp_path): ("0:99", "/")})
    monkeypatch.setattr(os.path, "ismount", lambda path: path == str(tmp_path))
    return Site(tmp_path)


def test_shared_and_excluded_disks_and_media_stay_as_they_are(site):
    disks = site.disk("vda", "own"), site.disk("vdb", "quorum", **SHARED), site.disk("vdc", "tables", **EXCLUDED)
    site.snapshot(*disks, site.cd("old.iso"))
    fates = site.restore(site.guest(*disks, site.cd("new.iso")), others=[site.guest(disks[1])])
    expected = {"own": "replace", "quorum": "keep shared", "tables": "keep excluded", "new.iso": "keep medium"}
    assert fates == expected, "SNAP-3"
    assert site.drives() == {"vda": "own", "vdb": "quorum", "vdc": "tables", "hdc": "new.iso"}
    assert (site.plan.places, site.plan.disks, site.plan.changes) == ({"data/own": "data/own"}, (), ())
    assert "tables stays as it is, because its disk has snapshot='no'" in site.report()
    site.restore(site.guest(*disks, site.cd("")))
    assert "hdc" not in site.drives()


@caught_by("SNAP-3", test_shared_and_excluded_disks_and_media_stay_as_they_are)
def test_plant_a_restore_ignores_the_roles(monkeypatch):
    source.rewrite(monkeypatch, restore_plan, "_by_role", "KEPT.get(current.role) or KEPT.get(old.role)", "None")


@pytest.mark.parametrize("asked", [(), ("vda",)])
def test_the_report_says_that_saved_memory_is_lost(site, asked):
    site.snapshot(disk := site.disk("vda", "own"))
    site.restore(replace(site.guest(disk), is_saved=True), *asked)
    assert site.report() == ["own is replaced", f"warning: {restore_plan.SAVED}"]
    site.restore(site.guest(disk), *asked)
    assert site.report() == ["own is replaced"]


def test_the_report_does_not_say_that_a_second_guest_uses_the_tpm_of_its_original():
    state = Item("data/tpm/old/permall", "data", OWNER, 1, 1, named="/swtpm/old/permall")
    (line,) = restore_plan.of_second_guest(manifest_of([state]), {state.path: "data/tpm/new/permall"}).report
    assert line.startswith("/swtpm/old/permall stays, and the guest gets a copy, because")


def test_a_guest_on_a_lost_datastore_learns_the_way_to_its_point(site):
    """`recover` refuses a protected guest, and advises this restore."""
    site.snapshot(site.disk("vda", "own"))
    known = parse(site.manifest.definition.xml.replace(">u<", ">00000000-0000-4000-8000-000000000001<"))
    placing = Placing(GuestFiles(Subject("guest", {}), {}))
    with pytest.raises(
        ClusterError, match=r"that is mounted here.*`corral guest unprotect`.*`corral snapshot recover`"
    ):
        placing.adopted(replace(site.manifest, definition=known), known, "new", is_trusted=False)


def test_a_disk_that_stays_keeps_its_present_place_and_role(site):
    site.snapshot(site.disk("vda", "own"), site.disk("vdb", "tables", **EXCLUDED), site.disk("vdc", "later"))
    (site.top / "tables").unlink()
    moved, shared = site.disk("vdb", "moved", **EXCLUDED), site.disk("vde", "later", **SHARED)
    fates = site.restore(site.guest(site.disk("vda", "own"), moved, shared, site.disk("vdd", "newer", **SHARED)))
    assert fates == {"own": "replace", "moved": "keep excluded", "later": "keep shared", "newer": "keep shared"}
    assert site.drives() == {"vda": "own", "vdb": "moved", "vdd": "newer", "vde": "later"}
    assert site.new.xml.count("<shareable") == 2


def test_a_missing_disk_returns_whatever_its_role(site):
    site.snapshot(*(disks := (site.disk("vda", "quorum", **SHARED), site.disk("vdb", "tables", **EXCLUDED))))
    for name in ("quorum", "tables"):
        (site.top / name).unlink()
    assert site.restore(site.guest(*disks), others=[site.guest(disks[0])]) == {"quorum": "create", "tables": "create"}


def test_the_report_begins_with_each_disk_that_leaves_and_shows_no_password(site):
    own, screen = site.disk("vda", "own"), "<graphics type='vnc' passwd='{}'/>"
    site.snapshot(own, site.disk("vdb", "detached"), screen.format("old secret"))
    card = "<interface type='bridge'><mac address='52:54'/></interface>"
    site.restore(site.guest(own, site.disk("vdc", "tables"), card, screen.format("new secret"), memory=2048))
    assert site.report() == [
        "the disk vdc leaves the guest; tables is not deleted",
        "the disk vdb returns to the guest, with detached.new-1",
        "the definition changes <memory> from 2048 KiB to 1024 KiB",
        "the definition loses <interface bridge 52:54>",
        "the definition changes <graphics vnc>",
        "own is replaced",
        "detached stays, and the guest uses detached.new-1, because other guests may need its present content",
    ]
    assert b"secret" not in msgspec.json.encode(site.plan)


def test_the_traces_of_a_move_are_no_change_of_the_definition(site):
    site.snapshot(site.disk("vda", "own"))
    site.restore(site.guest(site.disk("vda", "own", "<backingStore/>").replace("<source ", "<source index='2' ")))
    assert site.report() == ["own is replaced"]


def test_single_disks_are_restored_into_the_present_definition(site):
    disks = site.disk("vda", "own"), site.disk("vdb", "quorum", **SHARED)
    site.snapshot(*disks, site.disk("vdc", "old"))
    known = site.guest(*disks, site.disk("vdc", "moved"), site.disk("vdd", "newer"), memory=2048)
    assert site.restore(known, "vda") == {"own": "replace", "quorum": "keep unasked", "old": "keep unasked"}
    assert site.new.xml == known.xml
    assert site.restore(known, "vdb", others=[site.guest(disks[1])])["quorum"] == "replace"
    assert "other guests use" in site.plan.warnings[0]
    (site.top / "old").unlink()
    site.restore(known, "vdc")
    assert (site.drives()["vdc"], site.drives()["vdd"], site.new.memory) == ("old", "newer", 2048 << 10)
    site.restore(site.guest(site.disk("vdz", "own")), "vda")
    assert site.drives() == {"vda": "own"}
    with pytest.raises(ClusterError, match="no disk vdd; --disk can name vda, vdb, vdc"):
        site.restore(known, "vdd")


def test_the_restore_of_a_deleted_guest_replaces_no_file(site):
    site.snapshot(site.disk("vda", "gone"), site.disk("vdb", "there"), site.disk("vdc", "quorum", **SHARED))
    (site.top / "gone").unlink()
    assert site.restore(None) == {"gone": "create", "there": "beside unowned", "quorum": "keep shared"}
    assert site.drives() == {"vda": "gone", "vdb": "there.new-1", "vdc": "quorum"}


def test_a_second_guest_writes_no_file_of_its_original(site):
    disks = site.disk("vda", "quorum", **SHARED), site.disk("vdb", "tables", **EXCLUDED)
    site.snapshot(*disks, site.disk("fda", "floppy", attributes="device='floppy'"))
    second, _ = Placing(site.files).second_guest(site.manifest, "b", "uuid")
    assert [*map(os.path.basename, second.definition.disks.values())] == ["b.uuid.quorum", "b.uuid.tables"]


def test_the_images_of_other_guests_are_not_looked_up(site, monkeypatch):
    """A lookup would take their locks from their hosts."""

    def watched(call):
        return lambda path, **named: seen.append(os.path.basename(path)) or call(path, **named)

    (site.top / "link").symlink_to("alias/image")
    (site.top / "alias").symlink_to(".")
    others, seen = [site.guest(site.disk("vda", "link"), site.disk("vdb", "alias/plain"))], []
    with monkeypatch.context() as patch:
        for name in ("stat", "lstat"):
            patch.setattr(os, name, watched(getattr(os, name)))
        assert site.files.used_by(others) == {"data/image", "data/plain"}
    assert not {"image", "plain"} & {*seen}


def test_a_directory_keeps_the_files_of_another_tool_and_warns_of_a_missing_template():
    def plan(*asked, **facts):
        return restore_plan.of_directory(manifest_of(items), "/vm", asked, **{"missing": (), "newer": ()} | facts)

    paths = "a.raw", "a.raw.snapshots/update"
    items = [Item(each, "data", OWNER, 1, 1, link="/data/base") for each in paths]
    assert ([*plan(missing=paths).places], [*plan("./a.raw.snapshots/update").places]) == (["a.raw"], [paths[1]])
    (warning,) = plan(missing=["/data/base"]).warnings
    assert (warning.startswith("/vm/a.raw needs /data/base, which is missing"), plan().warnings) == (True, ())
    assert "at least 280 further files" in plan(newer=[*map(str, range(300))]).report[-1]
    with pytest.raises(ClusterError, match="has no file"):
        plan("../a.raw")


def test_only_the_files_of_the_report_are_discarded(site):
    site.snapshot(own := site.disk("vda", "own"))
    site.restore(site.guest(own))
    (plan := replace(site.plan, discards=True)).require_confirmed(["data/own"])
    assert plan.report[0].endswith("its present content is lost")
    with pytest.raises(ClusterError, match="has appeared"):
        plan.require_confirmed([])


def test_the_note_of_files_that_have_left_is_never_read_as_a_plain_one():
    note = restore_notes.Exchange(
        "id", "monday", (), (), former=manifest_of(()), was_mixed=False, source="", places={}, backing={}
    )
    assert encode(restore_notes.Restore("id", "monday", (), ())).startswith(b"corral restore 1 ")
    with pytest.raises(ClusterError, match="later version"):
        decode(encode(note), restore_notes.Restore)


@pytest.mark.parametrize("field", [{"id": "../x"}, {"new_uuid": "../x"}, {"from": "a point"}])
def test_a_service_refuses_an_order_that_it_does_not_fully_understand(field):
    order = {"snapshot": "s", "id": restoring.new_id()}
    assert msgspec.convert({"verb": "rollback", "order": order}, verbs.AnyRequest)
    with pytest.raises(msgspec.ValidationError):
        msgspec.convert({"verb": "rollback", "order": order | field}, verbs.AnyRequest)


def proposal(*, serving=(1, 2), having=(), force=False):
    """Proposes a restore on two nodes, of which the first one has the guest. Those in `having` have its UUID."""

    async def overview():
        hosts = (Host(it, "", 1, has_records=True) for it in serving)
        return Overview({each.node: HostStatus(each, 7, ()) for each in hosts}, [GuestStatus("web", "stopped", 1)], [])

    async def ask(node, request, *_):
        if isinstance(request, verbs.Preview):
            return verbs.Reply(["web"], plan=restore_plan.Plan("monday", ()))
        return verbs.Reply(["web"] if isinstance(request, verbs.Identify) and node in having else [])

    members = SimpleNamespace(me=1, nodes=[SimpleNamespace(id=each, name="") for each in (1, 2)])
    operations = Operations(None, None, members, print)
    operations._overview, operations._ask = overview, ask
    return asyncio.run(operations.propose_restore("web", new_order("monday"), uuid="u", force=force))


@pytest.mark.parametrize("step", ["propose_restore", "restore"])
def test_an_interrupted_command_says_that_its_restore_goes_on(monkeypatch, step):
    """The service does not learn of Ctrl-C, so "Aborted!" alone would be false."""
    service = AsyncMock(Operations)
    service.propose_restore.return_value = Mock(plan=restore_plan.Plan("monday", ()), adoption=None)
    getattr(service, step).side_effect = KeyboardInterrupt
    monkeypatch.setattr("corral.cli.snapshot.restore.connected", lambda *_: nullcontext(service))
    result = CliRunner().invoke(main, ["--socket", "/none", "snapshot", "restore", "web", "monday"])
    assert "Aborted" in result.output
    assert ("it goes on; `corral snapshot list web` shows" in result.output) == (step == "restore")


def test_a_deleted_guest_returns_only_if_each_node_lacks_it_or_by_force():
    assert proposal().made == "web"
    with pytest.raises(ClusterError, match=r"whether node 2 has.*--force"):
        proposal(serving=[1])
    assert proposal(force=True, serving=[1]).request.order.is_deleted
    with pytest.raises(ClusterError, match="node 2 still has this guest"):
        proposal(force=True, having=[2])
