"""Datastores and the whole cluster on three machines with sshd, which look like hosts of Proxmox VE with libvirt. The
tests build on each other. With KILL=1, each command that must succeed is killed after each of its steps."""

import json
import os
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.integration import machines
from tests.integration.machines import Machines
from tests.support import manual, proxmox
from tests.support.killing import KILLED
from tests.support.real.stories import until

CORRAL = Path(sys.executable).with_name("corral")
NAMES = ("alpha", "beta", "gamma")
LINK = f"{machines.BY_ID}/wwn-0x5002"
LIBVIRT = """
mkdir -p /etc/libvirt
printf '#dynamic_ownership = 1\\nshared_filesystems = [\\n  "/nfs"\\n]\\n' > /etc/libvirt/qemu.conf
cd /usr/local/sbin
printf '#!/bin/sh\\necho libvirtd \\\\(libvirt\\\\) 11.3.0\\n' | tee libvirtd > virtqemud
chmod +x libvirtd virtqemud
"""
NO_RESTART = "printf '[Service]\\nRestart=no\\n' >> /etc/systemd/system/corrald.service; systemctl daemon-reload"
TOKEN = """/opt/corral/bin/python3 -c '
import corral
with corral.sync.connect() as cluster, cluster.lockspace("tokens").lock("one") as held:
    print(held.token)'"""

pytestmark = [
    pytest.mark.slow,
    pytest.mark.rare,
    pytest.mark.root,
    pytest.mark.fuse,
    pytest.mark.skipif(bool(machines.missing()), reason=machines.missing() or "none"),
    pytest.mark.skipif(not machines.have_systemd(), reason="needs systemd in a control group of its own"),
]


class Site:
    def __init__(self, directory: Path, here: Machines, devices: list[str]) -> None:
        self.directory, self.run, self.here, self.devices = directory, here.run, here, devices

    def corral(self, words: str, status: int = 0) -> str:
        is_killed = os.environ.get("KILL") and not status and "remove" not in words  # Its last run finds no datastore.
        done = self.here.operator(*(KILLED if is_killed else [CORRAL]), *words.split(), directory=self.directory)
        assert done.returncode == status, done.stdout + done.stderr
        return done.stdout + done.stderr

    def from_page(self, page: str, words: str, more: str = "") -> str:
        assert f"corral {words}\n" in manual.page(page).read_text()
        return self.corral(f"{words} {more}")

    def mounted(self, name: str) -> list[str]:
        return sorted(self.run(name, "awk '$3 ~ /^fuse.*corral$/ {print $2}' /proc/mounts").split())


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    directory = tmp_path_factory.mktemp("machines")
    with ExitStack() as stack:
        devices = [stack.enter_context(machines.loop_device(directory / f"{number}.img")) for number in (1, 2)]
        here = Machines(directory, NAMES, *(Path(each).name for each in devices), managed=True)
        stack.callback(here.close)
        here.provide_corral(*NAMES)
        hosts = {name: [here.network.host(node)] for node, name in enumerate(NAMES, 1)}
        for name in NAMES:
            here.run(name, proxmox.disguise(hosts) + LIBVIRT)
        yield Site(directory, here, devices)


def test_init_prepares_the_hosts_for_guests(site):
    init = f"init home --ssh alpha --ssh beta --ssh gamma --ssh-config {site.here.config} --device {site.devices[0]}"
    preview = site.corral(f"{init} --dry-run")
    for words in (
        "dynamic_ownership = 0",
        "install-mount-helper",
        "lost=kill",
        "pvesm add corral data --path /srv/data",
    ):
        assert words in preview
    assert "no longer changes the owners" in site.corral(init)
    storages = site.run("alpha", "cat /etc/pve/storage.cfg")
    assert storages.startswith("corral: data\n\tpath /srv/data\n")
    for name in NAMES:
        site.run(name, f"printf %s '{storages}' > /etc/pve/storage.cfg")  # Proxmox shares this file.
        settings = site.run(name, "grep -v '^#' /etc/libvirt/qemu.conf")
        assert settings == 'shared_filesystems = [\n  "/nfs", "/srv/data"\n]\ndynamic_ownership = 0\n'
        (line,) = site.run(name, "cat /etc/fstab").splitlines()
        assert {"lost=kill", "x-systemd.before=corral-datastores.target"} < {*line.split()[3].split(",")}
        order = "systemctl is-enabled corral-datastores; systemctl is-active corral-datastores.target"
        assert site.run(name, order) == "enabled\nactive\n"
    assert "nothing was changed" in site.corral(init)
    site.run("alpha", "echo hello > /srv/data/greeting")


def test_a_lun_that_the_hosts_see_differently_is_refused(site):
    site.run("alpha", f"ln -s {site.devices[1]} {LINK}")
    site.run("beta", f"ln -s {site.devices[1]} {LINK}")
    errors = site.corral(f"datastore add {LINK} --name vms", 1)
    assert f"gamma: {LINK} cannot be read" in errors
    with machines.loop_device(site.directory / "other.img") as other:
        site.run("gamma", f"mknod {LINK} b 7 {other.removeprefix('/dev/loop')}")
        assert "is not the same disk on alpha and gamma" in site.corral(f"datastore add {LINK} --name vms", 1)
    site.run("gamma", f"ln -sf {site.devices[1]} {LINK}")
    with open(site.devices[1], "rb") as disk:
        assert not any(disk.read(1 << 20)), "HOST-6"
    site.run("beta", "mkdir /srv/vms; touch /srv/vms/old")
    assert "which a mount would hide" in site.corral(f"datastore add {LINK} --name vms", 1)
    site.run("beta", "rm /srv/vms/old; ln -s /srv /pool")
    assert "by its real path, /srv/vms" in site.corral(f"datastore add {LINK} --name vms --mount /pool/vms/", 1)


