"""Guests of virt-install on three hosts with systemd, through a host failure, a patch day and a shutdown of all hosts.

libvirt runs under the units of Debian's packages, with libvirt-guests. The hosts really shut down and boot. Each guest
keeps a diary on its disks, with "b" for a boot and "s" for a clean shutdown. The tests build on each other.

web    has a BIOS, a disk in a pool, a hot-plugged disk, and a seed of cloud-init
win    has UEFI and a TPM, whose states are on the datastore
desk   has a CD of its first host
nas    has UEFI with the NVRAM that libvirt makes by default, so it is tied to its host
plain  is not protected, and has the temporary seed of --cloud-init
"""

import json
import re
import shutil
import sys
import time
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest

from corral.guests import EVACUATION_S
from tests.integration import machines
from tests.integration.machines import Machines
from tests.support import builds, manual
from tests.support.forms import sized
from tests.support.guests import diaries
from tests.support.real import stories

NAMES = ("alpha", "beta", "gamma")
CORRAL = Path(sys.executable).with_name("corral")
PACKAGES = ("libvirt-daemon-system", "libvirt-daemon-system-systemd")
TOOLS = ("libvirtd", "virt-install", "xorrisofs", "swtpm_setup", "gcc", "gettext", "apt-get")
IMAGES = "/srv/data/images"
SEED = f"{IMAGES}/seed.iso"
LUN = "/lun"  # In a container, systemd ignores each line of /etc/fstab with a device below /dev.
OUTPUT = "/var/log/libvirt/qemu/{}.out"
WAIT_SECONDS = EVACUATION_S + 120
PAUSE_SECONDS = sized(2, 0)  # Most looks start a command of corral.
TIED = ("GUEST_NOT_PROTECTED", "'nas' would not be restarted")
HAS_CD = ("GUEST_CANNOT_MIGRATE", "'desk' would fail to migrate")

# The standard input has the files of the packages. The settings of qemu.conf are those that a container needs.
HOST = f"""
set -e
tar -C / --keep-directory-symlink -xf -
ln -s {{device}} {LUN}
ln -sf {CORRAL} /usr/local/bin/corral
getent passwd libvirt-qemu || useradd --system --user-group libvirt-qemu
printf '%s\\n' 'security_driver = "none"' 'cgroup_controllers = []' 'namespaces = []' 'max_core = 0' \\
    >> /etc/libvirt/qemu.conf
echo "host_uuid = \\"$(cat /proc/sys/kernel/random/uuid)\\"" >> /etc/libvirt/libvirtd.conf
printf '%s\\n' ON_SHUTDOWN=shutdown PARALLEL_SHUTDOWN=20 >> /etc/default/libvirt-guests
mkdir -p ~/.ssh /var/log/journal /var/lib/libvirt/swtpm
printf '%s\\n' 'Port {machines.PORT}' 'IdentityFile ~/key' 'StrictHostKeyChecking accept-new' > ~/.ssh/config
echo '<network><name>lan</name><forward mode="bridge"/><bridge name="{{bridge}}"/></network>' \\
    | install -D /dev/stdin /etc/libvirt/qemu/networks/lan.xml
mkdir -p /etc/libvirt/qemu/networks/autostart
ln -s ../lan.xml /etc/libvirt/qemu/networks/autostart
# The scopes of the guests would set this order. libvirt makes none here, because control groups have no controllers.
printf '[Unit]\\nBefore=virt-guest-shutdown.target\\n' \\
    | install -D -m 644 /dev/stdin /etc/systemd/system/libvirtd.service.d/scopes.conf
# An emulated guest with a TPM boots in half the time with the smaller build of OVMF, if the host has that.
[ ! -e /usr/share/OVMF/OVMF_CODE.fd ] || sed -i s/_4M//g /usr/share/qemu/firmware/60-edk2-x86_64.json
ip link add {{bridge}} up type bridge
systemctl daemon-reload
systemctl enable --quiet --now --no-block remote-fs.target libvirtd libvirt-guests
"""
SHARE_TPM = """
mkdir -p /srv/data/tpm
echo {} >> /etc/fstab
systemctl daemon-reload
mount /var/lib/libvirt/swtpm
"""
INSTALL = (
    "virt-install --name {} --import --osinfo debian11 --virt-type qemu --vcpus 1 --graphics none --noautoconsole "
    f"--controller usb,model=none --network network=lan --serial file,path={OUTPUT}"
)
DISK = "bus=virtio,cache=none"
UEFI = "--memory 128 --boot firmware=efi,firmware.feature0.name=secure-boot,firmware.feature0.enabled=no"

pytestmark = [
    pytest.mark.slow,
    pytest.mark.rare,
    pytest.mark.root,
    pytest.mark.fuse,
    pytest.mark.timeout(1200),
    pytest.mark.skipif(bool(machines.missing()), reason=machines.missing() or "none"),
    pytest.mark.skipif(not machines.have_systemd(), reason="needs systemd in a control group of its own"),
    pytest.mark.skipif(not all(map(shutil.which, TOOLS)), reason=f"needs {', '.join(TOOLS)}"),
]


