"""The manifest, which describes one snapshot. This is pure code.

SNAP-6  Each file that a guest uses is in its snapshot, or the manifest names it, or an image above it, as left out.
"""

import re
import zlib
from collections.abc import Iterable, Iterator
from posixpath import basename, dirname, join, normpath
from typing import Annotated, Final, Literal

import msgspec

from corral import ClusterError
from corral.snapshots.definition import Definition
from corral.snapshots.inventory import VARSTORE_LABEL, Kind, Role, references

NAME_MAX: Final = 64
BEFORE_RESTORE: Final = "before-restore-"
FROM_POINT: Final = "from-point-"
ID: Final = r"\d{8}T\d{6}Z-[0-9a-f]{8}"
# These are settings of a host. Any other reference of a guest is among the items of its snapshot, or is named.
SETTINGS: Final = (Kind.NETWORK, Kind.INTERFACE, Kind.FILTER, Kind.ADDRESS, Kind.PORT, Kind.SECURITY, Kind.CPUS)
ON_EACH_HOST: Final = re.compile(r"/dev/u?random|/usr/(bin|libexec)/(qemu-system-\w+|qemu-kvm|kvm)")

# This is the path of an item (`Subject.original`). No part of it is empty, "." or "..".
Relative = Annotated[str, msgspec.Meta(pattern=r"(?s)\A(?!(.*/)?\.{0,2}(/|\Z))[^\0]+\Z")]
Consistency = Literal["frozen", "crash", "off", "commands", "each file"]


class Owner(msgspec.Struct, frozen=True):
    """The owner, the permissions and the extended attributes of a file or a directory."""

    uid: int
    gid: int
    mode: int
    xattrs: dict[str, bytes] = {}


class Item(msgspec.Struct, frozen=True):
    """One file of a snapshot, with the attributes of its original. The subject only reads it unless `is_written`.
    `backing` is the path of the item below a qcow2 image, and `named` the path by which a guest opens the file.
    If its definition names a link to that path, `link` has that name. If the header of the clone was changed to name
    the clone of `backing`, `backing_name` has the name in the header of the original.

    In the snapshot of a directory, `link` has the path of a file that this image needs and that the snapshot lacks."""

    path: Relative
    datastore: str
    owner: Owner
    size: int
    mtime_ns: int
    is_written: bool = True
    backing: str = ""
    named: str = ""
    link: str = ""
    backing_name: str = ""

    def names_at(self, place: str) -> tuple[str, ...]:
        """Returns the paths by which a definition may name this file once it is restored to the path `place`."""
        if place == self.path:
            return self.named, self.link
        return (join(dirname(self.named), basename(place)),)


