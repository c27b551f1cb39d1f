"""Finds all files behind an image, and decides which of them the images in a snapshot read. All functions block, and
raise OSError.

The definition of a guest declares the format of each image, and each header that of its backing file. corral follows
and changes only headers of a declared format, because a guest can write any header into its raw disk. So a header that
is found in a directory, or in a backing file without a format, only causes a warning or a refusal.
"""

import os
import subprocess
from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from corral import ClusterError
from corral.snapshots import qcow2
from corral.snapshots.manifest import Item, Manifest
from corral.snapshots.paths import is_symlink
from corral.snapshots.subject import Subject, sync

CHAIN_MAX: Final = 201  # libvirt accepts 200 backing files.
INFO_S: Final = 10
PLAIN: Final = ("raw", "iso", "file", "host_device")  # An image of these formats has no header.


class Layer(NamedTuple):
    """One image of a backing chain. Its `format` is "" if nothing declares that. `parts` has the other files with data
    of this image: a data file, or the extents of a vmdk. A data file whose name only the definition has is ""."""

    path: str
    format: str
    parts: tuple[str, ...] = ()
    backing: str = ""


def layers(path: str, kind: str, formats: Mapping[str, str]) -> Iterator[Layer]:
    """Yields an image of the format `kind` and then each backing file, and so names all files behind that image.
    `formats` has the formats that the definition declares for backing files. It opens a file only when the caller asks
    for that layer. Raises ClusterError if it cannot tell which files an image needs."""
    kind = kind or "raw"  # libvirt probes no disk.
    for _ in range(CHAIN_MAX):
        layer, declared = _read_layer(path, kind)
        yield layer
        if not (path := layer.backing):
            return
        kind = formats.get(path) or declared
    raise ClusterError(f"the chain of backing files of {path} has no end")


def _read_layer(path: str, kind: str) -> tuple[Layer, str]:
    """Returns a layer, and the format that its header declares for its backing file."""

    def beside(name: str) -> str:
        return name and os.path.join(os.path.dirname(path), name)

    if kind in PLAIN:
        return Layer(path, "raw"), ""
    if kind == "qcow2":
        parts = (beside(qcow2.data_file_name(path)),) if qcow2.has_data_file(path) else ()
        return Layer(path, kind, parts, qcow2.backing_file(path)), qcow2.declared_format(path)
    if not kind:
        if qcow2.probed_format(path) not in ("raw", "qcow2") or any(qcow2.named_files(path)):
            raise ClusterError(
                f"{path} may need further files, and its overlay does not declare its format; add that format with "
                "`qemu-img rebase -u -F`"
            )
        return Layer(path, kind), ""
    os.stat(path)  # A missing file raises the same error in each format.
    try:
        facts = qcow2.facts(path, kind, INFO_S)
    except (ClusterError, OSError, subprocess.TimeoutExpired) as error:
        raise ClusterError(f"qemu-img cannot read the {kind} image {path}: {error}") from None
    extents = (each["filename"] for each in facts.get("format-specific", {}).get("data", {}).get("extents", ()))
    layer = Layer(path, kind, tuple(it for it in extents if it != path), beside(facts.get("backing-filename", "")))
    return layer, facts.get("backing-filename-format", "")


def relative_name(path: str, backing: str) -> str:
    """Returns the name by which the item `path` finds the item `backing` within a snapshot or a point."""
    return "./" + os.path.relpath(f"/{backing}", os.path.dirname(f"/{path}"))


def redirect(item: Item, clone: Path) -> str | None:
    """Lets the clone of a guest's overlay read the clone of its backing file. Returns the former name in its header, or
    "" if that was right already, or None if the header has no room for the new name."""
    old, new = qcow2.backing_name(str(clone)), relative_name(item.path, item.backing)
    if new in (old, f"./{old}"):
        return ""
    with suppress(ClusterError), clone.open("r+b", 0) as image:
        qcow2.set_backing_file(image.fileno(), new)
        return old
    return None


def link_other_datastores(subject: Subject, manifest: Manifest) -> None:
    """Makes a link for each backing file on another datastore, at the place where its overlay looks for it."""
    items = {each.path: each for each in manifest.items}
    for overlay in manifest.items:
        part, below = subject.part(manifest.id, manifest.datastore, overlay.datastore), overlay
        for _ in items:  # The headers of a damaged guest may form a circle.
            if below.backing not in items:
                break
            below = items[below.backing]
            if below.datastore != overlay.datastore and not is_symlink(link := part / below.path):
                link.parent.mkdir(0o700, parents=True, exist_ok=True)
                target = os.path.realpath(subject.path_of(manifest, below))
                link.symlink_to(os.path.relpath(target, link.parent.resolve()))
                sync(link.parent)


def needed_file(directory: Path, path: str, clone: Path, paths: Collection[str]) -> str:
    """Returns a file that the image `path` of a directory needs and that is not among the items `paths`, or "". The
    result is printable, and has no link in its directories."""
    for name in qcow2.named_files(str(clone)):
        parent, base = os.path.split(os.path.join(directory, os.path.dirname(path), name))
        needed = os.path.join(os.path.realpath(parent), base)
        if os.path.relpath(needed, os.path.realpath(directory)) not in paths:
            return needed if needed.isprintable() else ascii(needed)
    return ""
