"""Reads, creates and changes the headers of qcow2 images. These functions block, and raise ClusterError and OSError."""

import json
import os
import re
import struct
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from corral import ClusterError
from corral.snapshots.manifest import Owner
from corral.snapshots.owners import ACL, give, owner_at

MAGIC: Final = b"QFI\xfb"
HEADER: Final = struct.Struct(">4s4xQI")  # A qcow2 image begins with its magic, and the place of its backing file.
PATH_MAX: Final = 1023
START: Final = 1 << 16  # The name of the backing file must end within this number of bytes of an image.
FEATURES: Final = struct.Struct(">4sI64xQ")  # A qcow2 image has its magic, its version and its incompatible features.
DATA_FILE: Final = 4
SIZE_AT: Final = 16  # The header has the length of the name of the backing file here.
BITS_AT: Final = 23  # This byte has the bits of the size of a cluster.
HEADER_MIN: Final = 72
CLUSTER_MAX: Final = 2 << 20
VERSION_2: Final = b"\0\0\0\2"
EXTENSION: Final = struct.Struct(">II")  # Each extension of the header begins with its type and its length.
BACKING_FORMAT: Final = 0xE2792ACA
DATA_FILE_NAME: Final = 0x44415441
AUTOCLEAR_AT: Final = 95  # This byte of a header of version 3 has the bit that makes the extension BITMAPS valid.
HAS_BITMAPS: Final = 1
BITMAPS: Final = 0x23852875
BITMAPS_SIZE: Final = 24
BITMAPS_S: Final = 60
# QEMU recognizes by these beginnings the formats in which an image can name other files. A vmdk may be a text.
SIGNATURES: Final = {
    "qcow": re.compile(rb"QFI\xfb\0\0\0\x01"),
    "qcow2": re.compile(MAGIC),
    "qed": re.compile(rb"QED\0"),
    "vmdk": re.compile(rb"KDMV|COWD|# Disk DescriptorFile|(#.*\n| *\r?\n)*version=[123]\r?\n"),
}
# These match a qed image with a backing file, and a vmdk that has a parent or is only the descriptor of its extents.
INCOMPLETE: Final = {
    "qed": re.compile(rb"QED\0.{12}[\x01\x03\x05\x07]", re.DOTALL),
    "vmdk": re.compile(rb"(?!KDMV|COWD)|KDMV.{8}\0{8}|.*parentFileNameHint", re.DOTALL),
}
EXTENT: Final = re.compile(rb"\{.*?\}")
KEPT: Final = ("compat", "refcount-bits", "lazy-refcounts", "extended-l2", "compression-type")


def _start_of(path: str, size: int = 4096) -> bytes:
    with open(path, "rb", buffering=0) as image:
        return image.read(size)


def _text(content: bytes) -> str:
    """Returns a name from a header. It ends at its first zero byte, as it does for QEMU and libvirt."""
    return os.fsdecode(content.partition(b"\0")[0])


def probed_format(path: str) -> str:
    """Returns the format that the content of a file suggests, or "raw" if it can name no other file. A guest can write
    any header into its raw disk, so the result may only cause a warning or a refusal."""
    start = _start_of(path)
    return next((name for name, signature in SIGNATURES.items() if signature.match(start)), "raw")


def shows_other_files(path: str) -> bool:
    """Returns whether a file would need further files in its probed format. It does not ask qemu-img, which would open
    the files that a guest has named in its raw disk."""
    if pattern := INCOMPLETE.get(probed_format(path)):
        return bool(pattern.match(_start_of(path, START)))
    return any(named_files(path))


def backing_name(path: str) -> str:
    """Returns the name of the backing file as the header of a qcow2 image has it, and "" for any other file."""
    with open(path, "rb", buffering=0) as image:
        magic, offset, size = HEADER.unpack(image.read(HEADER.size).ljust(HEADER.size))
        if magic != MAGIC or not 0 < offset < 1 << 32 or size > PATH_MAX:
            return ""
        return _text(os.pread(image.fileno(), size, offset))


def backing_file(path: str) -> str:
    """Returns the backing file of a qcow2 image, and "" for any other file."""
    return (name := backing_name(path)) and os.path.join(os.path.dirname(path), name)