class Site:
    def __init__(self, here, images):
        self.here, self.images = here, images

    def run(self, name, script):
        return self.here.run(name, f"set -e\n{script}")

    def refusal(self, name, command):
        return self.run(name, f"if {command} 2>&1; then exit 1; fi")

    def until(self, condition, what):
        try:
            return stories.until(lambda: condition() or time.sleep(PAUSE_SECONDS), what, WAIT_SECONDS)
        except AssertionError as error:
            script = "corral health; corral guest list; systemctl list-jobs; journalctl -n 20 -u 'corral*'; true"
            for name in (each for each in NAMES if not self.here.is_off(each)):
                with suppress(AssertionError):  # A host that shuts down has no sshd.
                    error.add_note(f"{name}:\n{self.here.run(name, script)}")
            raise

    def add_image(self, name, image, kind):
        self.here.pipe(name, f"install -o libvirt-qemu -m 600 /dev/stdin {IMAGES}/{image}.qcow2", self.images[kind])

    def install(self, name, guest, kind, options):
        self.add_image(name, guest, kind)
        self.run(name, f"{INSTALL.format(guest, guest)} --disk {IMAGES}/{guest}.qcow2,{DISK} {options}")

    def homes(self):
        """Returns the host of each protected guest that runs. Before corrald has started, the JSON has an error."""
        guests = json.loads(self.run("alpha", "corral guest list --json || true")).get("guests", ())
        return {each["name"]: NAMES[each["node"] - 1] for each in guests if each["state"] == "running"}

    def checks(self):
        """Returns the code and the cause of each check of `corral health` that fails."""
        checks = json.loads(self.run("alpha", "corral health --json || true"))["checks"]
        return [(each["code"], each["cause"]) for each in checks]

    def health_says(self, *expected):
        """Waits until health has one warning about guests for each pair of a code and some words, and no other."""

        def agrees():
            found = [(code, cause) for code, cause in self.checks() if code.startswith(("GUEST", "NOT_CHECKED"))]
            return len(found) == len(expected) and all(
                any(code == each and words in cause for each, cause in found) for code, words in expected
            )

        self.until(agrees, f"the warnings {expected}")

    def status_says(self, words):
        self.until(lambda: words in self.run("alpha", "corral status || true"), words)

    def has_booted(self, guest, *diaries, host=None):
        """Waits until a guest has printed its diaries, and checks them. Only an unprotected guest needs its `host`."""

        def runs_on():
            """After a boot, the record may still name the former host."""
            home = host or self.homes().get(guest)
            return home and guest in self.run(home, "virsh list --name --state-running || true").split() and home

        host = self.until(runs_on, f"the QEMU of {guest}")

        def printed():
            lines = re.findall(r"^(\w+:\S*)\n", self.run(host, f"cat -v {OUTPUT.format(guest)}"), re.MULTILINE)
            return len(lines) >= len(diaries) and lines

        assert self.until(printed, f"the boot of {guest}") == list(diaries), guest

    def shut_down(self, name):
        """The timer lets the command of ssh end before its sshd does."""
        self.run(name, "systemd-run --quiet --on-active=2 --timer-property=AccuracySec=1ms systemctl poweroff")

    def are_off(self, *names):
        self.until(lambda: all(map(self.here.is_off, names)), f"the end of the shutdown of {names}")


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    directory = tmp_path_factory.mktemp("machines")
    with ExitStack() as stack:
        yield make_site(stack, directory)


def make_site(stack, directory):
    """Returns hosts that `corral init` has set up. They share the states of TPMs as the manual describes it."""
    device = stack.enter_context(machines.loop_device(directory / "lun.img", 512 << 20))
    here = Machines(directory, NAMES, Path(device).name, managed=True)
    stack.callback(here.close)
    for name in NAMES:
        here.pipe(name, "install -m 600 /dev/stdin ~/key", (directory / "key").read_bytes())
        here.pipe(name, HOST.format(device=device, bridge=f"br-{name}"), builds.debian_files(*PACKAGES).read_bytes())
    ssh = [word for name in NAMES for word in ("--ssh", name)]
    options = "--prefix", sys.prefix, "--device", LUN, "--fence-by", "manual", "--detect", "10"
    done = here.operator(CORRAL, "init", "home", *ssh, "--ssh-config", here.config, *options, directory=directory)
    assert done.returncode == 0, done.stdout + done.stderr
    site = Site(here, diaries.build(directory))
    (line,) = re.findall("^/srv/data/tpm .*", manual.page("migration.md").read_text(), re.MULTILINE)
    for name in NAMES:
        site.run(name, SHARE_TPM.format(line))
    site.run("alpha", f"install -d -o libvirt-qemu {IMAGES}")
    return site


