"""The references of a guest to its host, and their use for records, checks and snapshots."""

import asyncio
import os
import re
import socket
from pathlib import Path
from xml.etree.ElementTree import tostring

import pytest
from msgspec.structs import replace

from corral import ClusterError
from corral.guests import hook
from corral.guests.adapters import images, needs, pools
from corral.guests.adapters.guestfiles import GuestFiles
from corral.guests.adapters.placing import Placing
from corral.guests.pure.recording import for_restart, is_recorded, to_record
from corral.guests.serving.checks import LIMIT_S
from corral.guests.serving.trials import FAILED_S, PASSED_S, Trials
from corral.snapshots import editing, identity, inventory, qemuconf
from corral.snapshots.definition import Copy, Obstacle, parse
from corral.snapshots.inventory import TPM_STATE, Kind, Role
from corral.snapshots.manifest import Item, Manifest, Owner
from corral.snapshots.subject import Subject
from tests.support.guests.made import made_by_virt_install
from tests.unit.guests.domains import UUID, qcow2, xml_with

BLOCK = "<disk type='block'><source dev='/dev/sdb'/><target dev='vdz'/></disk>"


def disk(path, target="vda", more="", attributes=""):
    parts = f"<driver type='qcow2'/><source file='{path}'/><target dev='{target}' bus='scsi'/>{more}"
    return f"<disk type='file' {attributes}>{parts}</disk>"


def listed(xml):
    return {(each.role.name, each.kind.name, each.value) for each in inventory.references(xml)}


def test_the_guests_of_virt_install():
    usual = {("NEED", "NETWORK", "lan"), ("UNKNOWN", "PATH", "/usr/bin/qemu-system-x86_64")}
    usual |= {("UNKNOWN", "PATH", "/dev/urandom"), image := ("OWN", "DISK", "/run/data/web.qcow2")}
    bios, uefi, tpm, seeded, pool, cd = (
        listed(made_by_virt_install(name)) for name in ("bios", "uefi", "tpm", "cloud-init", "pool", "cd")
    )
    assert bios == usual
    assert {each for each in uefi - usual if each[0] == "OWN"} == {("OWN", "NVRAM", inventory.NVRAM.format("web"))}
    assert tpm >= {("OWN", "NVRAM", "/run/data/vars.fd"), ("OWN", "TPM", TPM_STATE)}
    assert [(role, value.endswith("-cloudinit.iso")) for role, _, value in seeded - usual] == [("MEDIUM", True)]
    assert pool ^ usual == {image, ("TIE", "STORAGE", "data/web.qcow2")}
    assert cd - usual == {("MEDIUM", "DISK", "/var/lib/libvirt/tools.iso")}


def test_each_disk_has_its_role():
    disks = disk("/own"), disk("/read", "b", "<readonly/>"), disk("/shared", "c", "<shareable/>"), BLOCK
    disks += disk("/excluded", "d", attributes="snapshot='no'"), disk("/cd", "e", attributes="device='cdrom'")
    roles = [each.role for each in inventory.references(xml_with("".join(disks)))]
    assert roles == [Role.OWN, Role.READ, Role.SHARED, Role.TIE, Role.EXCLUDED, Role.MEDIUM]


def test_a_path_in_an_element_of_a_later_libvirt_is_found():
    devices = "<future><part where='/a'>/b</part></future><console type='pty' tty='/dev/pts/1'/>"
    xml = xml_with(devices, "<cmdline>/init</cmdline>").replace("<os>", "<metadata><a>/c</a></metadata><os>")
    assert listed(xml) == {("UNKNOWN", "PATH", "/a"), ("UNKNOWN", "PATH", "/b")}


