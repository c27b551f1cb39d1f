"""The description of a tree, and the file in which a tree travels."""

import gzip
import re
import tarfile
import zlib
from pathlib import Path
from typing import Final

import msgspec

from corral.base.errors import ConfigurationError
from corral.real.atomic import write_file
from corral.real.installation import MANIFEST, PURE_PYTHON

NAME: Final = re.compile(r"corral-[\w.+!]+-\w+\.tar\.gz", re.ASCII)
PARTS: Final = (MANIFEST, PURE_PYTHON, "bin", "lib", "share")
PYTHON: Final = "3.15"
LIBRARY: Final = f"lib/python{PYTHON}"
# The hook of libvirt names its program in the installation of 0.5.0, until the service of guests has restarted.
FORMER_PYTHONS: Final = ("python3.11", "python3.12", "python3.13", "python3.14")
HOOK: Final = "site-packages/corral/guests/hook.py"


class Manifest(msgspec.Struct, frozen=True):
    """The content of `tree.json`."""

    version: str  # of corral
    digest: str  # Two trees with the same digest were made of the same inputs.
    python: str  # its version, such as 3.15.1
    machine: str  # as `uname -m` prints it
    glibc: str  # the oldest version that has all symbols which the tree needs
    libvirt: str | None  # the version against which the binding was built; None: there is no binding
    packages: tuple[str, ...]  # those of `--with`; an installed tree also has those of the trees before it
    is_compiled: bool

    @property
    def file_name(self) -> str:
        return f"corral-{self.version}-{self.machine}.tar.gz"


def numbers(version: str) -> list[int]:
    """Returns a key that sorts versions."""
    return [int(part) for part in re.findall(r"\d+", version)]


def manifest_in(prefix: Path) -> Manifest | None:
    """Returns None unless the directory is an unpacked tree. Raises ConfigurationError and OSError."""
    try:
        return decode_manifest((prefix / MANIFEST).read_bytes(), str(prefix / MANIFEST))
    except FileNotFoundError:
        return None


def decode_manifest(content: bytes, place: str) -> Manifest:
    """Raises ConfigurationError, which names the place of the file."""
    try:
        return msgspec.json.decode(content, type=Manifest)
    except msgspec.DecodeError as error:
        raise ConfigurationError(f"{place} is damaged ({error}); install corral again") from None


def write_manifest(prefix: Path, manifest: Manifest) -> None:
    """Raises OSError."""
    write_file(prefix / MANIFEST, msgspec.json.format(msgspec.json.encode(manifest)) + b"\n", 0o644)


def manifest_of(file: Path, *, is_checked: bool = False) -> Manifest:
    """Reads the whole file, so that its checksum shows any damage. That takes a second or more, so it stops at the
    manifest of a file that `is_checked` already. Raises ConfigurationError and OSError."""
    try:
        with gzip.open(file) as stream, tarfile.open(fileobj=stream, mode="r|") as archive:
            member = next((each for each in archive if each.name.removeprefix("./") == MANIFEST), None)
            if member is None or (content := archive.extractfile(member)) is None:
                raise ConfigurationError(f"{file} is not a tree of corral; `make tree` makes one")
            manifest = msgspec.json.decode(content.read(), type=Manifest)
            while not is_checked and stream.read(1 << 20):
                pass
    except tarfile.TarError, gzip.BadGzipFile, EOFError, zlib.error, msgspec.DecodeError:
        raise ConfigurationError(f"{file} is damaged; fetch or build it again") from None
    return manifest


def _of_root(member: tarfile.TarInfo) -> tarfile.TarInfo:
    mode = 0o755 if member.isdir() or member.mode & 0o100 else 0o644
    return member.replace(uid=0, gid=0, uname="root", gname="root", mode=mode, mtime=int(member.mtime), deep=False)


def pack(prefix: Path, manifest: Manifest, directory: Path) -> Path:
    """Writes the file of an unpacked tree into a directory, and returns its path. It leaves out the files that an
    upgrade has kept for the processes of the former Python."""

    def select(member: tarfile.TarInfo) -> tarfile.TarInfo | None:
        return None if member.name.partition("/")[2] in FORMER_PYTHONS else _of_root(member)

    # The usual level takes three times as long, and saves only a tenth of the size.
    with tarfile.open(file := directory / manifest.file_name, "w:gz", compresslevel=3) as archive:
        for name in PARTS:
            if (prefix / name).exists():
                archive.add(prefix / name, name, filter=select)
        for python in FORMER_PYTHONS:
            link = archive.gettarinfo(prefix / MANIFEST, f"lib/{python}/{HOOK}")
            link.type, link.size, link.linkname = tarfile.SYMTYPE, 0, f"../../../../../{LIBRARY}/{HOOK}"
            for folder in reversed(Path(link.name).parents[:-2]):
                archive.add(prefix / LIBRARY, str(folder), recursive=False, filter=_of_root)
            archive.addfile(_of_root(link))
    return file
