"""Every kind of LUN against every command that writes one (HOST-6). The LUNs are images, and the steps are the real
ones, on two hosts that are directories."""

import asyncio
import errno
import os
import shutil
import struct
import threading
import zlib
from contextlib import nullcontext, suppress
from pathlib import Path
from types import SimpleNamespace
from typing import NamedTuple
from unittest.mock import AsyncMock
from uuid import UUID

import pytest
from click.testing import CliRunner
from msgspec.structs import replace

from corral.base.errors import ClusterError
from corral.base.troubles import refuse
from corral.cli.main import main
from corral.config.datastores import DatastoreConfig
from corral.config.fence import manual_fencing
from corral.config.schema import ClusterConfig, NodeConfig
from corral.config.text import dumps
from corral.deploy.commands.luns import Lun
from corral.deploy.disks import judgement, samples
from corral.deploy.disks.judgement import MARK_AT, Kind, judge
from corral.deploy.disks.samples import Sample, sample_of
from corral.deploy.reach.hosts import Hosts
from corral.deploy.steps import lun, takeover
from corral.deploy.steps.requests import Format, Mark, Own, Place
from corral.fence.key import Key, cluster_tag
from corral.gfs.disk import format as fmt
from corral.gfs.disk import superblock
from corral.gfs.disk.format import BLOCK, OWNER_AT, SUPERBLOCK_AT
from corral.gfs.disk.label import LABEL, SIGNED_BLOCK
from corral.gfs.disk.owner import Writer
from corral.mount import images
from corral.real.atomic import write_file
from tests.support.plants.beside import caught_by

MIB = 1 << 20
SIZE = 32 * MIB
OURS, THEIRS = "7d0a2f6e-3c41-4b0e-9d3b-6a1f0c5e8b27", "11111111-3c41-4b0e-9d3b-6a1f0c5e8b27"
NODES = tuple(NodeConfig(node, f"192.0.2.{node}:7400", f"n{node}") for node in (1, 2))
CONFIG = ClusterConfig("home", OURS, 2 * 10**9, 10**10, NODES, manual_fencing((1, 2)))

pytestmark = pytest.mark.skipif(shutil.which("wipefs", path="/usr/sbin:/sbin") is None, reason="needs wipefs")


# --- what a LUN can hold: each function changes an image -------------------------------------------------------------


def written(at, content):
    def write(path):
        with path.open("r+b") as file:
            os.pwrite(file.fileno(), content, at % SIZE)

    return write


def filesystem(table, cluster=""):
    def make(path):
        name, _, datastore = table.partition(":")
        images.mkfs(path, None, cluster=name, name=datastore, journals=3, tell=print)
        if cluster:
            images.set_cluster(path, cluster)

    return make


def superblock_of(path):
    with path.open("rb") as file:
        return os.pread(file.fileno(), BLOCK, SUPERBLOCK_AT * BLOCK)


