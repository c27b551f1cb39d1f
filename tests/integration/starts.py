"""Holds the checks of a host against real starts, on one libvirt daemon without a cluster.

    unshare --mount --net --uts --pid --kill-child --mount-proc python -m tests.integration.starts DIRECTORY

The definitions that must fail come from the elements of libvirt's schema that refer to the host.
"""

import asyncio
import os
import socket
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

from corral import ClusterError
from corral.guests.adapters import needs, pools
from corral.guests.adapters.hypervisor import Hypervisor
from corral.guests.pure.recording import for_restart
from corral.localcluster.demo.ha.hosts import run, until
from corral.localcluster.demo.ha.machine import FILES, PLACE
from corral.snapshots.definition import parse
from tests.support.guests.made import MADE, UUID, made_by_virt_install

PORT = 5999
NETWORK = """ip link set lo up; ip link add br0 up type bridge
mkdir /run/sys; mount -t sysfs none /run/sys
mount --rbind /sys/fs/cgroup /run/sys/fs/cgroup; mount --rbind /run/sys /sys"""
QEMU = "<q:commandline xmlns:q='http://libvirt.org/schemas/domain/qemu/1.0'>{}</q:commandline>"
NIC = "<interface type='{}'>{}<model type='virtio'/></interface>"
DISK = "<disk type='{}'><driver type='raw'/><source {}/><target dev='vdb' bus='virtio'/><readonly/></disk>"
MEDIUM = "<disk type='{}' device='cdrom'><driver type='raw'/><source {}/><target dev='hdc'/></disk>"
LAN = NIC.format("network", "<source network='lan'/>")
FLASH = "<loader type='pflash' readonly='yes'>/usr/share/OVMF/OVMF_CODE_4M.fd</loader>"


def guest(devices="", system="", top="", kind="qemu", machine="pc"):
    return f"""<domain type='{kind}'><name>g</name><uuid>{UUID}</uuid><memory unit='MiB'>16</memory>{top}
        <os><type arch='x86_64' machine='{machine}'>hvm</type>{system}</os><features><acpi/></features>
        <devices><memballoon model='none'/><controller type='usb' model='none'/>{devices}</devices></domain>"""


def arguments(*words):
    return guest(top=QEMU.format("".join(f"<q:arg value='{each}'/>" for each in words)))


