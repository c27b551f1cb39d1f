"""Guests from points that are not trusted."""

import errno
import json
import os
import re
import shutil
import subprocess
from pathlib import Path

import pytest

from corral import ClusterError
from corral.guests import hook
from corral.snapshots import definition as definitions
from corral.snapshots import editing, inventory, qcow2
from corral.snapshots.replicas import expiry, recovery, screening
from corral.snapshots.replicas.recovery import Order, Recovery
from tests.support.guests.files import extension, image, with_header
from tests.support.guests.made import MADE, made_by_virt_install
from tests.support.guests.replicas import UUID, Site
from tests.support.plants import source
from tests.support.plants.beside import caught_by

pytestmark = pytest.mark.skipif(not shutil.which("qemu-img"), reason="needs qemu-img")

DISK = "<disk type='file'><driver type='{}'/><source file='{}'/><target dev='{}'/></disk>"
DOMAIN = f"""<domain type='kvm' xmlns:q='http://libvirt.org/schemas/domain/qemu/1.0'>
<name>web</name><uuid>{UUID}</uuid><memory>1</memory><description>a/b</description><metadata><q:any/></metadata>
<os><loader readonly='yes' type='pflash'>/usr/share/OVMF/OVMF_CODE_4M.fd</loader><nvram>/data/vars</nvram></os>{{top}}
<devices><emulator>/usr/bin/qemu-system-x86_64</emulator>{DISK.format("qcow2", "/data/a/top", "vda")}
<disk type='file' device='cdrom'><source file='/data/setup.iso'/><readonly/></disk>
<interface type='bridge'><mac address='52:54:00:00:00:01'/><source bridge='br0'/></interface>
<graphics type='spice'><gl enable='no'/></graphics><disk type='block' device='cdrom'/>
<console type='pty' tty='/dev/pts/1'><source path='/dev/pts/1'/></console>
<rng><backend model='random'>/dev/urandom</backend></rng><tpm><backend type='emulator'/></tpm>{{device}}</devices>
</domain>"""


@pytest.fixture
def recover(tmp_path, monkeypatch):
    def run(device="", top="", options=(), is_chained=True, name="", meanwhile=lambda _: None, to=None, **order):
        image, options = tmp_path / "image", options or ("-u", "-b", "/data/base", "-F", "raw")
        subprocess.run(["qemu-img", "create", "-qfqcow2", "-ocluster_size=4k", *options, image, "64k"], check=True)
        files = {"data/a/top": image.read_bytes(), "data/base": b"base" * 999, "data/vars": b"vars"}
        files[f"{str(tmp_path)[1:]}/swtpm/{UUID}/tpm2/state"] = b"tpm"
        known = definitions.parse(DOMAIN.format(device=device, top=top))
        site.snapshot(files, known, {"data/a/top": "data/base" if is_chained else ""})
        site.sender().send()
        meanwhile(point := site.points()[-1])
        return Recovery(point, Order(to or tmp_path / f"new{name}", name, **order), print).run()

    def virsh(_uri, verb, *words):
        if verb == "define":
            with open(words[0]) as file:
                run.defined.append(definitions.parse(file.read()))
        return "\n".join(each.name if "--name" in words else each.uuid for each in run.defined)

    site, run.defined = Site(tmp_path, monkeypatch), []
    monkeypatch.setattr(recovery, "virsh", virsh)
    monkeypatch.setattr(recovery, "TPM_STATE", str(tmp_path / "swtpm"))
    return run


def test_a_guest_is_recovered_with_all_its_files_and_replaces_no_other(recover, tmp_path):
    assert "setup.iso is not in the point" in recover()[0]
    recover(name="test")
    real, rehearsed = recover.defined
    assert (real.uuid, "52:54" in real.xml, 'state="down"' in rehearsed.xml) == (UUID, True, True)
    for guest, place in ((real, "new"), (rehearsed, "newtest")):
        chain = subprocess.check_output(["qemu-img", "info", "--backing-chain", "--output=json", guest.disks["vda"]])
        assert os.path.samefile(json.loads(chain)[1]["filename"], tmp_path / place / "base")
        assert f"<nvram>{tmp_path / place}/vars<" in guest.xml
        assert (tmp_path / "swtpm" / guest.uuid / "tpm2/state").stat().st_mode == 0o100660
    with pytest.raises(ClusterError, match="has a guest web already"):
        recover()
    recover.defined.clear()  # Another host of the cluster shares the state of the TPM.
    with pytest.raises(ClusterError, match="TPM state of this guest already; rehearse with --as"):
        recover(to=tmp_path / "other")