class Manifest(msgspec.Struct, frozen=True):
    """A snapshot, whose manifest lies on `datastore`. `subject` is the name of the guest, or the path of the directory
    below its mount point. Retention deletes only a snapshot that `is_automatic`. `directories` has those of the
    items. `order` is its `time`, but is later than that of all earlier snapshots even if a clock was wrong.
    `omitted` has a phrase for each entry of a directory that is no item."""

    id: Annotated[str, msgspec.Meta(pattern=rf"\A{ID}\Z")]
    uuid: str
    name: str
    subject: str
    datastore: str
    time: Annotated[float, msgspec.Meta(ge=0, lt=1 << 36)]
    consistency: Consistency
    is_automatic: bool
    items: tuple[Item, ...]
    directories: dict[Relative, Owner] = {}
    definition: Definition | None = None
    order: float = 0
    omitted: tuple[str, ...] = ()
    series: str = ""  # Only the rule of this series deletes an automatic snapshot (retention.py).
    cluster: Annotated[str, msgspec.Meta(max_length=32)] = ""  # A sender adds this for its point (replicas/sites.py).
    generation: str = ""  # This tells a directory from others that have had its path (`Subject.generation`).
    above: tuple[Owner, ...] = ()  # A directory and each one above it. Version 0.5.0 neither makes nor keeps these.

    @property
    def datastores(self) -> tuple[str, ...]:
        return tuple(sorted({each.datastore for each in self.items}))

    def _absent(self) -> Iterator[tuple[str, bool]]:
        """Yields a phrase for all that the subject uses beside the items, and whether a guest needs that to run."""
        if (known := self.definition) is None:
            yield from ((f"file below {each.path} ({each.link})", True) for each in self.items if each.link)
            yield from ((each, False) for each in self.omitted)
            return
        names = {name for item in self.items for name in (item.named, item.link)}

        def is_local(path: str) -> bool:
            return bool(known.obstacle) and path not in known.on_datastores

        for each in (it for it in references(known.xml) if it.value not in names and it.kind not in SETTINGS):
            phrase = f"{each.label} ({each.value})"
            if each.role is Role.MEDIUM:
                yield f"medium of the {phrase}", False
            elif each.kind in (Kind.NVRAM, Kind.TPM):  # On a datastore, libvirt may not have made these yet.
                if is_local(each.value) and not any(name.startswith(f"{each.value}/") for name in names):
                    yield phrase, True
                elif each.label == VARSTORE_LABEL and each.value not in known.on_datastores:  # 0.5.0 leaves it out.
                    yield phrase, False
            elif each.kind is Kind.DEVICE:
                yield f"device {each.label}", False
            elif each.kind in (Kind.DISK, Kind.STORAGE, Kind.BOOT):
                yield phrase, True
            elif not ON_EACH_HOST.fullmatch(each.value):
                yield phrase, False
        plain = {*map(normpath, names)}  # Two overlays may name one template in different ways.
        yield from ((f"backing file ({it})", is_local(it)) for it in known.backing if normpath(it) not in plain)

    @property
    def lacks(self) -> list[str]:
        """Returns a phrase for each disk, and each other file with data of the guest, that is not among the items. With
        any, the snapshot is partial. This follows from fields that the points of all versions have."""
        return [phrase for phrase, is_needed in self._absent() if is_needed]

    @property
    def left_out(self) -> list[str]:
        """Returns a phrase for all else that the subject uses or contains, and that is not among the items."""
        return [phrase for phrase, is_needed in self._absent() if not is_needed]

    @property
    def why_no_guest_runs(self) -> str:
        """Returns a sentence if no guest could run from this snapshot or its point alone, and otherwise ""."""
        lacks = ", the ".join(self.lacks)
        return lacks and f"the snapshot {self.name} is partial: it lacks the {lacks}"

    @property
    def remarks(self) -> list[str]:
        """Returns sentences for the operator about all that the snapshot does not have."""
        others = ", the ".join(self.left_out)
        return [*filter(None, (self.why_no_guest_runs, others and f"the snapshot {self.name} leaves out the {others}"))]

    @property
    def is_discarded(self) -> bool:
        """Whether a restore has made this snapshot of the state that it has replaced."""
        return bool(re.match(rf"{BEFORE_RESTORE}\d{{8}}-\d{{6}}-", self.name))

    @property
    def is_imported(self) -> bool:
        """Whether a restore has made this snapshot from a point."""
        return bool(re.match(rf"{FROM_POINT}\d{{8}}-\d{{6}}-", self.name))


def next_order(earlier: Iterable[Manifest], time: float) -> float:
    return max([time, *(each.order + 0.001 for each in earlier)])


def check_name(name: str) -> None:
    if not (name.isprintable() and len(name) <= NAME_MAX) or name != name.strip():
        raise ClusterError(
            f"the name of a snapshot has up to {NAME_MAX} printable characters, and no space at its ends"
        )


def stored_name(kind: type) -> bytes:
    """Returns the word for a class in the first line of its files. That is its name, unless it has `stored_as`."""
    name: str = getattr(kind, "stored_as", kind.__name__.lower())
    return name.encode()


def _head(kind: type, body: bytes) -> bytes:
    return b"corral %b 1 %08x" % (stored_name(kind), zlib.crc32(body))


def encode(content: msgspec.Struct) -> bytes:
    body = msgspec.json.encode(content) + b"\n"
    return b"%b\n%b" % (_head(type(content), body), body)


def with_fields(content: bytes, **fields: object) -> bytes:
    """Changes some fields of a valid manifest. Those of later versions stay."""
    body = msgspec.json.encode(msgspec.json.decode(content.partition(b"\n")[2]) | fields) + b"\n"
    return b"%b\n%b" % (_head(Manifest, body), body)


def decode[T](content: bytes, kind: type[T]) -> T:
    """Raises ClusterError with the reason why the content is invalid."""
    head, _, body = content.partition(b"\n")
    if head != _head(kind, body):
        raise ClusterError("it is damaged or edited, or was written by a later version")
    try:
        return msgspec.json.decode(body, type=kind)
    except (msgspec.DecodeError, ValueError, RecursionError) as error:
        raise ClusterError(f"it is invalid ({error})") from None