FAILING = {
    "machine type": guest(machine="pc-i440fx-99.0"),
    "emulator": guest("<emulator>/opt/qemu</emulator>"),
    "CPU model": guest(top="<cpu mode='custom' check='partial'><model fallback='forbid'>Future</model></cpu>"),
    "CPU of the host": guest(top="<cpu mode='host-passthrough'/>"),
    "huge pages": guest(top="<memoryBacking><hugepages><page size='16' unit='M'/></hugepages></memoryBacking>"),
    "free huge pages": guest(
        top="<memoryBacking><hugepages><page size='2048'/></hugepages><source type='memfd'/></memoryBacking>"
    ).replace("unit='MiB'>16<", f"unit='KiB'>{(int(Path('/proc/sys/vm/nr_hugepages').read_text()) + 8) * 2048}<"),
    "NUMA node": guest(top="<numatune><memory mode='strict' nodeset='63'/></numatune>"),
    "pinned CPU": guest(top="<vcpu cpuset='1000'>1</vcpu>"),
    "encrypted memory": guest(top="<launchSecurity type='sev'><policy>0x0003</policy></launchSecurity>"),
    "security model": guest(top="<seclabel type='dynamic' model='selinux'/>"),
    "firmware": guest(system="<loader type='rom'>/opt/bios.bin</loader>"),
    "NVRAM template": guest(system=f"{FLASH}<nvram template='/opt/vars.fd'>{PLACE}/new.fd</nvram>"),
    "kernel": guest(system="<kernel>/opt/vmlinuz</kernel>"),
    "ACPI table": guest(system="<acpi><table type='slic'>/opt/slic.bin</table></acpi>"),
    "file for the firmware": guest(top="<sysinfo type='fwcfg'><entry name='opt/a/b' file='/opt/ignition'/></sysinfo>"),
    "path as an argument": arguments("-readconfig", "/opt/qemu.cfg"),
    "path in an argument": arguments("-acpitable", "file=/opt/table,sig=SLIC"),
    "socket in an argument": arguments("-qmp", "unix:/opt/none/qmp,server=on,wait=off"),
    "unknown argument": arguments("-future"),
    "read-only disk": guest(DISK.format("file", "file='/opt/tools.img'")),
    "block device": guest(DISK.format("block", "dev='/dev/sdzz'")),
    "pool": guest(DISK.format("volume", "pool='absent' volume='a'")),
    "shared directory": guest("<filesystem><source dir='/opt/share'/><target dir='/a'/><readonly/></filesystem>"),
    "network": guest(NIC.format("network", "<source network='absent'/>")),
    "bridge": guest(NIC.format("bridge", "<source bridge='br7'/>")),
    "macvtap": guest(NIC.format("direct", "<source dev='eth7' mode='bridge'/>")),
    "filter": guest(NIC.format("bridge", "<source bridge='br0'/><filterref filter='absent'/>")),
    "ROM": guest(NIC.format("user", "<rom file='/opt/pxe.rom'/>")),
    "script": guest(NIC.format("ethernet", "<script path='/opt/ifup'/>")),
    "vhost-user": guest(NIC.format("vhostuser", "<source type='unix' path='/opt/none/port' mode='server'/>")),
    "port of a tunnel": guest(NIC.format("server", f"<source address='127.0.0.1' port='{PORT}'/>")),
    "serial file": guest("<serial type='file'><source path='/opt/none/log'/></serial>"),
    "serial log": guest("<serial type='pty'><log file='/opt/none/log'/></serial>"),
    "serial socket": guest("<serial type='unix'><source mode='connect' path='/run/absent'/></serial>"),
    "serial port": guest(f"<serial type='tcp'><source mode='bind' host='127.0.0.1' service='{PORT}'/></serial>"),
    "serial device": guest("<serial type='dev'><source path='/dev/ttyUSB77'/></serial>"),
    "input device": guest("<input type='evdev'><source dev='/dev/input/event77'/></input>"),
    "random numbers": guest("<rng model='virtio'><backend model='random'>/dev/absent</backend></rng>"),
    "TPM of the host": guest("<tpm><backend type='passthrough'><device path='/dev/tpm7'/></backend></tpm>"),
    "memory server": guest("<shmem name='a'><model type='ivshmem-doorbell'/><server path='/run/absent'/></shmem>"),
    "VNC address": guest("<graphics type='vnc' autoport='yes' listen='192.0.2.1'/>"),
    "VNC port": guest(f"<graphics type='vnc' port='{PORT}' autoport='no'/>"),
    "VNC socket": guest("<graphics type='vnc' socket='/opt/none/vnc'/>"),
    "render node": guest("<graphics type='egl-headless'><gl rendernode='/dev/dri/renderD177'/></graphics>"),
    "PCI device": guest("<hostdev type='pci'><source><address bus='0x77' slot='0' function='0'/></source></hostdev>"),
}
MISSED = {"unknown argument"}  # Only QEMU itself can judge that.
STARTING = {
    "network": guest(LAN),
    "bridge": guest(NIC.format("bridge", "<source bridge='br0'/>")),
    "pinned CPU": guest(top=f"<vcpu cpuset='{min(os.sched_getaffinity(0))}'>1</vcpu>"),
    "texts with slashes": guest(
        f"<graphics type='vnc' port='{PORT - 1}' listen='127.0.0.1' passwd='/a'/>"
        f"<filesystem><source dir='{PLACE}'/><target dir='/absent'/><readonly/></filesystem>",
        top="<description>/absent</description><sysinfo type='fwcfg'><entry name='opt/a/b'>/absent</entry></sysinfo>",
    ),
    "files that QEMU creates": guest(
        "<serial type='file'><source path='/run/serial'/><log file='/run/log'/></serial>"
        "<serial type='unix'><source mode='bind' path='/run/socket'/></serial>"
    ),
    "socket in an argument": arguments("-qmp", "unix:/run/qmp,server=on,wait=off"),
    "missing CD": guest(MEDIUM.format("file", "file='/opt/tools.iso'")),
    "missing drive": guest(MEDIUM.format("block", "dev='/dev/sr77'")),
    "CD in a missing pool": guest(MEDIUM.format("volume", "pool='absent' volume='a'")),
}


def virsh(*words, xml=""):
    Path("/run/given.xml").write_text(xml)
    return run("virsh", "--connect", "qemu:///system", *words, *["/run/given.xml"] * bool(xml))