def test_the_guests_are_protected_and_health_names_their_limits(site):
    site.add_image("gamma", "web", "bios")
    site.run("gamma", f"virsh pool-define-as images dir --target {IMAGES}; virsh pool-start images")
    tpm = "--tpm emulator,model=tpm-crb,backend.version=2.0,backend.persistent_state=yes"
    site.install("gamma", "win", "uefi", f"{UEFI},nvram={IMAGES}/win.nvram {tpm}")
    site.install("alpha", "nas", "uefi", f"{UEFI} --tpm none")
    site.run("gamma", f"touch user-data meta-data; xorrisofs -quiet -o {SEED} -V cidata -J -r user-data meta-data")
    volume = "source.pool=images,source.volume=web.qcow2,driver.type=qcow2"
    disks = f"--disk {volume},{DISK},boot.order=1 --disk {SEED},device=cdrom"
    site.run("gamma", f"{INSTALL.format('web', 'web')} --memory 32 {disks}")
    assert "type='volume'" in site.run("gamma", "virsh dumpxml web")
    site.run("beta", "truncate -s 1M /var/lib/drivers.iso")
    site.install("beta", "desk", "bios", "--memory 32 --disk /var/lib/drivers.iso,device=cdrom")
    site.install("alpha", "plain", "bios", "--memory 32 --autostart --cloud-init disable=on")
    site.health_says()
    assert "NVRAM is not on a datastore" in site.refusal("alpha", "corral guest protect nas")
    site.run("alpha", "for each in web win desk 'nas --hosts alpha'; do corral guest protect $each; done")
    site.has_booted("web", "disk:b")
    site.add_image("gamma", "data", "data")
    disk = f"{IMAGES}/data.qcow2,format=qcow2,{DISK},boot.order=2"  # The BIOS knows only the disks that may boot.
    site.run("gamma", f"virt-xml web --add-device --disk {disk} --update --no-define")
    site.has_booted("desk", "disk:b")
    site.has_booted("plain", "disk:b", host="alpha")
    site.has_booted("nas", "disk:b", "nvram:b")
    site.has_booted("win", "disk:b", "nvram:b", "tpm:2")
    assert "partial" in site.run("alpha", "corral snapshot create nas first; corral snapshot list nas")
    site.health_says(TIED, HAS_CD)


def test_a_host_fails(site):
    """Each host has another bridge for the network of the guests."""
    site.until(lambda: site.run("alpha", "grep -ls data.qcow2 /srv/data/.guests/*-* || true"), "the record of the disk")
    site.here.switch_off("gamma")
    site.until(lambda: site.run("alpha", "corral fence ack gamma || true"), "the failure of gamma, and its fence")
    site.until(lambda: {"web", "win"} <= {guest for guest, host in site.homes().items() if host != "gamma"}, "restarts")
    site.here.boot("gamma")
    site.has_booted("web", "disk:bb", "data:b")
    site.has_booted("win", "disk:bb", "nvram:bb", "tpm:3")
    site.until(lambda: not site.run("gamma", "virsh list --all --name").strip(), "the removal of the old definitions")
    site.health_says(TIED, HAS_CD)


def test_a_patch_day(site):
    """The guest with the CD stops the drain, as health has said. It starts elsewhere with an empty drive."""
    for guest in ("web", "win"):
        if site.homes()[guest] != "beta":
            site.run("alpha", f"corral guest migrate {guest} beta")
    assert "desk cannot migrate" in site.refusal("beta", "corral node standby beta")
    site.run("beta", "corral guest stop desk; corral node standby beta; corral guest start desk")
    site.shut_down("beta")
    site.has_booted("desk", "disk:bsb")
    site.are_off("beta")
    site.here.boot("beta")
    site.run("beta", "systemctl start corrald; corral node resume beta")
    assert site.homes() == {"web": "beta", "win": "beta", "desk": "beta", "nas": "alpha"}
    site.health_says(TIED)


def test_all_hosts_shut_down_and_boot(site):
    """The guests gather on the last host. It needs the vote of beta for their last writes."""
    site.shut_down("gamma")
    site.status_says("2 of 3 are here")
    site.shut_down("beta")
    site.status_says("the quorum needs its vote")
    site.shut_down("alpha")
    site.are_off(*NAMES)
    site.here.boot(*NAMES)
    site.has_booted("web", "disk:bbsb", "data:bsb")
    site.has_booted("desk", "disk:bsbsb")
    site.has_booted("plain", "disk:bsb", host="alpha")
    site.has_booted("nas", "disk:bsb", "nvram:bsb")
    site.has_booted("win", "disk:bbsb", "nvram:bbsb", "tpm:4")
    site.health_says(TIED, *[HAS_CD] * (site.homes()["desk"] == "beta"))


def test_unprotect_leaves_the_nvram_and_the_tpm(site):
    host = site.homes()["win"]
    site.run("alpha", "corral guest stop win; corral guest unprotect win; corral guest unprotect nas")
    assert [name for name in NAMES if "win" in site.run(name, "virsh list --all --name").split()] == [host]
    site.run(host, "virsh start win")
    site.has_booted("win", "disk:bbsbsb", "nvram:bbsbsb", "tpm:5", host=host)
    site.run("alpha", "test -s /var/lib/libvirt/qemu/nvram/nas_VARS.fd")
