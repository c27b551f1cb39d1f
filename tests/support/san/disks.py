"""The system disk of a guest: the files in which it differs from the host, as the upper layer of an overlay."""

import shutil
import subprocess
from pathlib import Path
from typing import Final

from tests.support import builds
from tests.support.san import shape as names
from tests.support.san.shape import CLUSTER, CONTROL, TARGET, Shape

GUEST: Final = Path(__file__).parent / "guest"
SYSTEM_MIB: Final = 1024
IQN: Final = "iqn.2004-01.org.example.san"
SECTORS_IN_MIB: Final = 2048

# The first boot removes these files of the host.
FOREIGN: Final = """\
/.dockerenv /etc/corral /var/lib/corral /opt/corral /usr/local/bin/corral /etc/systemd/system/corrald.service
/etc/iscsi/nodes /etc/iscsi/send_targets /etc/multipath /etc/ocfs2/cluster.conf /var/log/journal
"""

# All other units that the host starts are masked, and so are all other generators and rules of udev.
KEPT_UNITS: Final = {
    "dbus.socket", "dbus.service", "remote-fs.target", "sys-fs-fuse-connections.mount", "sys-kernel-config.mount",
    "systemd-journald.service", "systemd-journald.socket", "systemd-journald-dev-log.socket",
    "systemd-udevd.service", "systemd-udevd-control.socket", "systemd-udevd-kernel.socket",
    "iscsid.service", "iscsid.socket", "multipathd.service", "multipathd.socket", "systemd-logind.service",
}  # fmt: skip
KEPT_RULES: Final = ("udev-default", "-dm", "sg3", "multipath", "persistent-storage", "systemd")

SERVICE: Final = """\
[Unit]
DefaultDependencies=no
Conflicts=shutdown.target
{unit}

[Service]
{service}
"""
ONCE: Final = "Type=oneshot\nRemainAfterExit=yes\n"

MULTIPATH: Final = """\
defaults {{
    find_multipaths greedy
}}
blacklist {{
    devnode "^ubd"
}}
overrides {{
    no_path_retry {retry}
    # Both paths are equal, and the check of a path does not wait behind reads and writes.
    path_grouping_policy multibus
    detect_prio no
    prio const
    detect_checker no
    path_checker tur
}}
multipaths {{
{aliases}}}
"""
ALIAS: Final = "    multipath {{\n        wwid 3{wwn}\n        alias lun{lun}\n    }}\n"

SSHD: Final = """\
HostKey /etc/rig/host-key
AuthorizedKeysFile /etc/rig/operator-key.pub
PasswordAuthentication no
KexAlgorithms curve25519-sha256
UsePAM yes
"""
# Each login gets a scope from logind, as on a server.
PAM: Final = "auth required pam_permit.so\naccount required pam_permit.so\nsession required pam_systemd.so\n"
SSH: Final = """\
Host *
    User root
    IdentityFile {directory}/operator-key
    IdentitiesOnly yes
    UserKnownHostsFile {directory}/known-hosts
"""


def make_keys(directory: Path, shape: Shape) -> None:
    """Makes the keys for ssh, and the operator's configuration."""
    for name in ("host-key", "operator-key"):
        subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", directory / name], check=True)
    (directory / "known-hosts").write_text(f"10.77.* {(directory / 'host-key.pub').read_text()}")
    hosts = (f"Host {names.host_name(n)}\n    HostName {names.address(n, CLUSTER)}\n" for n in shape.node_numbers)
    (directory / "ssh-config").write_text("".join(hosts) + SSH.format(directory=directory))


def settings(shape: Shape, guest: int) -> str:
    """The variables of the scripts in guest/."""

    def words(values: object) -> str:
        return " ".join(map(str, values))

    return f"""\
IQN={IQN}
NODES="{words(shape.node_numbers)}"
LUNS="{words(shape.lun_numbers)}"
PATHS="{words(shape.path_numbers)}"
DEVICES="{words(map(shape.device, shape.lun_numbers))}"
KINDS=(- {words(shape.luns)})
SERIALS=(- {words(map(names.serial, shape.lun_numbers))})
SECTORS_MAX={names.LUN_MIB_MAX * SECTORS_IN_MIB}
POOL_SECTORS={names.POOL_MIB * SECTORS_IN_MIB}
CONTROL_ADDRESS={names.address(guest, CONTROL)}
SHELL_PORT={names.SHELL_PORT}
"""