def test_a_guest_with_a_record_in_this_cluster_is_only_rehearsed(recover, tmp_path, monkeypatch):
    (tmp_path / hook.DIRECTORY).mkdir()
    (tmp_path / hook.DIRECTORY / UUID).touch()
    monkeypatch.setattr(hook, "mount_table", lambda: {str(tmp_path): ("0:99", "/")})
    with pytest.raises(ClusterError, match="`corral snapshot restore web --from /"):
        recover(has_record=hook.has_record, is_trusted=True)
    assert not [*recover.defined, *tmp_path.glob("*new*")]
    assert "is defined" in recover(has_record=hook.has_record, name="test")[-1]


def test_a_guest_that_another_host_has_is_only_rehearsed(recover, tmp_path):
    with pytest.raises(ClusterError, match="node 2 still has this guest as www"):
        recover(holders={UUID: {"node 2": "www"}}.__getitem__)
    assert not [*recover.defined, *tmp_path.glob("*new*")]
    assert "is defined" in recover(holders={}.__getitem__, name="test")[-1]


def test_a_recovery_without_space_names_the_next_step_and_leaves_nothing(recover, tmp_path, monkeypatch):
    def full(*_):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    with monkeypatch.context() as patch, pytest.raises(ClusterError, match="free some space, or choose another"):
        recover(meanwhile=lambda _: patch.setattr(recovery.content, "duplicate", full))
    assert not [*tmp_path.glob("*new*")]


def test_a_recovered_guest_has_a_new_generation(recover):
    recover(top=f"<genid>{UUID}</genid>")
    assert re.search(f"<genid>(?!{UUID})[-0-9a-f]{{36}}<", recover.defined[0].xml), "SNAP-7"


@pytest.mark.parametrize("kind", ["qcow2", "qcow", "qed", "vmdk", "text"])
def test_an_image_of_a_directory_is_judged_by_its_content(tmp_path, monkeypatch, kind):
    site, image = Site(tmp_path, monkeypatch), tmp_path / "image"
    if kind == "text":
        image.write_text('# a comment\nversion=1\nRW 8 FLAT "/outside" 0\n')
    else:
        backing = ("-u", "-b", "/outside", "-F", "raw") if kind != "vmdk" else ()
        subprocess.run(["qemu-img", "create", "-q", "-f", kind, *backing, image, "64k"], check=True)
    site.snapshot({"disk.img": image.read_bytes(), "100.conf": b"# version=1\n"})
    site.sender().send()
    with pytest.raises(ClusterError, match=r"access to this host, by the [^,]*disk\.img\. "):
        Recovery(site.points()[-1], Order(tmp_path / "new"), print).run()


def test_no_guest_is_recovered_into_a_point(recover, tmp_path):
    link = tmp_path / "link"
    for meanwhile in (lambda point: link.symlink_to(point.path), lambda _: None):  # The second run has a later point.
        with pytest.raises(ClusterError, match="outside the points"):
            recover(meanwhile=meanwhile, to=link / "web")


def test_qemu_reaches_the_files_with_a_strict_umask(recover, tmp_path):
    former = os.umask(0o077)
    try:
        (tmp_path / "old").mkdir()
        recover(to=tmp_path / "old/new/web")
    finally:
        os.umask(former)
    assert [(tmp_path / each).stat().st_mode & 0o777 for each in ("old", "old/new", "swtpm")] == [0o700, 0o755, 0o755]


def test_the_rule_of_a_receiver_may_have_several_lines():
    for separator in ("\n", "\r\n", ",\n", " "):
        assert expiry.parse(f"hourly=24{separator}daily = 14\n") == {"hourly": 24, "daily": 14}
    for text in ("", "daily=1 4", "daily=2 weeks", "daily=1\ndaily=14"):
        with pytest.raises(ClusterError, match="Each of hourly"):
            expiry.parse(text)


