"""Prepares Proxmox VE and libvirt on a host for guests on a datastore. All of this is pure.

The manual describes the same steps in docs/workloads/proxmox.md and docs/workloads/libvirt.md. Each script has only the
commands that the host still needs. A file that is not understood completely is never changed.
"""

import os
import re
import shlex
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Annotated, Final, NamedTuple

import msgspec

from corral.base.text import excerpt, printable
from corral.base.troubles import refuse
from corral.config.datastores import DatastoreConfig
from corral.corrald import storagecfg
from corral.corrald.fstab import BEFORE_GUESTS
from corral.deploy.adapters.probe import QEMU_CONF, STORAGE_CFG
from corral.snapshots import qemuconf

Text = Annotated[str, msgspec.Meta(max_length=4096)]

SHARED_FILESYSTEMS: Final = (10, 9)  # libvirt has the setting shared_filesystems from this version on.
TPM_AUTHORITY: Final = "/var/lib/swtpm-localca"  # swtpm signs the certificates of a new TPM with these files.
STORAGE_ID: Final = re.compile(r"[A-Za-z][A-Za-z0-9_.-]*[A-Za-z0-9]")
LINE_MAX: Final = 80  # A message quotes at most this many characters of a line.
# corral reads or changes these settings of qemu.conf. Each has a test of its value, and the form to advise.
FORMS: Final[dict[str, tuple[Callable[[qemuconf.Value], bool], str]]] = {
    "user": (lambda value: isinstance(value, str), "a name in quotes"),
    "swtpm_user": (lambda value: isinstance(value, str), "a name in quotes"),
    "dynamic_ownership": (lambda value: value in (0, 1), "0 or 1"),
    "shared_filesystems": (
        lambda value: isinstance(value, tuple) and all(isinstance(each, str) for each in value),
        "a list of paths in quotes",
    ),
}
LOADING_PLUGINS: Final = "pvedaemon pveproxy pvestatd pvescheduler pve-ha-lrm"

# `rewrite FILE FILTER...` replaces a file in one durable step. Its owner, mode and label stay, and so do links to it.
REWRITE: Final = """\
rewrite() {
    file=$(readlink -f "$1") && shift &&
        cp --archive --attributes-only "$file" "$file.corral" && "$@" < "$file" > "$file.corral" &&
        sync "$file.corral" && mv "$file.corral" "$file" && sync "${file%/*}/" || exit 1
}
"""


class File(msgspec.Struct, frozen=True):
    """A file of a host. It has neither content nor an error if it does not exist."""

    content: bytes | None = None
    error: Text = ""

    @property
    def text(self) -> str:
        return os.fsdecode(self.content or b"")

    def problems(self, path: object) -> Iterator[str]:
        if self.error:
            yield f"{path} cannot be read ({self.error}); make it readable for root"


class Proxmox(msgspec.Struct, frozen=True):
    has_plugin: bool
    storage_cfg: File = File()
    link: Text = ""  # the target of the `pve_link` of the examined datastore

    def storage_of(self, datastore: DatastoreConfig) -> storagecfg.Storage | None:
        return storagecfg.storage_of(storagecfg.parse(self.storage_cfg.text), datastore)