def _header(path: str) -> bytes:
    """Returns the header of a qcow2 image with the place of its extensions, and b"" for any other file."""
    start = _start_of(path).ljust(HEADER_MIN, b"\0")
    if not start.startswith(MAGIC):
        return b""
    end = min(HEADER.unpack_from(start)[1] or 1 << start[BITS_AT], CLUSTER_MAX)
    return (start[:end] if end <= len(start) else _start_of(path, end)).ljust(HEADER_MIN, b"\0")


def _extensions(header: bytes) -> Iterator[tuple[int, int, bytes]]:
    """Yields the type, the offset and the content of each extension."""
    at = 72 if header[4:8] == VERSION_2 else int.from_bytes(header[100:104], "big")
    while at + EXTENSION.size <= len(header) and any(header[at : at + 4]):
        kind, size = EXTENSION.unpack_from(header, at)
        yield kind, at, header[at + EXTENSION.size : at + EXTENSION.size + size]
        at += EXTENSION.size + size + -size % 8


def _extension(header: bytes, wanted: int) -> str:
    """Returns the text of an extension, or "". The last one of a type counts, as in QEMU."""
    return _text({kind: content for kind, _, content in _extensions(header)}.get(wanted, b""))


def backing_format(path: str) -> str:
    """Returns the format that the header of a qcow2 image declares for its backing file, or "". libvirt skips no
    padding, so it could miss an extension or find another one. Only the first one counts, and only without a twin."""
    kind, _, content = next(_extensions(header := _header(path)), (0, 0, b""))
    return _text(content) if kind == BACKING_FORMAT and header.count(BACKING_FORMAT.to_bytes(4, "big")) == 1 else ""


def declared_format(path: str) -> str:
    """Returns the format of the backing file as QEMU reads it from the header of a qcow2 image, or ""."""
    return _extension(_header(path), BACKING_FORMAT)


def data_file_name(path: str) -> str:
    return _extension(_header(path), DATA_FILE_NAME)


def named_files(path: str) -> Iterator[str]:
    """Yields the names of the backing file and of the data file in the header of a qcow2 image."""
    if name := backing_name(path):
        yield name
    if has_data_file(path):
        yield data_file_name(path) or "its data file"


def has_data_file(path: str) -> bool:
    """Returns whether a qcow2 image has an external data file. The name of one counts also without the feature bit,
    because libvirt may hand that file to the user of QEMU."""
    _, version, features = FEATURES.unpack_from((header := _header(path)).ljust(FEATURES.size, b"\0"))
    return (version > 2 and bool(features & DATA_FILE)) or bool(_extension(header, DATA_FILE_NAME))


def backing_patches(start: bytes, name: str) -> dict[int, bytes]:
    """Returns the writes, as {offset: bytes}, that make `name` the backing file of an overlay. `start` holds the first
    START bytes of that image. The new name overwrites the old one and may be longer, because qcow2 stores nothing
    behind it in the first cluster. Raises ClusterError if it does not fit, or if the image has no backing file."""
    header, text = start[:HEADER_MIN].ljust(HEADER_MIN, b"\0"), os.fsencode(name)
    offset, cluster = HEADER.unpack_from(header)[1], 1 << header[BITS_AT]
    if not 0 < offset <= min(cluster, len(start)) - len(text) or len(text) > PATH_MAX:
        raise ClusterError(f"the header of an image has no room for the name of its backing file {name}")
    return {offset: text, SIZE_AT: len(text).to_bytes(4, "big")}


def name_patches(start: bytes) -> dict[int, bytes]:
    """Returns the writes that give a copy of an overlay the name of the backing file in `start`, and all that earlier
    names have left behind it. The arguments and the result are as for `backing_patches`."""
    header = start[:HEADER_MIN].ljust(HEADER_MIN, b"\0")
    offset = HEADER.unpack_from(header)[1]
    return {offset: start[offset : min(offset + PATH_MAX, 1 << header[BITS_AT])], SIZE_AT: header[SIZE_AT:][:4]}


def set_backing_file(descriptor: int, name: str) -> None:
    """Replaces the name of the backing file in an unused image. Unlike `qemu-img rebase`, this needs no key for an
    encrypted image."""
    for offset, patch in backing_patches(os.pread(descriptor, START, 0), name).items():
        os.pwrite(descriptor, patch, offset)


def _bitmaps_at(header: bytes) -> int:
    found = (at for kind, at, content in _extensions(header) if (kind, len(content)) == (BITMAPS, BITMAPS_SIZE))
    return next((at for at in found if at > AUTOCLEAR_AT and header[4:8] != VERSION_2), 0)