@pytest.mark.parametrize(
    ("xml", "words"),
    [
        (xml_with(" " * inventory.SIZE_MAX), "characters"),
        (xml_with("<a>" * 70_000 + "</a>" * 70_000), "nested"),
        (xml_with("<a b='' c='' d=''/>" * 25_000), "elements and attributes"),
        (xml_with(f"<{'t' * 257}/>"), "a name"),
        (xml_with(f"<a {'t' * 257}=''/>"), "a name"),
        (xml_with(f"<a xmlns:n='{'t' * 257}' n:b=''/>"), "a name"),
        ("<!DOCTYPE domain [<!ENTITY a 'b'>]>" + xml_with("&a;"), "DOCTYPE"),
        (xml_with("\udc80"), "surrogates"),
        (xml_with("<n:a/>"), "unbound prefix"),
        ("", "no element"),
    ],
    ids=range(10),
)
def test_xml_beyond_a_limit_is_refused(xml, words):
    with pytest.raises(ClusterError, match=words):
        inventory.root_of(xml)


def test_the_deepest_xml_that_libvirt_reads_can_be_walked_and_written():
    xml = xml_with("<a>" * 255 + "<![CDATA[<!DOCTYPE html>]]>" + "</a>" * 255)
    assert (listed(xml), tostring(editing.renamed(xml, str), "unicode").count("<a>")) == (set(), 255)


def test_only_the_inventory_parses_xml():
    sources = (
        each for name in ("guests", "snapshots") for each in Path(hook.__file__).parents[1].glob(f"{name}/**/*.py")
    )
    assert [each.name for each in sources if re.search("fromstring|expat|minidom", each.read_text())] == [
        "inventory.py"
    ]


def test_a_new_identity_leaves_no_file_or_port_that_only_one_guest_can_have():
    root = inventory.root_of(
        xml_with("""<serial type='file'><source path='/a'/><log file='/b'/></serial>
        <serial type='tcp'><source mode='bind' service='7'/></serial><graphics port='5901' socket='/c'/>
        <interface type='server'><source port='8'/></interface><filesystem><source dir='/d'/></filesystem>""")
    )
    assert len(listed(tostring(root, "unicode"))) == 7
    identity.renew(root, "second", UUID)
    assert listed(tostring(root, "unicode")) == set()


# --- the record


def test_a_record_gets_a_hot_plugged_disk_with_its_controller_and_nothing_else():
    slot, lan = "<address type='pci' slot='9'/>", "<interface type='network'><source network='lan'/></interface>"
    plugged = f"""{disk("/b", "sdb", "<boot order='1'/><alias name='scsi1'/>")}<hostdev/>
        <controller type='scsi' index='1'>{slot}</controller><interface><source bridge='br1'/></interface>"""
    stored = parse(xml_with(f"{disk('/a')}{lan}<watchdog>{slot}</watchdog>", "<boot dev='hd'/>"))
    live = parse(xml_with(disk("/a") + plugged))
    new = to_record(stored, Copy(live, stored))
    assert (new.disks, new.stored_disks, new.obstacle) == (live.disks, stored.disks, "")
    assert listed(new.xml) == listed(stored.xml) | {("OWN", "DISK", "/b")}
    assert [new.xml.count(each) for each in ("<controller", "slot=", "<boot", "<alias")] == [1, 1, 1, 0]
    assert is_recorded(stored.xml, replace(new, stored_digest=""))
    assert to_record(new, Copy(live, stored)) == new


def test_an_image_that_an_edit_has_given_another_target_is_not_attached_twice():
    """GUEST-4"""
    live, stored = parse(xml_with(disk("/a"))), parse(xml_with(disk("/a", "sda") + disk("/former", "sdb")))
    new = to_record(live, Copy(live, stored))
    assert (new.disks, is_recorded(stored.xml, replace(new, stored_digest=""))) == (live.disks, False)


def test_a_record_follows_a_disk_that_is_no_file():
    """GUEST-4"""
    live = parse(xml_with(disk("/a") + BLOCK))
    for former in ("", BLOCK, disk("/former", "vdz"), BLOCK.replace("sdb", "sdc")):
        new = for_restart(live, parse(xml_with(disk("/a") + former)))
        kind = Obstacle.UNSTORED if "sdc" in former else Obstacle.NO_FILE
        assert (listed(new.xml), new.obstacle_kind) == (listed(live.xml), kind)


