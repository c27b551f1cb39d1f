"""Reads the lines of /etc/fstab, and makes those of the datastores. All but `read` is pure.

The line of a datastore has the option MARK with a checksum of its table in the configuration. So a host knows which
lines it has written, and an operator's edit of such a line stays until that table changes. The line of a stopped
datastore is a comment that begins with STOPPED, so it keeps those edits too.
"""

import os
import re
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from corral.base.errors import ClusterError
from corral.base.hostmounts import split_options
from corral.base.ids import NodeId
from corral.config.datastores import DatastoreConfig
from corral.config.schema import ClusterConfig
from corral.fuse.mounttable import SUBTYPE, unescape
from corral.real.paths import exists

FSTAB: Final = Path("/etc/fstab")
NO_MOUNT: Final = Path("/etc/corral/no-mount")  # A host with this file mounts no datastore.
TYPES: Final = ("corral", SUBTYPE)
MARK: Final = "x-corral.datastore="
STOPPED: Final = "#corral-stopped: "
# With x-systemd.requires, a restart or a crash of corrald would unmount. At a stop, corrald stops the mount unit.
AT_BOOT: Final = (
    "_netdev,nofail,x-systemd.after=corrald.service,x-systemd.wanted-by=corrald.service,"
    "x-systemd.device-timeout=infinity,x-systemd.mount-timeout=infinity"
)
BEFORE_GUESTS: Final = "x-systemd.before=corral-datastores.target"  # `corral.deploy.steps.boot` explains it.
GUEST_UNITS: Final = tuple(
    f"{name}.service" for name in ("pve-guests", "pve-ha-lrm", "libvirtd", "virtqemud", "libvirt-guests")
)
# A release before 0.4.0 wrote these options, with which all guests wait for the mount without a limit. Its
# lines lack REVISION, so corrald notices after an upgrade that it has to prepare the host again.
FORMER_ORDER: Final = frozenset(f"x-systemd.before={unit}" for unit in GUEST_UNITS)
REVISION: Final = "x-corral.revision=2"
_FIELDS: Final = re.compile(
    r"(?:[ \t]*+[^ \t\r]++){3,4}(?:[ \t]+[-+]?[0-9]+(?![^ \t\r])){0,2}"
)  # A comment may follow.


class Entry(NamedTuple):
    """A line of /etc/fstab. An option keeps its double quotes."""

    device: str
    mountpoint: str
    type: str
    options: tuple[str, ...]

    def __str__(self) -> str:
        fields = (self.device, self.mountpoint, self.type, ",".join(self.options), "0", "0")
        return " ".join(re.sub(r"[ \t\n\\]", lambda found: f"\\{ord(found[0]):03o}", field) for field in fields)

    @property
    def mark(self) -> str:
        return next((option for option in self.options if option.startswith(MARK)), "")


def read(path: Path = FSTAB) -> str:
    try:
        return os.fsdecode(path.read_bytes())
    except FileNotFoundError:
        return ""


def entry_of(line: str) -> Entry | None:
    """Returns None for a comment, and for a line that mount(8) cannot use."""
    fields = [unescape(field) for field in line.removesuffix("\r").replace("\t", " ").split(" ") if field]
    if len(fields) < 3 or fields[0].startswith("#") or "\0" in line:
        return None
    return Entry(fields[0], fields[1], fields[2], split_options(fields[3]) if fields[3:] else ())


def numbered(text: str) -> Iterator[tuple[int, Entry]]:
    """Yields the lines of all types with their numbers, also those of stopped datastores."""
    for number, line in enumerate(text.split("\n"), 1):
        if (entry := entry_of(line.removeprefix(STOPPED))) is not None:
            yield number, entry


def entries(text: str) -> Iterator[Entry]:
    """Yields the lines of corral, without those of stopped datastores."""
    return (entry for entry in map(entry_of, text.split("\n")) if entry is not None and entry.type in TYPES)


def stopped_entries(text: str) -> Iterator[Entry]:
    """Yields the lines of the stopped datastores."""
    return entries("\n".join(line.removeprefix(STOPPED) for line in text.split("\n") if line.startswith(STOPPED)))


def datastores_of(config: ClusterConfig, node: NodeId) -> Sequence[DatastoreConfig]:
    """Returns the datastores that this machine must have in /etc/fstab."""
    mounts = any(each.id == node and not each.witness for each in config.nodes)
    return config.datastores if config.datastores and mounts and not exists(NO_MOUNT) else ()


def mark_of(datastore: DatastoreConfig) -> str:
    """Returns the option that marks the line of a datastore."""
    return MARK + datastore.checksum


def has_exactly(text: str, datastores: Sequence[DatastoreConfig]) -> bool:
    """Returns whether the text has the lines of these datastores and of no other, each stopped or not as its table,
    and in the form of this version."""
    found = {
        (entry.mark, is_stopped, REVISION in entry.options and FORMER_ORDER.isdisjoint(entry.options))
        for is_stopped, lines in ((False, entries(text)), (True, stopped_entries(text)))
        for entry in lines
        if entry.mark
    }
    return found == {(mark_of(each), each.stopped, True) for each in datastores}


def entry_for(datastore: DatastoreConfig, of_host: Sequence[str] = (), present: Entry | None = None) -> Entry:
    """Returns the line of a datastore. `of_host` are options for the guests of this host. The `present` line keeps its
    device and its options, unless it was made from an earlier table."""
    mark = mark_of(datastore)
    own = Entry(datastore.device, datastore.mountpoint, "corral", ())
    if present is not None and present.mark in ("", mark):
        own = present._replace(options=tuple(each for each in present.options if each not in FORMER_ORDER))
    always = (*AT_BOOT.split(","), REVISION, mark)
    wanted = (*(of_host if datastore.guests else ()), *split_options(datastore.options), *always)
    # Of two options that contradict each other, the later one applies.
    return own._replace(options=(*(each for each in wanted if each not in own.options), *own.options))


def with_datastores(text: str, datastores: Sequence[DatastoreConfig], of_host: Sequence[str]) -> str:
    """Returns the text with a line for each of these datastores and for no other. Raises ClusterError."""
    missing, lines = {each.mountpoint: each for each in datastores}, []
    for number, line in enumerate(text.split("\n"), 1):
        entry = entry_of(plain := line.removeprefix(STOPPED))
        if entry is not None and (datastore := missing.pop(os.path.normpath(entry.mountpoint), None)):
            if entry.type not in TYPES:
                raise ClusterError(
                    f"{FSTAB}:{number} has {entry.device} on {entry.mountpoint}, where the datastore {datastore.name} "
                    "belongs; remove that line"
                )
            new = entry_for(datastore, of_host, entry)
            changed = plain if new == entry else str(new) + _FIELDS.sub("", plain, count=1)
            lines.append(STOPPED * datastore.stopped + changed)
        elif entry is None or not entry.mark:
            lines.append(line)
    added = [STOPPED * each.stopped + str(entry_for(each, of_host)) for each in missing.values()]
    return with_lines("\n".join(lines), added)


def with_lines(text: str, lines: Sequence[str]) -> str:
    """Returns the text with these lines at its end."""
    return text + "\n" * bool(lines and text and not text.endswith("\n")) + "".join(f"{line}\n" for line in lines)


def without(text: str, mountpoint: str) -> str:
    """Returns the text without the lines of corral for that mount point, stopped or not."""
    return "\n".join(
        line
        for line in text.split("\n")
        if all(each.mountpoint != mountpoint for each in entries(line.removeprefix(STOPPED)))
    )
