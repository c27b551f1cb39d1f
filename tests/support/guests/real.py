"""Guests without an operating system, for the hosts of `corral demo --ha`. Their QEMU starts fast, and is idle."""

import subprocess
from xml.sax.saxutils import escape

from corral.localcluster.demo.ha.machine import PLACE


def define(hosts, node, name, directory, devices="", os_part="", mebibytes=16):
    """Defines a guest whose image is DIRECTORY/disk on the datastore, and returns the path of its XML."""
    (hosts.datastore(node) / directory).mkdir(exist_ok=True)
    hosts.run("qemu-img", "create", "-f", "qcow2", str(hosts.datastore(node) / directory / "disk"), "8M")
    (path := hosts.directory / f"{directory}.xml").write_text(f"""
        <domain type='qemu'><name>{escape(name)}</name><memory unit='MiB'>{mebibytes}</memory>
        <os><type arch='x86_64'>hvm</type>{os_part}</os><features><acpi/></features><devices>
        <disk type='file'><driver type='qcow2' cache='none'/><source file='{PLACE}/{directory}/disk'/>
        <target dev='vda' bus='virtio'/></disk>
        <memballoon model='none'/><controller type='usb' model='none'/>{devices}</devices></domain>""")
    hosts.virsh(node, "define", str(path))
    return path


def processes(hosts, node, pattern):
    """Returns the pids of the processes of a host whose command line matches, oldest first."""
    first = subprocess.getoutput(f"pgrep --parent {hosts.machines[node].pid}")
    found = subprocess.run(["pgrep", "--ns", first, "--nslist", "pid", "--full", pattern], stdout=-1, text=True)
    return [int(pid) for pid in found.stdout.split()]


def qemu_of(hosts, node, directory):
    return next(iter(processes(hosts, node, f"^\\S*qemu-system.*{PLACE}/{directory}/disk")), None)
