"""Finds all files behind an image, and decides which of them the images in a snapshot read. All functions block, and
raise OSError.

The definition of a guest declares the format of each image, and each header that of its backing file. corral follows
and changes only headers of a declared format, because a guest can write any header into its raw disk. So a header that
is found in a directory, or in a backing file without a format, only causes a warning or a refusal.
"""

import os
import re
import subprocess
from collections.abc import Collection, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, NamedTuple

from corral import ClusterError
from corral.snapshots import qcow2
from corral.snapshots.inventory import Storage, stated_chains
from corral.snapshots.manifest import Item, Manifest
from corral.snapshots.paths import is_symlink
from corral.snapshots.subject import Subject, sync

CHAIN_MAX: Final = 201  # libvirt accepts 200 backing files.
INFO_S: Final = 10
PLAIN: Final = ("raw", "iso", "file", "host_device")  # An image of these formats has no header.
PROTOCOL: Final = re.compile(r"[^/:]*:")  # QEMU and libvirt take no name with such a beginning for a path.


class Layer(NamedTuple):
    """One image of a backing chain. Its `format` is "" if nothing declares that. `parts` has the other files with data
    of this image: a data file, or the extents of a vmdk. `overrides` has those of its files that the definition names
    in place of its header, and "" if the definition drops its backing file."""

    path: str
    format: str
    parts: tuple[str, ...] = ()
    backing: str = ""
    overrides: tuple[str, ...] = ()


class _Header(NamedTuple):
    """The names in the header of an image. A data file without a name is ""."""

    parts: tuple[str, ...] = ()
    backing: str = ""
    backing_format: str = ""


def layers(path: str, kind: str, xml: str) -> Iterator[Layer]:
    """Yields an image of the format `kind` and then each backing file, and so names all files behind that image. As in
    libvirt, a name or a format in the `xml` of its guest replaces that in a header. It opens a file only when the
    caller asks for that layer. Raises ClusterError if it cannot tell which files an image needs."""
    kind, stated = kind or "raw", iter(stated_chains(xml).get(path, ()))  # libvirt probes no disk.
    own = next(stated, None)
    for _ in range(CHAIN_MAX):
        header, below = _read_header(path, kind), next(stated, None)
        layer = _resolved(path, kind, header, own and own.data, below)
        yield layer
        if not layer.backing:
            return
        path, kind, own = layer.backing, (below and below.format) or header.backing_format, below
    raise ClusterError(f"the chain of backing files of {path} has no end")


def _resolved(path: str, kind: str, header: _Header, data: Storage | None, below: Storage | None) -> Layer:
    """Returns the layer of an image with this header, to which the definition may give a data file and a backing file.
    If both name the same file, the result has the name from the header."""
    overrides = []

    def is_same(first: str, second: str) -> bool:
        return os.path.realpath(first) == os.path.realpath(second)

    def chosen(name: str, stated: Storage | None) -> str:
        protocol, in_header = PROTOCOL.match(name), name and os.path.join(os.path.dirname(path), name)
        if stated is None:
            if protocol:
                raise ClusterError(f"a name in the header of {path} begins with `{protocol[0]}`, and is no path")
            return in_header
        if stated.type not in ("file", "block"):
            raise ClusterError(f"{path} uses {stated.name}, which has the type {stated.type}")
        if in_header == stated.name or (name and stated.name and is_same(in_header, stated.name)):
            return in_header
        overrides.append(stated.name)
        return stated.name

    parts = (chosen("".join(header.parts), data),) if data else tuple(chosen(each, None) for each in header.parts)
    if "" in parts:
        raise ClusterError(f"{path} has a data file, and neither its header nor the definition names that")
    backing = chosen(header.backing, below)
    return Layer(path, kind, parts, backing, tuple(overrides))


def _read_header(path: str, kind: str) -> _Header:
    if kind in PLAIN:
        return _Header()
    if kind == "qcow2":
        parts = (qcow2.data_file_name(path),) if qcow2.has_data_file(path) else ()
        return _Header(parts, qcow2.backing_name(path), qcow2.declared_format(path))
    if not kind:
        if qcow2.shows_other_files(path):
            raise ClusterError(
                f"{path} may need further files, and its overlay does not declare its format; add that format with "
                "`qemu-img rebase -u -F`"
            )
        return _Header()
    facts = facts_of(path, kind)
    extents = (each["filename"] for each in facts.get("format-specific", {}).get("data", {}).get("extents", ()))
    parts = tuple(each for each in extents if each != path)
    return _Header(parts, facts.get("backing-filename", ""), facts.get("backing-filename-format", ""))


def facts_of(path: str, kind: str) -> dict[str, Any]:
    """Returns the output of `qemu-img info` for an image of a declared format. Raises ClusterError without that."""
    os.stat(path)  # A missing file raises the same error in each format.
    try:
        return qcow2.facts(path, kind, INFO_S)
    except (ClusterError, OSError, subprocess.TimeoutExpired) as error:
        raise ClusterError(f"qemu-img cannot read the {kind} image {path}: {error}") from None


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