def test_a_host_that_was_away_catches_up(site):
    site.run("gamma", "systemctl stop corrald")
    assert f"on {LINK} is mounted on 2 of 3" in site.corral(f"datastore add {site.devices[1]} --name vms")
    site.run("gamma", "systemctl start corrald")
    until(lambda: "/srv/vms" in site.mounted("gamma"), "the mount of the new datastore", 120)
    until(lambda: "/srv/vms" in site.run("gamma", "cat /etc/libvirt/qemu.conf"), "the setting of libvirt", 120)
    site.run("gamma", "echo kept > /srv/vms/file; umount /srv/vms; systemctl stop corrald")
    site.from_page("datastores.md", "datastore remove vms", "--yes")
    assert "vms" not in site.run("alpha", "cat /etc/pve/storage.cfg /etc/fstab")
    site.run("gamma", "systemctl start corrald")
    until(lambda: "vms" not in site.run("gamma", "cat /etc/fstab"), "the removal of the line", 120)
    site.corral(f"datastore add {LINK} --name vms")
    assert site.run("beta", "cat /srv/vms/file") == "kept\n"


def test_the_whole_cluster_stops_and_starts(site):
    site.from_page("datastores.md", "datastore stop vms")
    site.from_page("start-and-stop.md", "cluster stop", "--yes")
    assert [site.run(name, "pgrep -x corrald; true") + str(site.mounted(name)) for name in NAMES] == ["[]"] * 3
    site.from_page("start-and-stop.md", "cluster start")
    assert [site.mounted(name) for name in NAMES] == [["/srv/data"]] * 3
    site.run("alpha", "pvesm remove vms")
    site.from_page("datastores.md", "datastore start vms")
    assert "corral: vms" in site.run("alpha", "cat /etc/pve/storage.cfg")
    assert [site.mounted(name) for name in NAMES] == [["/srv/data", "/srv/vms"]] * 3


def test_a_survivor_takes_over_and_the_old_majority_cannot_mount(site):
    """HOST-7, without reservations."""
    assert "has a quorum" in site.corral("cluster takeover alpha --yes", 3)
    site.run("beta", "echo synced > /srv/vms/last; sync /srv/vms")
    token = int(site.run("beta", TOKEN))
    for name in NAMES[1:]:
        site.run(name, f"{NO_RESTART}; pkill -STOP -f 'opt/[c]orral'")
    until(lambda: "NO_QUORUM" in site.run("alpha", "sleep 4; corral health; true"), "the loss of the quorum")
    assert "still runs" in site.corral("cluster takeover alpha --yes", 1)
    for name in NAMES[1:]:
        site.run(name, "pkill -KILL -f 'opt/[c]orral'; sleep 1; umount -i -l /srv/data /srv/vms")
    assert "2 (beta), 3 (gamma)? There is no terminal" in site.corral("cluster takeover alpha", 2)
    site.run("alpha", f"mv {LINK} {LINK}.away")
    assert f"{LINK} is not taken over" in site.corral("cluster takeover alpha --yes", 1)
    assert site.mounted("alpha") == ["/srv/data"]
    site.run("alpha", f"mv {LINK}.away {LINK}")
    for _ in range(2):
        assert "goes on with alpha" in site.from_page("majority-lost.md", "cluster takeover alpha", "--yes")
    assert site.run("alpha", "cat /srv/data/greeting /srv/vms/last") == "hello\nsynced\n"
    assert int(site.run("alpha", TOKEN)) > token, "DLM-2"
    for name in NAMES[1:]:
        site.run(name, "systemctl start corrald")
    until(
        lambda: json.loads(site.run("beta", "sleep 2; corral cman status --json; true"))["quorate"], "the old majority"
    )
    site.run("beta", "timeout 60 sh -c 'until corral fence ack alpha; do sleep 1; done'")
    assert "another cluster" in site.run("beta", "! mount /srv/vms 2>&1")
    site.corral("cluster stop --yes")
    assert "another cluster" in site.run("beta", "! mount /srv/vms 2>&1")
    site.corral("cluster start")
    site.run("alpha", "echo more > /srv/vms/last; sync /srv/vms")
    for name in NAMES[1:]:
        site.run(name, "systemctl stop corrald")


def test_destroy_leaves_the_files(site):
    assert "alpha: disable corrald" in site.corral("cluster destroy --dry-run")
    site.from_page("uninstall.md", "cluster destroy", "--yes")
    left = "ls -d /etc/corral /var/lib/corral; grep '^[^#]' /etc/fstab /etc/pve/storage.cfg; pgrep -x corrald; true"
    assert site.run("alpha", left) == ""
    assert site.run("alpha", "rmdir /srv/data /srv/vms && find /etc/systemd -name 'corral-datastores*'") == ""
    assert site.run("alpha", f"mount -t corral -o ro,norecovery {LINK} /mnt; cat /mnt/last; umount /mnt") == "more\n"
    site.corral("cluster destroy --yes")