def prepare(directory):
    os.chdir(directory)
    (data := Path(directory, "data")).mkdir()
    subprocess.run(["sh", "-ec", FILES, "sh", "1", data, "16501"], check=True)
    run("sh", "-ec", NETWORK)
    subprocess.Popen(["libvirtd"], stderr=(data / "libvirtd.log").open("w"))
    until("libvirt", Path("/run/libvirt/libvirt-sock").exists)
    virsh("net-create", xml="<network><name>lan</name><forward mode='bridge'/><bridge name='br0'/></network>")
    for name in ("web.qcow2", "second"):
        run("qemu-img", "create", "-f", "qcow2", f"{PLACE}/{name}", "8M")
    virsh("pool-define-as", "data", "dir", "--target", str(PLACE))
    virsh("pool-start", "data")


async def judged(host, xml):
    """Returns the reasons of the checks, and the error of a start as the service makes it."""
    known = parse(xml)
    reasons = (await host.lacks([known]))[known.uuid][0] + needs.unmet([known], ())[known.uuid]
    reasons += filter(None, [await host.command_error(xml)])
    try:
        await host.define(xml)
        await host.start(known.uuid, from_disk=True)
    except ClusterError as error:
        return reasons, str(error)
    finally:
        with suppress(ClusterError), host.domain(known.uuid) as domain:
            with suppress(host.libvirt.libvirtError):
                domain.destroy()
            domain.undefineFlags(host.libvirt.VIR_DOMAIN_UNDEFINE_NVRAM)
    return reasons, ""


async def the_checks_agree_with_the_starts(host):
    wrong = []
    starting = STARTING | {name: made_by_virt_install(name) for name in MADE}
    for cases in (FAILING, starting):
        for name, xml in cases.items():
            reasons, error = await judged(host, xml)
            print(f"{name}: {reasons}, and the start: {error[-150:]!r}")
            wrong += [name] * ((bool(reasons) != (name in MISSED), bool(error)) != (cases is FAILING,) * 2)
    assert not wrong, wrong


async def the_checks_run_no_script(host):
    assert not await host.command_error(guest(NIC.format("ethernet", "<script path='/bin/false'/>")))


async def a_record_has_the_running_disks_and_nothing_else_of_the_host(host):
    """An edit has given the address of the hot-plugged controller to another device."""
    volume = (
        "<disk type='volume'><driver type='qcow2'/><source pool='data' volume='web.qcow2'/><target dev='vda'/></disk>"
    )
    await host.define(guest(LAN + volume, top="<cpu mode='host-model'/>"))
    await host.start(UUID, from_disk=True)
    await host.define(pools.resolved((await host.copies({UUID: "g"}))[UUID].stored).xml)
    virsh("attach-device", "g", "--config", xml="<watchdog model='i6300esb'/>")
    virsh("attach-device", "g", xml="<controller type='scsi' model='virtio-scsi'/>")
    virsh("attach-disk", "g", f"{PLACE}/second", "sda", "--targetbus", "scsi", "--subdriver", "qcow2")
    live, stored, *_ = (await host.copies({UUID: "g"}))[UUID]
    new = for_restart(live, stored)
    assert (new.disks, new.obstacle) == ({"vda": f"{PLACE}/web.qcow2", "sda": f"{PLACE}/second"}, "")
    assert ["br0" in each.xml for each in (live, new, await host.portable(UUID))] == [True, False, False]
    assert all(each in new.xml for each in ("host-model", "virtio-scsi", "i6300esb"))
    await host.stop(UUID, force=True)
    virsh("pool-destroy", "data")
    assert await judged(host, new.xml) == ([], "")


async def main():
    host = Hypervisor("qemu:///system", lambda *_: None)
    await host.domains()
    with socket.create_server(("0.0.0.0", PORT)):
        await the_checks_agree_with_the_starts(host)
    await the_checks_run_no_script(host)
    await a_record_has_the_running_disks_and_nothing_else_of_the_host(host)
    print("all steps have passed")


if __name__ == "__main__":
    assert os.getpid() == 1, "it needs namespaces of its own"
    if child := os.fork():  # libvirt waits until the first process has reaped an ended QEMU.
        while (ended := os.wait())[0] != child:
            pass
        sys.exit(bool(ended[1]))
    prepare(sys.argv[1])
    asyncio.run(main())