class Libvirt(msgspec.Struct, frozen=True):
    conf: File  # qemu.conf
    version: tuple[int, int]
    uids: dict[str, int] = {}  # These are the ids of the existing users as which QEMU may run.
    has_swtpm: bool = False

    @property
    def values(self) -> dict[str, qemuconf.Value]:
        return qemuconf.parse(self.conf.text).values

    @property
    def changes_owners(self) -> bool:
        return self.values.get("dynamic_ownership") != 0

    @property
    def user(self) -> str:
        """The user of QEMU, or "" if the host has none."""
        return str(self.values.get("user", next(filter(self.uids.__contains__, qemuconf.USERS), "")))

    @property
    def uid(self) -> int | None:
        return self.uids.get(self.user, qemuconf.numeric_uid(self.user))

    def problems(self) -> Iterator[str]:
        """Yields the reasons why corral leaves qemu.conf alone."""
        yield from self.conf.problems(QEMU_CONF)
        settings, unknown = qemuconf.parse(self.conf.text)
        for number in unknown[:1]:  # The later ones may be the rest of this setting.
            line = excerpt(self.conf.text.split("\n")[number - 1].strip(), LINE_MAX)
            yield (
                f"{QEMU_CONF}:{number}: `{line}` is not understood; write NAME = VALUE, with quotes around each text "
                "and without comments inside a list"
            )
        for name, (is_right, form) in FORMS.items():
            if (setting := settings.get(name)) is None:
                continue
            if not is_right(setting.value):
                yield f"{QEMU_CONF}:{setting.line}: the value of {name} is not understood; make it {form}"
            elif name == "user" and self.uid is None:
                yield f"{QEMU_CONF}:{setting.line}: there is no user {excerpt(self.user, LINE_MAX)}; name that of QEMU"

    def changes(self, places: Sequence[str]) -> dict[str, qemuconf.Value]:
        """Returns the settings that guests on these mount points still need. swtpm gets the user of QEMU, because
        QEMU cannot open the socket of another user once libvirt has stopped changing the owners of files."""
        if any(self.problems()):
            return {}
        changes: dict[str, qemuconf.Value] = {"dynamic_ownership": 0} if self.changes_owners else {}
        shared = self.values.get("shared_filesystems", ())
        assert isinstance(shared, tuple), "there is no problem"
        missing = [each for each in places if each not in (os.path.normpath(str(path)) for path in shared)]
        if missing and self.version >= SHARED_FILESYSTEMS:
            changes["shared_filesystems"] = (*shared, *missing)
        if self.has_swtpm and self.uid and self.values.get("swtpm_user") != self.user:
            changes["swtpm_user"] = self.user
        return changes


class Platform(msgspec.Struct, frozen=True):
    """The answer of `probe.examine_platform`. `selinux_denies` is set if guests may not use files on FUSE."""

    proxmox: Proxmox | None = None
    libvirt: Libvirt | None = None
    selinux_denies: bool = False

    @property
    def mount_options(self) -> list[str]:
        """Returns the mount options for a datastore with guests. `lost=kill` ends a guest that has lost its disk,
        because Proxmox's HA manager and libvirt only check that QEMU runs. `grace=50` limits a planned restart of
        corrald, so that it ends before the service of protected guests considers this host isolated."""
        return ["lost=kill", *["grace=50"] * bool(self.libvirt), BEFORE_GUESTS] if self.proxmox or self.libvirt else []


class Preparation(NamedTuple):
    """The changes that prepare one host for guests. The host runs `script`. If there are `settings`, it then writes
    them to qemu.conf, and runs RESTART_LIBVIRT."""

    script: str
    settings: dict[str, qemuconf.Value]

    def __str__(self) -> str:
        lines = [f"# in {QEMU_CONF}: {name} = {qemuconf.spelled(value)}" for name, value in self.settings.items()]
        return self.script + "".join(f"{printable(line)}\n" for line in (*lines, RESTART_LIBVIRT) if lines)


def host_problems(platform: Platform, datastores: Sequence[DatastoreConfig]) -> Iterator[str]:
    """Yields the reasons why a host cannot be prepared for the guests on these datastores."""
    if platform.libvirt is not None and any(each.guests for each in datastores):
        yield from platform.libvirt.problems()


def problems(platform: Platform, datastore: DatastoreConfig, renaming: str) -> Iterator[str]:
    """Yields the reasons against guests on a new datastore. `renaming` is the advice for a name that does not fit."""
    yield from host_problems(platform, [datastore])
    if (proxmox := platform.proxmox) is None or not datastore.guests:
        return
    yield from proxmox.storage_cfg.problems(STORAGE_CFG)
    storages = storagecfg.parse(proxmox.storage_cfg.text)
    unsafe = list(storagecfg.unsafe(storages, datastore, proxmox.link))
    for storage, reason in unsafe:
        yield printable(
            f"{STORAGE_CFG}:{storage.line}: the storage {storage.name} on {datastore.mountpoint} {reason}, which is "
            f"unsafe. Remove it with `pvesm remove {storage.name}`, which leaves its files, or follow {storagecfg.PAGE}"
        )
    if unsafe or proxmox.storage_of(datastore):
        return
    if taken := storages.get(datastore.name):
        yield f"{STORAGE_CFG}:{taken.line}: Proxmox VE has another storage with the name {datastore.name}; {renaming}"
    elif not STORAGE_ID.fullmatch(datastore.name):
        yield f"a storage of Proxmox VE begins with a letter, and ends with another letter or a digit; {renaming}"