def test_a_volume_gets_the_path_of_its_pool(tmp_path, monkeypatch):
    monkeypatch.setattr(pools, "POOLS", (tmp_path / "active", tmp_path))
    guest = parse(made_by_virt_install("pool"))
    assert pools.resolved(guest) == guest
    for kind, disks in (("logical", {}), ("dir", {"vda": "/run/data/web.qcow2"})):
        (tmp_path / "data.xml").write_text(f"<pool type='{kind}'><target><path>/run/data</path></target></pool>")
        assert (pools.resolved(guest).disks, bool(pools.resolved(guest).obstacle)) == (disks, not disks)


def test_the_default_nvram_follows_a_new_name_and_a_new_path():
    root = editing.renamed(made_by_virt_install("uefi"), lambda path: path.replace("/var/lib/libvirt", "/new"))
    assert inventory.values_of(tostring(root, "unicode"), Kind.NVRAM) == {"/new/qemu/nvram/web_VARS.fd"}


# --- the files


@pytest.fixture
def places(tmp_path, monkeypatch):
    (tmp_path / "data").mkdir()
    monkeypatch.setattr(hook, "mount_table", lambda: {f"{tmp_path}/data": ("0:99", "/")})
    return {f"{tmp_path}/data": "data"}


def test_a_tie_hides_no_doubt_and_no_missing_link(tmp_path, places):
    """GUEST-4"""
    (link := tmp_path / "vars").symlink_to("data")
    xml = xml_with(disk(qcow2(tmp_path / "data/web")) + disk(tmp_path / "local", "vdb"), f"<nvram>{link}/a</nvram>")
    known = images.examine(parse(xml), places, ())
    assert (known.obstacle_kind, known.doubt, images.misplaced(known, places)) == (Obstacle.UNSHARED, "", "")
    overlay = qcow2(tmp_path / "data/overlay", "web")
    assert images.examine(known, places, ()).obstacle_kind is Obstacle.NEWER_OVERLAY
    overlay.unlink()
    link.unlink()
    assert "NVRAM is not on a datastore" in images.misplaced(known, places)
    for _ in range(2):
        assert "NVRAM was on a datastore" in (known := images.examine(replace(known, obstacle=""), places, ())).doubt


def snapshot_of(known, places):
    files = GuestFiles(Subject("guest", {}), places)
    items = tuple(Item(it.path, it.datastore, Owner(0, 0, 0), 0, 0, *it[2:]) for it in files.sources(known))
    return files, Manifest("", "", "s", "web", "data", 0, "off", False, items, {}, known)


def test_a_snapshot_has_each_file_on_a_datastore_and_names_the_others(tmp_path, places):
    data, local = tmp_path / "data", qcow2(tmp_path / "local")
    base = qcow2(data / "../base")
    whole = disk(qcow2(data / "a")) + disk(qcow2(data / "b"), "b", "<shareable/>") + disk(qcow2(data / "c"), "c")
    whole += disk(qcow2(data / "d"), "d", attributes="snapshot='no'") + disk(local, "e", attributes="device='cdrom'")
    _, manifest = snapshot_of(images.examine(parse(xml_with(whole)), places, ()), places)
    assert ([each.path for each in manifest.items], manifest.lacks) == ([f"data/{each}" for each in "abcd"], [])
    qcow2(data / "c", "../base")
    known = images.examine(parse(xml_with(whole + BLOCK + disk(local, "f"), "<nvram>/vars</nvram>")), places, ())
    for each in (known, replace(known, on_datastores=())):  # A released service drops that field.
        files, partial = snapshot_of(each, places)
        assert [each.path for each in partial.items] == [each.path for each in manifest.items]
        assert partial.lacks == ["disk vdz (/dev/sdb)", f"disk f ({local})", "NVRAM (/vars)", f"backing file ({base})"]
    with pytest.raises(ClusterError, match="both guests would use"):
        Placing(files).second_guest(partial, "second", "uuid")
    for each, mounted in ((known, {}), (manifest.definition, places)):  # The second one has not seen its new base.
        with pytest.raises(ClusterError, match="not on a datastore that is mounted here"):
            snapshot_of(each, mounted)


