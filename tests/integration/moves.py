"""The disks of a protected guest move between datastores, on three real libvirt daemons and beside faults.

    python -m tests.integration.moves DIRECTORY [STEP...]

The guest is that of snapshots.py. Its raw image is mostly a hole.
"""

import asyncio
import os
import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest
from msgspec.structs import replace

from corral.guests.adapters.store import Store
from corral.localcluster.demo.checks import Failed
from corral.localcluster.demo.ha.hosts import until
from tests.integration import snapshots
from tests.integration.protected import NAME, SERVICE, health, host_of, play, refused
from tests.integration.snapshots import start_and_read, write
from tests.support.guests.real import move_thin_image, processes

DATA, MORE = "/run/data", "/run/more"
SLOW = "--bandwidth=1M"


def files(hosts, datastore):
    """Returns the files of a datastore, without the records and the snapshots."""
    top = hosts.datastore(min(hosts.machines), datastore)
    found = (each.relative_to(top) for each in top.rglob("*") if each.is_file())
    return sorted(str(each) for each in found if each.parts[0] not in (".guests", ".snapshots"))


def raw_image(hosts, datastore):
    return hosts.datastore(min(hosts.machines), datastore) / "second.raw"


def require_thin(image):
    status = image.stat()
    assert (status.st_size, status.st_uid, status.st_mode & 0o777) == (8 << 30, 7, 0o640)
    assert status.st_blocks * 512 < 60 << 20
    assert os.listxattr(image) == ["user.note"]


def prepare(hosts):
    """The raw image is larger than each datastore."""
    snapshots.prepare(hosts)
    hosts.corral("guest", "stop", "--force", NAME)
    with (image := raw_image(hosts, "more")).open("r+b") as file:
        file.truncate(8 << 30)
        file.seek(1 << 30)
        file.write(b"x" * (48 << 20))
    os.chown(image, 7, 7)
    image.chmod(0o640)
    os.setxattr(image, "user.note", b"kept")
    hosts.corral("guest", "start", NAME)
    write(hosts, 1)
    hosts.corral("snapshot", "create", NAME, "before")
    refused(hosts.corral, "guest", "move", NAME, "--to", "gone", match="gone is not mounted")
    refused(hosts.corral, "guest", "move", NAME, "--to", str(hosts.directory), match="no directory for images")


def interrupt_a_move(hosts, trouble, error):
    """The trouble comes while the raw image is copied. Afterwards nothing of the move remains."""
    before = files(hosts, "data")
    with ThreadPoolExecutor(1) as pool:
        moving = pool.submit(hosts.corral, "guest", "move", NAME, "--to", DATA, SLOW)
        until("the copy", lambda: moving.done() or any(".corral-move" in each for each in files(hosts, "data")))
        trouble()
        with pytest.raises(Failed, match=error):
            moving.result()
    until("the removal of the new image", lambda: files(hosts, "data") == before)


def an_aborted_move_leaves_the_guest_as_it_was(hosts):
    def abort():
        until("the block job", lambda: "<mirror" in hosts.virsh(host_of(hosts), "dumpxml", NAME))
        refused(hosts.corral, "guest", "migrate", NAME, match="being moved")
        refused(hosts.corral, "snapshot", "create", NAME, match="being moved")
        refused(hosts.corral, "guest", "move", NAME, "--to", MORE, match="being moved")
        assert not hosts.wait_for(NAME, "running").risk, "MOVE-3"
        assert open_targets(), "the service keeps the target of a thin image open, so that it drops zeros"
        assert "is aborted" in hosts.corral("guest", "move", "--abort", NAME)

    def open_targets():
        (service, *_) = processes(hosts, host_of(hosts), SERVICE)
        return ".corral-move" in subprocess.getoutput(f"ls -l /proc/{service}/fd")

    interrupt_a_move(hosts, abort, "is aborted")
    assert not open_targets()


def the_next_service_and_another_host_end_a_move(hosts):
    def during_the_job(trouble):
        until("the block job", lambda: "<mirror" in hosts.virsh(node, "dumpxml", NAME))
        write(hosts, 2)
        trouble()

    node = host_of(hosts)
    for trouble in (lambda: os.kill(processes(hosts, node, SERVICE)[0], signal.SIGKILL), lambda: hosts.kill(node)):
        hosts.wait_ready(node)
        interrupt_a_move(hosts, lambda it=trouble: during_the_job(it), "has failed")
    host_of(hosts, not_on=node)
    hosts.bring_back(node)
    start_and_read(hosts, 2)


def a_running_guest_moves_with_its_holes_and_a_copy_of_its_template(hosts):
    qemus = processes(hosts, node := host_of(hosts), "qemu-system")
    hosts.virsh(node, "checkpoint-create-as", NAME, "last-backup", "--diskspec=vda", "--diskspec=vdb,checkpoint=no")
    hosts.virsh(node, "suspend", NAME)
    hosts.corral("guest", "move", NAME, "--to", DATA)
    assert (hosts.virsh(node, "domstate", NAME), files(hosts, "more")) == ("paused", [])
    hosts.virsh(node, "resume", NAME)
    write(hosts, 3)
    hosts.corral("guest", "move", NAME, "--to", MORE)
    assert (files(hosts, "data"), files(hosts, "more")) == (["template"], ["second.raw", "template", "web/disk"])
    assert (hosts.virsh(node, "domstate", NAME), processes(hosts, node, "qemu-system")) == ("running", qemus)
    assert "size=" in hosts.virsh(node, "checkpoint-dumpxml", "--size", "--no-domain", NAME, "last-backup")
    assert hosts.wait_for(NAME, "running").datastores == ("more",)
    require_thin(raw_image(hosts, "more"))
    start_and_read(hosts, 3)