@pytest.mark.slow
def test_each_way_to_the_host_is_refused(recover, tmp_path):
    devices = (
        DISK.format("raw", "/etc/shadow", "vdb"), DISK.format("raw", "swapfile", "vdb"),
        DISK.format("raw", "/data/a/top", "vdb"), DISK.format("vmdk", "/data/base", "vdb"), "<hostdev/>",
        "<disk type='block'><source dev='sda'/></disk>", "<filesystem/>", "<emulator>/usr/bin/python3</emulator>",
        "<serial type='pty'><log file='x'/></serial>", "<channel type='unix'><source path='/run/x'/></channel>",
        "<interface q:type='hostdev' type='user'/>", "<disk type='file'><source><slices/></source></disk>",
        "<memory><source><path>swap</path></source></memory>", "<graphics type='spice'><gl enable='yes'/></graphics>",
        "<interface type='ethernet'/>", "<rng><backend model='random'>/dev/sda</backend></rng>",
        "<interface type='direct'><source dev='eth0' mode='passthrough'/></interface>",
        "<smartcard mode='host' type='spicevmc'/>",
        "<disk type='file'><source file='/data/base'><seclabel><label>7:7</label></seclabel></source></disk>",
    )  # fmt: skip
    tops = (
        "<q:commandline/>", "<seclabel type='none'/>", "<os><kernel>/etc/shadow</kernel></os>",
        "<os><loader>/usr/share/../../etc/shadow</loader></os>", "<os><kernel>/data/base<x>y</x></kernel></os>",
        "<os><type machine='pc,kernel=vmlinuz'>hvm</type></os>",
    )  # fmt: skip
    headers = [("-u", "-b", name, "-F", "raw") for name in ("/etc/shadow", "../../image", "nbd:x/../../base")]
    for way in (
        *({"device": each} for each in devices),
        *({"top": each} for each in tops),
        *({"options": each, "is_chained": False} for each in (*headers, (f"-odata_file={tmp_path}/raw",))),
    ):
        with pytest.raises(ClusterError, match="access to this host"):
            recover(**way)
        assert not [*recover.defined, *tmp_path.glob("*new*"), *tmp_path.glob("swtpm/*")], "REPL-3"
    assert "is defined" in recover("<hostdev/>", is_trusted=True)[-1]


def test_a_header_that_libvirt_reads_otherwise_than_qemu_is_refused(tmp_path):
    """libvirt skips no padding, so it finds another format, or none. It also asks for no magic."""
    hidden = extension(qcow2.BACKING_FORMAT, b"raw")[:-5] + b"\1\1\1\1\0"
    hidden += extension(0x501, extension(qcow2.BACKING_FORMAT, b"qcow2"))
    clones = {"/top": str(tmp_path / "top"), "/base": str(image(tmp_path / "base", "/outside"))}
    for extensions, name, phrase in (
        (hidden, b"base", "the format unknown of /base"),
        (extension(1, b"odd") + extension(qcow2.BACKING_FORMAT, b"raw"), b"base", "the format unknown of /base"),
        (extension(qcow2.DATA_FILE_NAME, b"/outside"), b"", "the data file of /top"),
    ):
        with_header(tmp_path / "top", extensions, name)
        assert [*recovery.objections_to_images([("/top", "qcow2")], clones, Path("/"))] == [phrase], "REPL-3"
    (tmp_path / "top").write_bytes(b"none" + (tmp_path / "base").read_bytes()[4:])
    assert "not that of qcow2" in next(recovery.objections_to_images([("/top", "qcow2")], clones, Path("/")))


@pytest.mark.parametrize("name", MADE)
def test_a_guest_of_virt_install_needs_no_trust(name):
    known = editing.without_volumes(definitions.parse(made_by_virt_install(name)), lambda _: "/run/data")
    screening.remove_run(root := editing.renamed(known.xml, str))
    assert not [*screening.objections(root, {each.value for each in inventory.references_in(root)})]


@caught_by("REPL-3", test_each_way_to_the_host_is_refused)
def test_plant_an_unknown_device_is_accepted(monkeypatch):
    source.rewrite(monkeypatch, screening, "_objections_to", "if is_unknown or ", "if ")


def test_a_link_and_a_changed_file_in_a_point_are_refused(recover, tmp_path):
    def link(point):
        (point.path / "files/data/a").symlink_to((point.path / "files/data/a").rename(tmp_path / "outside"))

    def change(point):
        (point.path / "files/data/vars").chmod(0o600)
        (point.path / "files/data/vars").write_bytes(b"more")

    for harm, error in ((link, "no regular file of its point"), (change, "differs from the hashes")):
        with pytest.raises(ClusterError, match=error):
            recover(meanwhile=harm)
    with pytest.raises(ClusterError, match=r"deleted meanwhile; choose a later point$"):
        recover(meanwhile=lambda point: point.note and point.path.rename(tmp_path / "expired"))
    assert "is defined" in recover(meanwhile=change, is_quick=True)[-1]