@pytest.mark.parametrize("tie", [BLOCK, "<hostdev/>"])
def test_a_second_guest_gets_no_device_of_its_original(tmp_path, places, tie):
    """SNAP-3"""
    known = images.examine(parse(xml_with(disk(qcow2(tmp_path / "data/a")) + tie)), places, ())
    files, manifest = snapshot_of(known, places)
    with pytest.raises(ClusterError, match="both guests would use"):
        Placing(files).second_guest(manifest, "second", "uuid")


# --- the checks


def test_a_host_names_the_paths_addresses_and_ports_that_it_cannot_provide(tmp_path):
    with socket.create_server(("127.0.0.1", 0)) as server:
        port = server.getsockname()[1]
        devices = f"""{disk("/in/use/elsewhere")}<graphics port='{port}' listen='127.0.0.1'/>
            <serial type='file'><source path='{tmp_path}/new'/><log file='/absent/log'/></serial>"""
        guest = parse(xml_with(devices, "<acpi><table>/absent/table</table></acpi>"))
        paths = ["the path /absent/table of its <table> is missing"]
        paths.append("the directory /absent for its <log> in <serial> is missing")
        assert needs.unmet([guest], ()) == {UUID: [f"its fixed port {port} is in use", *paths]}
        assert needs.unmet([guest], {UUID}) == {UUID: paths}


@pytest.mark.parametrize(
    ("cpuset", "missing"), [("0-3,6", None), ("2-5,^4,^5", None), ("1,3-6", 4), ("6-99999999999", 7), ("x,1-", None)]
)
def test_a_host_names_a_pinned_cpu_that_is_not_online(tmp_path, monkeypatch, cpuset, missing):
    monkeypatch.setattr(needs, "ONLINE", tmp_path / "online")
    guest = parse(xml_with().replace("<os>", f"<cputune><vcpupin vcpu='0' cpuset='{cpuset}'/></cputune><os>"))
    assert needs.unmet([guest], ()) == {UUID: []}
    needs.ONLINE.write_text("0-3,6\n")
    expected = [] if missing is None else [f"the CPU {missing} in its cpuset {cpuset} is missing or offline"]
    assert needs.unmet([guest], ()) == {UUID: expected}


@pytest.mark.parametrize(
    ("pages", "lacks"),
    [
        ("", ["1536 huge pages of 2 MiB, and this host has 1000 free"]),
        ("<page size='1048576'/>", ["3 huge pages of 1024 MiB, and this host has 0 free"]),
        ("<page size='2048' nodeset='0'/>", []),
        ("<page size='2048' nodeset='1'/>", ["1024 huge pages of 2 MiB, and this host has 1000 free"]),
        ("<page size='2048'/><page size='4' nodeset='1'/>", []),
        (
            "<page size='2048'/><page size='1048576' nodeset='1'/>",
            ["2 huge pages of 1024 MiB, and this host has 0 free"],
        ),
        ("<page size='x'/><page nodeset='7'/>", []),
    ],
)
def test_a_host_names_the_huge_pages_that_it_lacks(tmp_path, monkeypatch, pages, lacks):
    monkeypatch.setattr(needs, "HUGE_PAGES", tmp_path)
    monkeypatch.setattr(needs, "MEMINFO", tmp_path / "meminfo")
    needs.MEMINFO.write_text("HugePages_Surp:        0\nHugepagesize:       2048 kB\n")
    (tmp_path / "hugepages-2048kB").mkdir()
    for name, count in {"free": 1010, "resv": 20, "nr_overcommit": 15, "surplus": 5}.items():
        (tmp_path / f"hugepages-2048kB/{name}_hugepages").write_text(f"{count}\n")
    cells = f"<cpu><numa><cell id='0' memory='{1 << 20}'/><cell id='1' memory='{2 << 20}'/></numa></cpu>"
    memory = f"{7 << 20}</memory><memoryBacking><hugepages>{pages}</hugepages></memoryBacking>{cells}"
    device = f"<memory model='virtio-mem'><target><size>{4 << 20}</size></target></memory>"
    guest = parse(xml_with(device).replace("1024</memory>", memory))
    assert needs.unmet([guest], ()) == {UUID: [f"it needs {each}" for each in lacks]}
    assert needs.unmet([guest], {UUID}) == {UUID: []}