def mounted_by(cluster):
    def mount(path):
        found = superblock.parse(superblock_of(path), SUPERBLOCK_AT, SIZE // BLOCK)
        block = bytearray(BLOCK)
        fmt.OWNER_HEAD.pack_into(block, fmt.HEADER_SIZE, found.uuid, fmt.OPEN, b"")
        fmt.WRITER.pack_into(block, fmt.WRITER_AT, *Writer(UUID(cluster).bytes, 1, 2))
        written(OWNER_AT * BLOCK, fmt.seal(block, fmt.OWNER, OWNER_AT, 1))(path)

    return mount


def later_version(path):
    block = bytearray(superblock_of(path))
    fields = fmt.SUPER.read(block, fmt.HEADER_SIZE)
    fmt.SUPER.pack_into(block, fmt.HEADER_SIZE, *(fields | {"incompatible": 1 << 29}).values())
    written(SUPERBLOCK_AT * BLOCK, fmt.seal(block, fmt.SUPERBLOCK, SUPERBLOCK_AT, 1))(path)


def lvm_label():
    """pvcreate writes zeros over the first four sectors, and its label into the second one."""
    rest = (struct.pack("<I", 32) + b"LVM2 001" + b"a" * 32).ljust(492, b"\0")
    checksum = ~zlib.crc32(rest, ~0xF597A6CF & 0xFFFFFFFF) & 0xFFFFFFFF
    return written(0, (bytes(512) + b"LABELONE" + struct.pack("<QI", 1, checksum) + rest).ljust(2048, b"\0"))


LVM = lvm_label()
VMFS = written(MIB, b"\x0d\xd0\x01\xc0\x05")
LUKS = written(0, b"LUKS\xba\xbe\0\1")
PARTITIONS = written(446, struct.pack("<B3sB3sII", 0, b"", 0x83, b"", 2048, 4096).ljust(64, b"\0") + b"\x55\xaa")
HEAD_LOST, TAIL_LOST = written(0, bytes(MIB)), written(-MIB, bytes(MIB))
MARKED = written(MARK_AT * BLOCK, judgement.mark("home:vms", b"1"))
SIGNED, XFS_LOG = written(fmt.PROOF_AT * BLOCK, SIGNED_BLOCK), written(BLOCK, SIGNED_BLOCK)
VMS = filesystem("home:vms", OURS)


class Case(NamedTuple):
    """`plain` and `forced` are the results without and with --yes: "format", "keep", or words of the refusal."""

    content: tuple
    kind: Kind
    plain: str
    forced: str


def foreign(name, *content, kind=Kind.FOREIGN):
    return Case(content, kind, f"{name}. To lose all data on it: AGAIN", "format")


def never(kind, words, *content):
    return Case(content, kind, words, words)


CASES = {
    "empty": Case((), Kind.EMPTY, "format", "format"),
    "an interrupted command": Case((written(0, LABEL), MARKED), Kind.EMPTY, "format", "format"),
    "LVM": foreign("LVM2_member", LVM),
    "VMFS": foreign("VMFS_volume_member", VMFS),
    "VMFS with a mark": foreign("VMFS_volume_member", VMFS, MARKED),
    "LUKS": foreign("crypto_LUKS", LUKS),
    "a partition table": foreign("dos", PARTITIONS),
    "unknown data": foreign("unknown data", written(MIB - 1, b"x")),
    "unknown data with a mark": foreign("unknown data", written(MIB // 2, b"x"), MARKED),
    "unknown data at the end": foreign("unknown data", written(-1, b"x")),
    "this datastore": Case((VMS,), Kind.OURS, "keep", "keep"),
    "this datastore of an earlier version": Case((filesystem("home:vms"),), Kind.OURS, "keep", "keep"),
    "this datastore with the signature": Case((VMS, SIGNED), Kind.OURS, "keep", "keep"),
    "this datastore below a log of XFS": never(Kind.MIXED, "xfs_external_log, but not a sound", VMS, XFS_LOG),
    "this datastore with both": never(Kind.MIXED, "unknown data, but not a sound", VMS, SIGNED, XFS_LOG),
    "this datastore, mounted": Case((VMS, mounted_by(OURS)), Kind.OURS, "keep", "keep"),
    "this datastore without its first MiB": never(Kind.DAMAGED, "corral gfs fsck", VMS, HEAD_LOST),
    "this datastore without both ends": never(Kind.DAMAGED, "corral gfs fsck", VMS, HEAD_LOST, TAIL_LOST),
    "this datastore below LVM": never(Kind.MIXED, "and LVM2_member, but not a sound", VMS, LVM),
    "this datastore below VMFS": never(Kind.MIXED, "VMFS_volume_member, but not a sound", VMS, VMFS),
    "a former datastore": Case((filesystem("home:old"),), Kind.OURS, "come back under the name old", "format"),
    "another datastore after a swap of names": Case(
        (filesystem("home:iso", OURS),), Kind.OURS, "come back under the name iso", "format"
    ),
    "another filesystem, mounted": never(Kind.OURS, "has not unmounted", filesystem("home:old"), mounted_by(OURS)),
    "another cluster's": foreign("work:vms of corral", filesystem("work:vms", THEIRS), kind=Kind.OTHER_CLUSTER),
    "another cluster's, damaged": foreign(
        "work:vms of corral", filesystem("work:vms"), HEAD_LOST, kind=Kind.OTHER_CLUSTER
    ),
    "another cluster's, mounted": never(
        Kind.OTHER_CLUSTER, "has not unmounted", filesystem("work:vms"), mounted_by(THEIRS)
    ),
    "a later version's": foreign("another version of corral", VMS, later_version, kind=Kind.OTHER_CLUSTER),
    "a later version's, mounted": never(
        Kind.OTHER_CLUSTER, "has not unmounted", VMS, mounted_by(THEIRS), later_version
    ),
    "a cluster of the same name": Case((filesystem("home:vms", THEIRS),), Kind.OTHER_CLUSTER, "keep", "keep"),
    "a cluster of the same name, mounted": never(
        Kind.OTHER_CLUSTER, "has not unmounted", filesystem("home:vms", THEIRS), mounted_by(THEIRS)
    ),
}


class Host(Place):
    def perform(self, step):
        return step.run(self)


class Site:
    def __init__(self, directory, content=()):
        (directory / "cluster.toml").touch()  # With this file, the hosts count as those of a local cluster.
        self.image = directory / "lun"
        with self.image.open("wb") as file:
            file.truncate(SIZE)
        for change in content:
            change(self.image)
        self.said = []
        places = {node: Host(str(directory / f"node{node}/corrald.sock")) for node in (1, 2)}
        self.hosts = Hosts({1: "n1", 2: "n2"}, places, self.said.append)
        self.datastore = DatastoreConfig("vms", str(self.image))
        self.before = self.sample()
        self.digest = self.content()

    def content(self):
        """Returns the blocks that are not zero. Most of the image is a hole, which is not read."""
        blocks, at = {}, 0
        with self.image.open("rb") as file, suppress(OSError):  # The search fails behind the last data.
            while True:
                at = os.lseek(file.fileno(), at, os.SEEK_DATA) // BLOCK * BLOCK
                if (block := os.pread(file.fileno(), BLOCK, at)) != fmt.ZERO_BLOCK:
                    blocks[at] = zlib.crc32(block)
                at += BLOCK
        return blocks

    def sample(self):
        return sample_of(str(self.image), may_be_image=True)

    def outcome(self, command):
        """Returns "format", "keep", or the refusal. It checks that a refusal has changed no byte."""
        try:
            command()
        except ClusterError as error:
            assert self.content() == self.digest, "HOST-6"
            return str(error)
        after = self.sample()
        found = judge(after, "home", OURS)
        assert (found.kind, found.table, found.cluster) == (Kind.OURS, "home:vms", OURS)
        return "keep" if after.block(SUPERBLOCK_AT) == self.before.block(SUPERBLOCK_AT) else "format"

    def add(self, overwrite, config=CONFIG):
        """`corral init` and `corral datastore add` write to a LUN only in this way."""
        return self.outcome(lambda: Lun(self.hosts, config, self.datastore, overwrite).prepare(adopt=True))


@pytest.fixture(autouse=True)
def quick_reads(monkeypatch):
    """The reader runs in this process, because the table would otherwise start a thousand processes."""

    def read(device, may_be_image, *blocks):
        return samples.msgspec.convert(samples.probe.examine_disk(device, "image", *map(str, blocks)), Sample)

    monkeypatch.setattr(samples, "_read", read)


@pytest.mark.parametrize("name", CASES)
def test_init_and_add(tmp_path, name):
    case, site = CASES[name], Site(tmp_path, CASES[name].content)
    assert judge(site.before, "home", OURS).kind is case.kind
    assert case.plain in site.add("AGAIN")
    assert any(f"adopted from the cluster {THEIRS}" in line for line in site.said) == (
        name == "a cluster of the same name"
    )
    if case.plain not in ("format", "keep"):
        assert case.forced in site.add("")


@pytest.mark.parametrize("name", CASES)
def test_a_configured_datastore_is_never_formatted(tmp_path, name):
    site = Site(tmp_path, CASES[name].content)
    result = site.add("", replace(CONFIG, datastores=(site.datastore,)))
    assert result == "keep" if CASES[name].plain == "keep" else result not in ("format", "keep")


@pytest.mark.parametrize("name", CASES)
def test_start_takes_only_its_own_lun(tmp_path, name):
    site = Site(tmp_path, CASES[name].content)
    result = site.outcome(lambda: site.hosts[1].perform(Own(str(site.image), "home:vms", OURS)))
    assert (result == "keep") == (CASES[name].kind is Kind.OURS and CASES[name].plain == "keep")


@pytest.mark.parametrize("named", ["", THEIRS])
def test_a_reserved_lun_that_names_no_cluster_gets_its_name_after_the_mount(tmp_path, monkeypatch, named):
    site = Site(tmp_path, [filesystem("home:vms", named)])
    monkeypatch.setattr(images.tuning, "set_cluster", AsyncMock(side_effect=OSError(errno.EBADE, "conflict")))
    with pytest.raises(ClusterError, match="cannot be recorded") if named else nullcontext():
        Lun(site.hosts, CONFIG, site.datastore, "AGAIN").prepare(adopt=True)
    with pytest.raises(images.Reserved):
        site.hosts[1].perform(Own(str(site.image), "home:vms", OURS, adopt=True))


@pytest.fixture
def take_over(tmp_path, monkeypatch):
    """Runs the step on a host whose cluster has followed that with the uuid `former`."""

    def run(site, former, *others):
        (tmp_path / "former").mkdir()
        write_file(tmp_path / "former/cluster.toml.~1~", dumps(replace(CONFIG, uuid=former)).encode(), 0o600)
        write_file(tmp_path / "new.toml", dumps(replace(CONFIG, datastores=(*others, site.datastore))).encode(), 0o600)
        refuse(takeover.take_over(site.hosts[1].socket).failed.values())

    monkeypatch.setattr("corral.real.formerclusters.FORMER_FILES", tmp_path / "former")
    monkeypatch.setattr(takeover, "CONFIGURATION", str(tmp_path / "new.toml"))
    monkeypatch.setattr(takeover.fstab, "read", lambda: "")
    return run


def test_a_takeover_leaves_the_lun_and_the_keys_of_a_third_cluster(tmp_path, monkeypatch, take_over):
    """The [fence] table and an edited line of /etc/fstab name the same LUN. This unit can only be read."""
    keys = SimpleNamespace(keys=[Key(cluster_tag(THEIRS), 1, 1, confirmed=True).number])
    unit = SimpleNamespace(paths=AsyncMock(return_value=["path"]), read=AsyncMock(return_value=keys))
    monkeypatch.setattr(takeover, "_on_units", lambda config, _device, work, _result: asyncio.run(work(unit, config)))
    site = Site(tmp_path, [filesystem("home:vms", THEIRS)])
    (link := tmp_path / "link").symlink_to(site.image)
    monkeypatch.setattr(takeover.fstab, "read", lambda: f"{link} /srv/vms corral defaults")
    assert f"another cluster, {THEIRS}" in site.outcome(lambda: take_over(site, str(UUID(int=3))))


def test_a_takeover_works_on_several_luns_at_once(tmp_path, monkeypatch, take_over):
    both = threading.Barrier(2, timeout=5)
    monkeypatch.setattr(takeover, "_take", lambda *_: [str(both.wait())])
    take_over(Site(tmp_path), THEIRS, DatastoreConfig("dead", str(tmp_path / "dead")))


@pytest.mark.parametrize("name", CASES)
def test_a_takeover_writes_only_to_its_datastore(tmp_path, take_over, name):
    site = Site(tmp_path, CASES[name].content)
    result = site.outcome(lambda: take_over(site, THEIRS))
    assert (result == "keep") == (CASES[name].plain == "keep" or name == "a cluster of the same name, mounted")


@pytest.mark.parametrize("name", CASES)
def test_remove_and_destroy_take_only_their_own_name_away(tmp_path, name):
    site = Site(tmp_path, CASES[name].content)
    lun.disown(site.hosts[1].socket, str(site.image), "home:vms", OURS)
    was_ours = judge(site.before).cluster == OURS and CASES[name].plain == "keep"
    assert judge(site.sample()).cluster == "" if was_ours else site.content() == site.digest


@pytest.mark.parametrize("name", CASES)
def test_mkfs_asks_unless_the_lun_is_empty(tmp_path, name):
    site = Site(tmp_path, CASES[name].content)
    done = CliRunner().invoke(main, ["gfs", "mkfs", "--table=home:vms", str(site.image)])
    is_empty = CASES[name].kind is Kind.EMPTY
    assert ("Continue?" not in done.output, site.content() != site.digest) == (is_empty, is_empty), done.output


@pytest.mark.parametrize("content", [VMFS, LVM, LUKS, written(4 * MIB, b"SKUL\xba\xbe\0\2")])
def test_a_filesystem_that_mkfs_has_made_over_other_data_is_adopted(tmp_path, content):
    site = Site(tmp_path, [content])
    assert CliRunner().invoke(main, ["gfs", "mkfs", "--table=home:vms", "--yes", str(site.image)]).exit_code == 0
    site.before, site.digest = site.sample(), site.content()
    assert site.add("AGAIN") == "keep"
    assert site.before.block(0) == LABEL


@caught_by("HOST-6", lambda tmp_path: test_init_and_add(tmp_path, "VMFS"))
def test_plant_a_judgement_that_reads_only_the_first_mib(monkeypatch):
    monkeypatch.setattr(samples.probe, "_signatures", lambda _: [])


def test_a_lun_is_not_empty_while_its_signatures_are_not_known(tmp_path, monkeypatch):
    monkeypatch.setattr(samples.probe, "_signatures", lambda _: None)
    assert "wipefs has not answered" in Site(tmp_path).add("AGAIN")


def test_the_lun_of_another_datastore_and_its_copy_are_refused(tmp_path):
    site = Site(tmp_path, [filesystem("home:iso", OURS)])
    for device, words in ((str(site.image), "name another LUN"), ("/dev/original", "tune --new-identity")):
        assert site.add("", replace(CONFIG, datastores=(DatastoreConfig("iso", device),))).count(words) == 1


def test_a_lun_is_formatted_only_for_the_command_that_has_marked_it(tmp_path):
    """Both commands have seen an empty LUN."""
    site = Site(tmp_path)
    host, seen, iso = site.hosts[1], judgement.fingerprint(site.before), replace(site.datastore, name="iso")
    host.perform(Mark(site.datastore, seen, judgement.mark("home:vms", b"1")))
    for second in (Mark(iso, seen, judgement.mark("home:iso", b"2")), Format(iso, 1, "home")):
        with pytest.raises(ClusterError, match="changed by another command"):
            host.perform(second)
        host.perform(Format(site.datastore, 1, "home"))
    assert judge(site.sample()).table == "home:vms"


def test_hosts_that_see_different_luns_change_neither(tmp_path, monkeypatch):
    """The two LUNs look the same, so only the mark shows it."""
    site, read = Site(tmp_path), lun.read
    other = shutil.copy(site.image, tmp_path / "other")
    monkeypatch.setattr(lun, "read", lambda socket, device: read(socket, str(other) if "node2" in socket else device))
    assert "is not the same disk on n1 and n2" in site.add("AGAIN")


@pytest.mark.parametrize(
    ("change", "words"),
    [
        ({"size": 2 * SIZE}, "not the same disk on n1 and n2"),
        ({"head": b"x"}, "not the same disk on n1 and n2"),
        ({"error": "cannot be read: no such file"}, "n2: /dev/sdb cannot be read"),
        ({"used": True}, "n2: /dev/sdb is in use there"),
    ],
)
def test_each_host_can_prevent_the_format(change, words):
    empty = Sample(size=SIZE, blank=True, signatures=[])
    with pytest.raises(ClusterError, match=words):
        judgement.decide({"n1": empty, "n2": replace(empty, **change)}, CONFIG, DatastoreConfig("vms", "/dev/sdb"), "")


def test_a_lun_that_does_not_answer_holds_no_command(tmp_path, monkeypatch):
    monkeypatch.undo()
    (reader := tmp_path / "reader.py").write_text("import time; time.sleep(60)")
    monkeypatch.setattr(samples.probe, "__file__", str(reader))
    monkeypatch.setattr(samples, "READ_SECONDS", 0.1)
    assert sample_of("/dev/sdb").error == "has not answered in 0.1 s"


@pytest.mark.parametrize(
    ("typed", "links", "stored"),
    [
        ("/dev/sdb", "scsi-1 wwn-0x5", "wwn-0x5"),
        ("/dev/disk/by-path/ip-1-lun-0", "scsi-1 wwn-0x5", "wwn-0x5"),
        ("/dev/disk/by-id/scsi-1", "scsi-1 wwn-0x5", "scsi-1"),
        ("/dev/disk/by-id/wwn-0x5", "dm-uuid-mpath-35 wwn-0x5", "dm-uuid-mpath-35"),
        ("/dev/sdb", "", "sdb"),
        ("/dev/vdb", "lvm-pv-uuid-a virtio-1", "virtio-1"),
    ],
)
def test_the_configuration_gets_a_name_that_lasts(typed, links, stored):
    common = [f"/dev/disk/by-id/{each}" for each in links.split()]
    seen = {"n1": Sample(links=[*common, "/dev/disk/by-id/dm-uuid-only-here"]), "n2": Sample(links=common)}
    assert Path(judgement.lasting_name(typed, seen)).name == stored