def the_thin_image_of_virt_install_stays_thin_and_its_cd_is_copied(hosts):
    (hosts.datastore(1) / "cd").write_bytes(b"x" * 2048)
    drive = f"<disk type='file' device='cdrom'><source file='{DATA}/cd'/><target dev='hdc' bus='ide'/></disk>"
    before, after = move_thin_image(hosts, "thin", 128, MORE, drive)
    assert after <= 1.2 * before < 16 << 20
    hosts.corral("guest", "stop", "--force", "thin")
    assert f"no protected guest uses {DATA}/cd" in hosts.corral("guest", "move", "thin", "--to", MORE)
    (hosts.datastore(1) / "cd").unlink()
    hosts.corral("guest", "start", "thin")
    assert f"{MORE}/cd" in hosts.virsh(hosts.wait_for("thin", "running").node, "domblklist", "thin")
    hosts.corral("guest", "stop", "--force", "thin")
    hosts.corral("guest", "unprotect", "thin")
    for name in ("thin/disk", "cd"):
        (hosts.datastore(1, "more") / name).unlink()


def a_move_without_files_notices_one_that_has_moved_by_hand(hosts):
    def outdated(records):
        (guest,) = records.guests.values()
        return replace(guest, definition=replace(guest.definition, datastores=("data", "more")))

    (store := Store()).use(str(hosts.datastore(1)), ("data",))
    asyncio.run(store.decide(outdated))
    assert "no file to move" in hosts.corral("guest", "move", NAME, "--to", MORE)
    assert hosts.wait_for(NAME, "running").datastores == ("more",)


def a_stopped_guest_moves_with_the_snapshots_of_libvirt_and_replaces_no_file(hosts):
    hosts.virsh(host_of(hosts), "checkpoint-delete", NAME, "last-backup")
    hosts.virsh(host_of(hosts), "snapshot-create-as", NAME, "inner", "--disk-only", "--diskspec=vdb,snapshot=no")
    hosts.corral("guest", "stop", "--force", NAME)
    hosts.corral("guest", "start", NAME)
    assert hosts.corral("guest", "move", NAME, "--to", DATA).count("only while the guest is off") == 2
    write(hosts, 4)
    hosts.corral("guest", "stop", "--force", NAME)
    (hosts.datastore(1) / "web/disk").write_text("foreign")
    interrupt_a_move(hosts, lambda: hosts.corral("guest", "start", NAME), "was started")
    hosts.corral("guest", "stop", "--force", NAME)
    hosts.corral("guest", "move", NAME, "--to", DATA)
    assert (hosts.datastore(1) / "web/disk").read_text() == "foreign", "MOVE-2"
    assert (len(files(hosts, "data")), files(hosts, "more")) == (5, ["template", "web/disk"])
    require_thin(raw_image(hosts, "data"))
    start_and_read(hosts, 4)
    until("the snapshot of libvirt", lambda: "inner" in hosts.virsh(host_of(hosts), "snapshot-list", NAME))
    assert MORE not in hosts.virsh(host_of(hosts), "snapshot-dumpxml", NAME, "inner")


def a_snapshot_from_before_the_moves_is_restored(hosts):
    hosts.corral("guest", "stop", "--force", NAME)
    hosts.corral("snapshot", "restore", NAME, "before")
    start_and_read(hosts, 1)


def a_host_that_was_off_finds_the_records_after_a_drain(hosts):
    refused(hosts.corral, "datastore", "remove", "--yes", "more", match="datastore drain more")
    hosts.kill(off := max({2, 3} - {host_of(hosts)}))
    result = hosts.corral("datastore", "drain", "data", "--to", MORE)
    assert all(each in result for each in ("the records", "template", "snapshots")), result
    hosts.corral("datastore", "remove", "--yes", "data")
    hosts.cluster.config = hosts.layout.load()
    hosts.bring_back(off)
    hosts.corral("guest", "migrate", NAME, str(off))
    start_and_read(hosts, 1)
    until("the end of all warnings", lambda: "GUEST_" not in health(hosts))


def the_records_are_lost_and_begin_where_they_were_before(hosts):
    hosts.add_datastore("data")
    hosts.corral("datastore", "drain", "more", "--records-only")
    hosts.corral("datastore", "stop", "--force", "data")
    running = [hosts.virsh(node, "list") for node in hosts.nodes]
    until("the loss", lambda: "GUEST_STATES_UNKNOWN" in health(hosts))
    refused(hosts.corral, "datastore", "drain", "data", "--lost", match="remove")
    hosts.corral("datastore", "remove", "--yes", "--force", "data")
    hosts.cluster.config = hosts.layout.load()
    assert "no guest is protected" in hosts.corral("datastore", "drain", "data", "--lost")
    until("the unprotected guest", lambda: NAME in (each.name for each in hosts.overview().unprotected))
    hosts.corral("guest", "protect", NAME)
    hosts.wait_for(NAME, "running")
    assert [hosts.virsh(node, "list") for node in hosts.nodes] == running


STEPS = (
    prepare, the_thin_image_of_virt_install_stays_thin_and_its_cd_is_copied,
    an_aborted_move_leaves_the_guest_as_it_was, the_next_service_and_another_host_end_a_move,
    a_running_guest_moves_with_its_holes_and_a_copy_of_its_template,
    a_move_without_files_notices_one_that_has_moved_by_hand,
    a_stopped_guest_moves_with_the_snapshots_of_libvirt_and_replaces_no_file,
    a_snapshot_from_before_the_moves_is_restored, a_host_that_was_off_finds_the_records_after_a_drain,
    the_records_are_lost_and_begin_where_they_were_before,
)  # fmt: skip

if __name__ == "__main__":
    play(sys.argv[1], STEPS, sys.argv[2:])