@pytest.mark.parametrize(
    ("device", "path"),
    [
        ("<hostdev type='pci'><source><address bus='0x3b' slot='2' function='1'/></source></hostdev>", "0000:3b:02.1"),
        ("<interface type='hostdev'><source><address type='pci' domain='0x1'/></source></interface>", "0001:00:00.0"),
        (f"<hostdev type='mdev'><source><address uuid='{UUID}'/></source></hostdev>", f"/sys/bus/mdev/devices/{UUID}"),
        ("<interface type='vdpa'><source dev='/dev/vhost-vdpa-0'/></interface>", "/dev/vhost-vdpa-0"),
        ("<hostdev type='usb'><source><address bus='1' device='2'/></source></hostdev>", ""),
        ("<hostdev type='pci'><source><address bus='none'/></source></hostdev>", ""),
    ],
)
def test_a_passed_through_device_needs_its_path_and_no_network(device, path):
    found = {(kind, value) for _, kind, value in listed(xml_with(device)) if kind != "DEVICE"}
    assert found == ({("PATH", os.path.join("/sys/bus/pci/devices", path))} if path else set())


@pytest.mark.parametrize(
    ("lines", "is_closed"),
    [
        ("#dynamic_ownership = 0", False),
        ("dynamic_ownership = 0", True),
        ('dynamic_ownership=0 # why\nswtpm_user = "libvirt-qemu"', False),
        ('dynamic_ownership = 0\nuser = "vms"\nswtpm_user = "libvirt-qemu"', True),
        ('dynamic_ownership = 0\nuser = "root"', False),
    ],
)
def test_a_host_names_a_tpm_that_its_qemu_may_not_open(tmp_path, monkeypatch, lines, is_closed):
    monkeypatch.setattr(qemuconf, "PATH", tmp_path / "qemu.conf")
    qemuconf.PATH.write_text(lines)
    assert needs.unmet([parse(xml_with(""))], ()) == {UUID: []}
    guest = parse(xml_with("<tpm><backend type='emulator' persistent_state='yes'/></tpm>"))
    assert needs.unmet([guest], ()) == {UUID: [needs.CLOSED_TPM] if is_closed else []}


def test_the_trials_of_500_guests_take_turns_and_notice_a_change_of_the_host():
    async def attempt(xml):
        calls.append(xml)
        return "no huge pages" if xml in failing else ""

    async def idle(seconds):
        calls.clear()
        for _ in range(0, seconds, 5):
            now[0] += 5
            await trials.refresh(guests)
        return {each for each in guests if trials.error_of(each)}

    async def story():
        assert (await idle(5), len(calls)) == (failing, 500)
        assert (await idle(600), len(calls)) == (failing, 600 // FAILED_S + 600 // PASSED_S)
        failing.clear()
        assert not await idle(FAILED_S)
        failing.update(guests)
        assert await idle(PASSED_S) == failing

    guests, calls, now = [f"<domain{number}/>" for number in range(500)], [], [0]
    failing, trials = {*guests[::2]}, Trials(attempt, lambda: now[0])
    asyncio.run(story())


def test_the_first_trials_of_5000_guests_stay_within_the_limit_of_the_checks():
    """Health would otherwise report for minutes that libvirt does not answer."""

    async def attempt(_):
        now[0] += 0.05
        return "no huge pages"

    async def story():
        while trials.changes < len(guests):
            began = now[0]
            await trials.refresh(guests)
            assert began < now[0] < began + LIMIT_S / 2

    guests, now = [f"<domain{number}/>" for number in range(5000)], [0]
    trials = Trials(attempt, lambda: now[0])
    asyncio.run(story())
