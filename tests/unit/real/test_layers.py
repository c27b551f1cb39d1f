"""The layers between a device and its shared disk, in a stand-in of sysfs (DISK-10, FENCE-29)."""

import pytest

from corral.real.disk import layers
from corral.real.disk.blockdevices import device_at
from tests.support.plants.beside import caught_by
from tests.support.real.arrays import Host, Lun


@pytest.fixture
def host(tmp_path, monkeypatch):
    """A host whose dmsetup prints the table that is the name of the device."""
    (tmp_path / "dmsetup").write_text('#!/bin/sh\n[ "$3" != broken ] && printf "0 8 linear 8:1 0\\n8 8 %s x\\n" "$3"\n')
    (tmp_path / "dmsetup").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    return Host(tmp_path / "sys")


def state_of(host, *stack):
    """Returns the verdict on a partition of these devices, of which the first lies on a multipath device."""
    host.multipath(Lun())
    below = "dm-9002"
    for name, attributes in stack:
        host.add_device(name, attributes, [below])
        below = name
    number = host.add_device("part1", {"partition": 1}, parent=f"virtual/{below}")
    return layers.host_state(host.sysfs, device_at(host.sysfs, number))


def mapping(target):
    return f"dm-{target}", {"dm/name": target}


def test_layers_without_state_are_accepted(host):
    assert not state_of(host, ("md1", {"md/level": "raid0"}), mapping("crypt"), mapping("striped"))


@pytest.mark.parametrize(
    ("layer", "words"),
    [
        (("md1", {"md/level": "raid1"}), "/dev/md1 is a software RAID (raid1)"),
        (("bcache0", {}), "/dev/bcache0 is a cache"),
        (("other0", {}), "an unknown kind of layer"),
        *((mapping(each), f"/dev/mapper/{each} is a mapping of the type") for each in ("thin", "snapshot", "raid")),
    ],
)
def test_a_layer_with_state_is_named(host, layer, words):
    assert words in state_of(host, layer, mapping("linear"))


def test_a_cache_is_found_below_a_plain_volume(host):
    assert "of the type writecache" in state_of(host, mapping("writecache"), mapping("linear"))


@caught_by("DISK-10", test_a_cache_is_found_below_a_plain_volume)
def test_plant_every_mapping_counts_as_linear(patch):
    patch.setattr(layers, "mapping_targets", lambda _device: ["linear"])


def test_the_local_disk_below_drbd_may_be_anything(host):
    assert not state_of(host, ("md1", {"md/level": "raid1"}), ("drbd0", {}))


def test_a_table_that_cannot_be_read_is_not_taken_for_plain(host):
    with pytest.raises(OSError, match="dmsetup table broken"):
        state_of(host, mapping("broken"))


def beyond_reset(host, number, cpuinfo="flags\t\t: fpu hypervisor sse\n"):
    host.set({"cpuinfo": cpuinfo})
    return layers.beyond_reset(number, host.sysfs, host.sysfs / "cpuinfo")


def test_a_guest_must_reach_its_disk_by_its_own_network(host):
    assert not beyond_reset(host, host.multipath(Lun()))
    assert not beyond_reset(host, host.add_device("nvme1n1", {"device/nvme1/transport": "tcp"}))
    assert "/dev/nvme2n1 that waits" in beyond_reset(host, host.add_device("nvme2n1", {"device/transport": "pcie"}))
    host.add_device("sdb", parent="pci0/host1")
    assert "/dev/sdb that waits" in beyond_reset(host, host.add_device("dm-1", {"dm/uuid": "mpath-1"}, ["sdb"]))


@caught_by("FENCE-29", test_a_guest_must_reach_its_disk_by_its_own_network)
def test_plant_only_virtio_counts_as_virtual(patch):
    patch.setattr(layers, "_is_guest", lambda *_: False)


def test_a_virtual_machine_is_known_by_its_processor_its_firmware_or_its_disk(host):
    disk, bare, arm = host.add_device("sdb", parent="pci0/host1"), "flags : fpu sse\n", "Features : fp\n"
    assert not beyond_reset(host, disk, bare)
    assert not beyond_reset(host, disk, arm)
    assert not beyond_reset(host, 0), "an image file is on no shared disk"
    assert beyond_reset(host, host.add_device("vda", parent="pci0/virtio2/block"), bare)
    host.set({"class/dmi/id/sys_vendor": "QEMU"})
    assert beyond_reset(host, disk, arm)
    host.set({"hypervisor/type": "xen", "hypervisor/uuid": "00000000-0000-0000-0000-000000000000"})
    assert not beyond_reset(host, disk), "this domain has the real hardware"