def services(node: int) -> dict[str, str]:
    """The units that a node starts, beside KEPT_UNITS."""
    parts = {
        "rig-modules": (
            "Before=sysinit.target iscsid.service multipathd.service systemd-udevd.service",
            f"{ONCE}ExecStart=modprobe -a fuse loop sd_mod sg iscsi_tcp dm-multipath dm-service-time\n"
            "ExecStart=modprobe softdog nowayout=0",
        ),
        "rig-shell": ("", "ExecStart=/etc/rig/shell.sh listen\nKillMode=process"),
        "rig-journal": (
            "After=systemd-journald.service",
            "ExecStart=journalctl --follow --lines=all --output=short-unix --no-hostname\n"
            f"StandardOutput=append:/rig/{node}/journal.log",
        ),
        "open-iscsi": (
            "Wants=iscsid.service remote-fs-pre.target\nBefore=remote-fs-pre.target\n"
            "After=iscsid.service multipathd.service systemd-udevd.service",
            f"{ONCE}ExecStart=/etc/rig/paths.sh boot",
        ),
        "ssh": ("After=basic.target", "Type=notify\nExecStart=/usr/sbin/sshd -D\nRuntimeDirectory=sshd"),
    }
    return {f"{name}.service": SERVICE.format(unit=unit, service=service) for name, (unit, service) in parts.items()}


def multipath_conf(shape: Shape, retry: str) -> str:
    aliases = "".join(ALIAS.format(wwn=names.wwn(lun), lun=lun) for lun in shape.lun_numbers)
    return MULTIPATH.format(retry=retry, aliases=aliases)


def node_files(directory: Path, shape: Shape, node: int) -> dict[str, str]:
    return {
        "etc/hostname": f"{names.host_name(node)}\n",
        "etc/machine-id": f"{node:032x}\n",
        "etc/fstab": "",
        "etc/ld.so.preload": "/etc/rig/pages.so\n",
        "etc/shadow": "root:*:19000::::::\n",
        "root/.bashrc": "",
        "etc/iscsi/initiatorname.iscsi": f"InitiatorName={IQN}:{names.host_name(node)}\n",
        "etc/multipath.conf": multipath_conf(shape, "fail" if shape.paths == "single" else shape.paths),
        "etc/ssh/sshd_config": SSHD,
        "etc/pam.d/sshd": PAM,
        "etc/rig/host-key": (directory / "host-key").read_text(),
        "etc/rig/operator-key.pub": (directory / "operator-key.pub").read_text(),
        **{f"etc/systemd/system/{name}": text for name, text in services(node).items()},
    }


def node_links(shape: Shape, node: int) -> dict[str, str]:
    own = services(node)
    wanted = {path.name for top in ("/etc", "/lib") for path in Path(top).glob("systemd/system/*.wants/*")}
    units = wanted - KEPT_UNITS - set(own) - {"corrald.service"} | {"systemd-remount-fs.service"}
    units.add("user@.service")  # A guest would need seconds to start this manager for each login.
    rules = {path.name for path in Path("/lib/udev/rules.d").iterdir()}
    rules -= {rule for rule in rules if any(word in rule for word in KEPT_RULES)}
    if shape.paths == "single":
        units |= {"multipathd.service", "multipathd.socket"}
        rules.add("60-multipath.rules")
    generators = {path.name for path in Path("/lib/systemd/system-generators").iterdir()} - {"systemd-fstab-generator"}
    started = (*own, "remote-fs.target", "multipathd.service")
    return {
        **{f"etc/systemd/system/{unit}": "/dev/null" for unit in units},
        **{f"etc/systemd/system-generators/{name}": "/dev/null" for name in generators},
        **{f"etc/udev/rules.d/{rule}": "/dev/null" for rule in rules},
        **{f"etc/systemd/system/multi-user.target.wants/{unit}": f"../{unit}" for unit in started},
    }


def make_system(directory: Path, shape: Shape, guest: int) -> None:
    tree = directory / str(guest) / "tree"
    upper = tree / "upper"
    for place in (tree / "work", upper / "rig", upper / "host"):
        place.mkdir(parents=True)
    shutil.copytree(GUEST, upper / "etc/rig", ignore=shutil.ignore_patterns("__pycache__"))
    files = {"etc/rig/settings": settings(shape, guest), "etc/rig/first-boot": FOREIGN}
    links = {"usr/lib/modules": "/usr/lib/uml/modules"}
    if guest != TARGET:
        files |= node_files(directory, shape, guest)
        links |= node_links(shape, guest)
        shutil.copy(builds.library("tests/support/real/pages.c"), upper / "etc/rig/pages.so")
    for name in (*files, *links):
        (upper / name).parent.mkdir(parents=True, exist_ok=True)
    for name, text in files.items():
        (upper / name).write_text(text)
        (upper / name).chmod(0o600 if name.endswith(("-key", "shadow")) else 0o644)
    for name, destination in links.items():
        (upper / name).symlink_to(destination)
    image = tree.with_name("system.img")
    make = ["mkfs.ext4", "-q", "-E", "lazy_journal_init=1", "-d", tree, image, f"{SYSTEM_MIB}M"]
    subprocess.run(make, check=True, capture_output=True)
    shutil.rmtree(tree)