def drop_bitmaps(path: str) -> None:
    """Removes all persistent dirty bitmaps of an unused qcow2 image, and opens no other file. If qemu-img cannot do
    that in time, or lacks the key, the header forgets them, and their few clusters stay allocated."""
    if not _bitmaps_at(_header(path)):
        return
    with open(path, "r+b", buffering=0) as image:
        pinned, deadline = f"/proc/{os.getpid()}/fd/{image.fileno()}", time.monotonic() + BITMAPS_S
        with suppress(ClusterError, OSError, subprocess.TimeoutExpired):
            for each in () if has_data_file(pinned) else facts(pinned)["format-specific"]["data"].get("bitmaps", ()):
                _qemu_img("bitmap", "--remove", "--", pinned, each["name"], seconds=deadline - time.monotonic())
        if at := _bitmaps_at(header := _header(pinned)):
            # The bit alone is not enough: with the extension, `qemu-img check -r` would drop the internal snapshots.
            os.pwrite(image.fileno(), header[at + EXTENSION.size + BITMAPS_SIZE :].ljust(len(header) - at, b"\0"), at)
            os.pwrite(image.fileno(), bytes([header[AUTOCLEAR_AT] & ~HAS_BITMAPS]), AUTOCLEAR_AT)
        os.fsync(image.fileno())


def facts(path: str, kind: str = "qcow2", seconds: float | None = None) -> dict[str, Any]:
    """Returns the output of `qemu-img info` for an image of the format `kind`, also for one that is in use."""
    return dict(json.loads(_qemu_img("info", "--force-share", "--output=json", path, kind=kind, seconds=seconds)))


def mapped_bytes(path: str, *, with_zeros: bool, check: Callable[[], None]) -> int:
    """Returns the bytes of the guest's disk that an image has clusters for, without its backing files. A compressed
    cluster counts in full, and one that is a hole of the file only `with_zeros`. The image may be in use. If qemu-img
    fails on its changing tables, the result is the size of the disk. `check` can end the count by an error."""
    total, words = 0, ("qemu-img", "map", "-f", "qcow2", "--force-share", "--output=json", path)
    with subprocess.Popen(words, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL) as process:
        for line in process.stdout or ():  # Each extent has a line, and there may be millions.
            check()
            for each in map(json.loads, EXTENT.findall(line)):
                if each["data"] and not each["depth"] and (with_zeros or not each["zero"]):
                    total += each["length"]
    return int(facts(path)["virtual-size"]) if process.returncode else total


def create_like(path: str, model: str, backing: str) -> None:
    """Makes an empty image with the size and the options of `model`. `backing` is its backing file, or ""."""
    found = facts(model)
    options = [f"-ocluster_size={found['cluster-size']}"]
    for name, value in found["format-specific"]["data"].items():
        if name in KEPT and value:
            options.append(f"-o{name.replace('-', '_')}={'on' if value is True else value}")
    if backing:
        if "backing-filename-format" not in found:
            raise ClusterError("an image does not name the format of its backing file; stop the guest for the move")
        options += "-u", "-b", backing, "-F", found["backing-filename-format"]
    _qemu_img("create", *options, path, str(found["virtual-size"]))


def create_overlay(overlay: str, image: str, kind: str, size: int) -> None:
    """Creates an empty overlay with the owner and the permissions of its image."""
    with open(image, "rb") as model:
        owner = owner_at(model.fileno(), Path(overlay))
    descriptor = os.open(overlay, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    try:
        with open(descriptor, "wb"):
            acl = {name: value for name, value in owner.xattrs.items() if name == ACL}
            give(descriptor, Owner(owner.uid, owner.gid, owner.mode & 0o777, acl))
        _qemu_img("create", "-u", "-b", image, "-F", kind, overlay, str(size))
    except (ClusterError, OSError) as error:
        os.unlink(overlay)
        raise ClusterError(f"the overlay cannot be created: {error}") from None


def _qemu_img(command: str, *arguments: str, kind: str = "qcow2", seconds: float | None = None) -> str:
    words = "qemu-img", command, "-f", kind, *arguments
    done = subprocess.run(words, capture_output=True, text=True, errors="replace", timeout=seconds, check=False)
    if done.returncode:
        raise ClusterError(done.stderr.strip())
    return done.stdout
