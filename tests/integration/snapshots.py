"""The snapshots of a protected guest on three real libvirt daemons, beside faults.

    python -m tests.integration.snapshots DIRECTORY [STEP...]

It needs namespaces of its own, so a test runs it as a program. The guest has a qcow2 image on a template, and a raw
image on a second datastore. Its QEMU writes a byte to both, in place of an operating system.
"""

import asyncio
import json
import os
import re
import signal
import sys
from pathlib import Path

from corral.guests.adapters import pause
from corral.guests.adapters.store import Store
from corral.guests.pure import rules
from corral.guests.pure.records import Restoring
from corral.localcluster.demo.ha.hosts import until
from corral.snapshots import restoring
from corral.snapshots.subject import GUEST, Subject
from tests.integration.protected import NAME, SERVICE, health, host_of, play, refused
from tests.support.guests.real import define, processes

TEMPLATE = 0x77
SECOND = """<disk type='file'><driver type='raw' cache='none'/><source file='/run/more/second.raw'/>
    <target dev='vdb' bus='virtio'/></disk>
    <interface type='user'><model type='virtio'/><rom enabled='no'/></interface>"""


def write(hosts, byte):
    for disk in ("virtio-disk0", "virtio-disk1"):
        request = f'qemu-io -d /machine/peripheral/{disk}/virtio-backend "write -P {byte} 0 1M"'
        hosts.virsh(host_of(hosts), "qemu-monitor-command", "--hmp", NAME, request)


def start_and_read(hosts, byte, name=NAME, raw=None):
    """The first image also has the bytes of its template. The second one may have the other byte `raw`."""
    hosts.corral("guest", "start", name)
    paths = re.findall(r"vd. +(\S+)", hosts.virsh(node := hosts.wait_for(name, "running").node, "domblklist", name))
    inside = "nsenter", "--mount", "--root", f"--target={processes(hosts, node, SERVICE)[0]}"
    for path, kind in zip(paths, ("qcow2", "raw"), strict=True):
        reads = [f"read -P {byte} 0 1M", f"read -P {TEMPLATE} 1M 1M"]
        reads = reads if kind == "qcow2" else [f"read -P {raw or byte} 0 1M"]
        hosts.run(*inside, "qemu-io", "-rU", "-f", kind, *(f"--cmd={each}" for each in reads), path)


def listed(hosts):
    hosts.pace()
    return {each["name"]: each for each in json.loads(hosts.corral("snapshot", "list", "--json", NAME))["snapshots"]}


def disks(hosts):
    return hosts.datastore(1) / "web/disk", hosts.datastore(1, "more") / "second.raw"


def prepare(hosts):
    if not hosts.datastore(1, "more").exists():
        hosts.add_datastore("more")
    define(hosts, 1, NAME, "web", SECOND)
    (hosts.datastore(1) / "template").write_bytes(bytes([TEMPLATE]) * (8 << 20))
    hosts.run("qemu-img", "create", "-f", "qcow2", "-b", "../template", "-F", "raw", str(disks(hosts)[0]))
    hosts.run("qemu-img", "create", "-f", "raw", str(disks(hosts)[1]), "8M")
    hosts.virsh(1, "start", NAME)
    hosts.corral("guest", "protect", NAME)


def a_deleted_disk_is_restored(hosts):
    def counted():
        subjects = json.loads(hosts.corral("snapshot", "list", "--json"))["subjects"]
        return any(each["uuid"] == uuid and each["held_bytes"] is not None for each in subjects)

    write(hosts, 1)
    hosts.corral("snapshot", "create", uuid := hosts.virsh(host_of(hosts), "domuuid", NAME), "one")
    until("the service to count its space", counted)
    assert hosts.virsh(host_of(hosts), "domstate", NAME) == "running"
    write(hosts, 2)
    one = listed(hosts)["one"]
    assert (one["consistency"], len(one["files"]), one["exclusive_bytes"] >= 2 << 20) == ("crash", 3, True)
    assert one["held_bytes"] >= 2 << 20
    refused(hosts.corral, "snapshot", "restore", NAME, "one", match="stop it first")
    hosts.corral("guest", "stop", "--force", NAME)
    disks(hosts)[1].unlink()
    hosts.corral("snapshot", "restore", NAME, "one")
    start_and_read(hosts, 1)


def a_quota_needs_room_for_one_state_only(hosts):
    write(hosts, 2)
    hosts.corral("guest", "stop", "--force", NAME)
    image, earlier = disks(hosts)[0], listed(hosts)
    before = image.stat()
    hosts.corral("gfs", "quota", "on", str(hosts.datastore(1)))
    hosts.corral("gfs", "quota", "set", str(image.parent), "--directory", f"--size={before.st_blocks // 2 + 512}K")
    hosts.corral("snapshot", "restore", NAME, "one")
    hosts.corral("gfs", "quota", "off", str(hosts.datastore(1)))
    (safety,) = (each for name, each in listed(hosts).items() if name not in earlier)
    kept = {Path(each).name: Path(each) for each in safety["files"].values()}
    assert (sorted(kept), kept["disk"].stat().st_ino) == (["disk", "second.raw", "template"], before.st_ino), "SNAP-2"
    hosts.corral("snapshot", "restore", NAME, safety["name"])
    hosts.corral("snapshot", "create", NAME, "at once")
    start_and_read(hosts, 2)