def warnings(platforms: Mapping[str, Platform]) -> Iterator[str]:
    """Yields what the operator must know or do. `platforms` has each host by its name."""
    libvirts = {name: each.libvirt for name, each in platforms.items() if each.libvirt is not None}
    if libvirts:  # An interrupted command may have changed the setting already.
        yield (
            f"libvirt on {', '.join(libvirts)} no longer changes the owners of files. Give every image to the user of "
            "QEMU, also those on local disks (docs/workloads/libvirt.md)"
        )
    if len({each.uid for each in libvirts.values()}) > 1:
        users = ", ".join(f"{each.uid} on {name}" for name, each in libvirts.items())
        yield f"The user of QEMU has different ids ({users}), so guests cannot migrate. Give it one id with usermod"


def preparation(platform: Platform, datastores: Sequence[DatastoreConfig], corral: str) -> Preparation:
    """Returns the changes that one host still needs. `corral` is the path of the program corral on that host."""
    places = [each.mountpoint for each in datastores if each.guests]
    lines, settings = [], {}
    if places and (proxmox := platform.proxmox) is not None:
        if not proxmox.has_plugin:
            lines.append(f"{shlex.quote(corral)} install-mount-helper")
        if not proxmox.has_plugin or not any(map(proxmox.storage_of, datastores)):
            lines.append(loading_plugin())
    if places and (libvirt := platform.libvirt) is not None:
        lines += ["setsebool -P virt_use_fusefs on"] * platform.selinux_denies
        if "swtpm_user" in (settings := libvirt.changes(places)):
            lines.append(f"[ ! -d {TPM_AUTHORITY} ] || chown -R -- {shlex.quote(libvirt.user)} {TPM_AUTHORITY}")
    return Preparation("".join(f"{line}\n" for line in lines), settings)


def _restart(action: str, units: str) -> str:
    """Returns a script that applies an action of systemctl to these units. It does not wait for the result, because a
    unit may be ordered after a mount that waits for this script."""
    return f"for unit in {units}; do systemctl --no-block {action} $unit 2>/dev/null || true; done"


RESTART_LIBVIRT: Final = _restart("try-restart", "libvirtd virtqemud")


def loading_plugin() -> str:
    """Returns the script that makes the running daemons of Proxmox load the plugin. Their guests and tasks go on."""
    return _restart("try-reload-or-restart", LOADING_PLUGINS)


def _storage_name(proxmox: Proxmox, datastore: DatastoreConfig) -> str:
    """Returns the name of a datastore in storage.cfg, or "". Raises ClusterError if that file cannot be read."""
    refuse(proxmox.storage_cfg.problems(STORAGE_CFG))
    return storage.name if (storage := proxmox.storage_of(datastore)) else ""


def adding_storage(platform: Platform, datastore: DatastoreConfig) -> str:
    """Returns the script that adds the datastore to Proxmox. It runs on one host that has mounted the datastore."""
    if platform.proxmox is None or not datastore.guests or _storage_name(platform.proxmox, datastore):
        return ""
    content = "images,rootdir,iso,vztmpl,backup"
    return shlex.join(["pvesm", "add", "corral", datastore.name, "--path", datastore.mountpoint, "--content", content])


def removing_storage(platform: Platform, datastore: DatastoreConfig) -> str:
    """Returns the script that removes the entry of the datastore from Proxmox, which leaves its files."""
    name = "" if platform.proxmox is None else _storage_name(platform.proxmox, datastore)
    return name and shlex.join(["pvesm", "remove", name])


def corosync_links(text: str, host: str) -> list[str]:
    """Returns the address of a host on each link of a corosync.conf, or [] if that file lacks the host."""
    for block in re.findall(r"\bnode\s*\{([^{}]*)\}", text):
        settings = dict(re.findall(r"(\w+):\s*(\S+)", block))
        if settings.get("name") == host:
            return [settings.get(f"ring{link}_addr", "") for link in _used_links(text)]
    return []


def corosync_priorities(text: str) -> list[int]:
    """Returns the priority of each link of `corosync_links`."""
    blocks = [dict(re.findall(r"(\w+):\s*(\d+)", each)) for each in re.findall(r"\binterface\s*\{([^{}]*)\}", text)]
    priorities = {each.get("linknumber"): int(each.get("knet_link_priority", 0)) for each in blocks}
    return [priorities.get(link, 0) for link in _used_links(text)]


def _used_links(text: str) -> list[str]:
    return sorted(set(re.findall(r"\bring(\d)_addr:", text)))