def a_second_guest_runs_beside_its_original(hosts):
    def shown(name, pattern):
        return {*re.findall(pattern, hosts.virsh(hosts.wait_for(name, "running").node, "dumpxml", name))}

    write(hosts, 2)
    refused(hosts.corral, "snapshot", "restore", NAME, "one", "--as", NAME, match="has a guest with the name")
    hosts.corral("snapshot", "restore", NAME, "one", "--as", second := "<i>'test' & more")
    start_and_read(hosts, 1, second)
    start_and_read(hosts, 2)
    own = "<uuid>.*|<mac .*|<source file='[^']*"
    assert len(shown(second, own) - shown(NAME, own)) == 5, "SNAP-3"
    assert shown(second, "<link state='down'")
    hosts.corral("guest", "stop", "--force", second)
    hosts.corral("guest", "unprotect", second)


def a_paused_guest_stays_paused_and_one_that_a_killed_service_has_paused_goes_on(hosts):
    hosts.virsh(node := host_of(hosts), "suspend", NAME)
    hosts.corral("snapshot", "create", NAME, "paused")
    assert hosts.virsh(node, "domstate", NAME) == "paused"
    service = processes(hosts, node, SERVICE)[0]
    uuid = hosts.virsh(node, "domuuid", NAME)
    Path(f"/proc/{service}/root{pause.NOTES}/{uuid}.resume").touch()
    os.kill(service, signal.SIGKILL)
    until("the guest to go on", lambda: hosts.virsh(node, "domstate", NAME) == "running")
    hosts.wait_ready(node)


def an_image_that_has_become_a_backing_file_is_not_replaced(hosts):
    """The template changes too, so the restored image needs a copy of it."""
    write(hosts, 3)
    hosts.corral("guest", "snapshot", NAME)
    hosts.corral("guest", "stop", "--force", NAME)
    (hosts.datastore(1) / "template").write_bytes(bytes(8 << 20))
    before = disks(hosts)[0].read_bytes()
    assert hosts.corral("snapshot", "restore", NAME, "one").count(" stays, and the guest uses ") == 3
    assert disks(hosts)[0].read_bytes() == before, "SNAP-3"
    start_and_read(hosts, 1)


def another_host_completes_a_restore(hosts):
    """This process stands for a service that dies after it has replaced the first disk."""

    async def announce(**more):
        intent = Restoring("id", ("data", "more"), **more)
        store = Store()
        store.use(str(hosts.datastore(1)), ("data",))
        await store.decide(lambda records: rules.restoring(records.guests[uuid], intent))

    write(hosts, 4)
    hosts.corral("snapshot", "create", NAME, "four")
    write(hosts, 5)
    uuid = hosts.virsh(home := host_of(hosts), "domuuid", NAME)
    hosts.corral("guest", "stop", "--force", NAME)
    subject = Subject(GUEST + uuid, {"data": str(hosts.datastore(1)), "more": str(disks(hosts)[1].parent)})
    subject.lock()
    asyncio.run(announce())
    manifest = subject.find("four")
    places = {item.path: item.path for item in manifest.items if item.is_written}
    restoring.commit(subject, restoring.make_clones(subject, manifest, places, "id", definition=manifest.definition))
    (first := subject.original(manifest.items[0].path)).with_name(f"{restoring.HIDDEN}id-0").rename(first)
    refused(hosts.virsh, home, "start", NAME, match="being restored")
    refused(hosts.corral, "guest", "start", "--timeout=1", NAME, match="the guest")
    until("the reason for the wait", lambda: "being restored" in hosts.wait_for(NAME, "waiting").why)
    subject.unlock()
    start_and_read(hosts, 4)
    hosts.corral("guest", "stop", "--force", NAME)
    asyncio.run(announce(is_replacing=True))  # Its note is lost.
    until("the report of that", lambda: "restore a snapshot again" in health(hosts))
    hosts.corral("snapshot", "restore", NAME, "one")
    start_and_read(hosts, 1)


def one_disk_is_restored(hosts):
    write(hosts, 6)
    hosts.corral("snapshot", "create", NAME, "six")
    write(hosts, 7)
    before, words = listed(hosts).keys(), ("snapshot", "restore", NAME, "six")
    plan = json.loads(hosts.corral(*words, "--dry-run", "--json", "--disk=vdb"))["plan"]
    assert [each["action"] for each in plan["files"]].count("replace") == 1
    hosts.corral("guest", "stop", "--force", NAME)
    refused(hosts.corral, *words, "--disk=vdb", "--discard", match="add --yes")
    hosts.corral(*words, "--disk=vdb", "--discard", "--yes")
    assert listed(hosts).keys() == before
    start_and_read(hosts, 7, raw=6)


def snapshots_outlast_the_protection(hosts):
    until("the end of all warnings", lambda: "GUEST_" not in health(hosts))
    hosts.corral("guest", "unprotect", NAME)
    for name in listed(hosts):
        hosts.corral("snapshot", "delete", "--yes", NAME, name)
    for directory in (hosts.datastore(1), disks(hosts)[1].parent):
        assert {each.name for each in directory.glob(".snapshots/*/*")} == {"lock"}, "SNAP-1"


STEPS = (
    prepare, a_deleted_disk_is_restored, a_quota_needs_room_for_one_state_only, a_second_guest_runs_beside_its_original,
    a_paused_guest_stays_paused_and_one_that_a_killed_service_has_paused_goes_on,
    an_image_that_has_become_a_backing_file_is_not_replaced, another_host_completes_a_restore,
    one_disk_is_restored, snapshots_outlast_the_protection,
)  # fmt: skip


if __name__ == "__main__":
    play(sys.argv[1], STEPS, sys.argv[2:])
