"""The files of a guest for a snapshot. These functions block.

The path of an item has the name of its datastore and the path within that. So it is the same on all hosts, whatever
links and bind mounts lead to the file.
"""

import fcntl
import logging
import os
import re
import struct
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from functools import cache
from pathlib import Path, PurePath
from typing import Final, final

from corral import ClusterError
from corral.guests import hook
from corral.snapshots import chains, history, inventory
from corral.snapshots import definition as definitions
from corral.snapshots.definition import Definition, Obstacle
from corral.snapshots.draft import Source
from corral.snapshots.inventory import TPM_STATE, Kind, Reference, Role
from corral.snapshots.paths import all_below, exists, is_file, is_symlink
from corral.snapshots.subject import OF_CORRAL, Subject, opened

LINKS_MAX: Final = 40
CLONED: Final = (Kind.DISK, Kind.BOOT, Kind.NVRAM, Kind.TPM)
ID_SUFFIX: Final = re.compile(r"\.\d{8}-\d{6}-[0-9a-f]{4}-\d+")  # An earlier restore or move has added this to a name.
# These doubts only ask which image has the newest data. The pause of a running guest shows which images it uses.
SETTLED_BY_PAUSE: Final = (Obstacle.NEWER_OVERLAY, Obstacle.CHANGED_BACKING)
FLOCK: Final = struct.Struct("hhqqi4x")

log = logging.getLogger("corral.guests")


def with_id(path: PurePath, unique_id: str, index: int) -> PurePath:
    """Returns another name for a file whose path is taken, such as web.ID-0.qcow2 for web.qcow2. `unique_id` belongs to
    a restore or a move, and replaces the id of an earlier one."""
    plain = PurePath(ID_SUFFIX.sub("", path.name))
    return path.with_name(f"{plain.stem[:50]}.{unique_id}-{index}{plain.suffix[:8]}")


def require_known_disks(known: Definition, *, is_running: bool) -> None:
    """Raises ClusterError if a snapshot could get other images than those with the data of the guest. A restore would
    end that doubt in silence. A tie to a host is no such reason."""
    if known.doubt and not (is_running and known.obstacle_kind in SETTLED_BY_PAUSE):
        raise ClusterError(f"{known.doubt}; remove that cause first")


def is_of_corral(item_path: str) -> bool:
    return any(each in OF_CORRAL for each in PurePath(item_path).parts[1:2])


def _names_of(given: str) -> tuple[str, str]:
    """Returns the target of the link `given` and that link, or (`given`, "") if it is no link. These become
    `Item.named` and `Item.link`. Links among the parent directories stay, because they may differ between the hosts."""
    path = given
    for _ in range(LINKS_MAX):
        if not os.path.islink(path):
            break
        path = os.path.join(os.path.dirname(path), os.readlink(path))
    return path, given if path != given else ""


def _trusted_path(path: str) -> str:
    """Returns the real path of a file. Raises ClusterError for a user's link, which could lead to any other file."""
    place = Path(path)
    for _ in range(LINKS_MAX):
        if (link := next((each for each in (*reversed(place.parents), place) if is_symlink(each)), None)) is None:
            break
        if link.lstat().st_uid != os.geteuid():
            raise ClusterError(f"the link {link} does not belong to root; check it, and use `chown -h root`")
        place = link.parent / link.readlink() / place.relative_to(link)
    return os.path.normpath(place)


def tpm_states(definition: Definition) -> list[str]:
    paths = sorted(inventory.values_of(definition.xml, Kind.TPM))
    return [f"{TPM_STATE}/{definition.uuid}" if each == TPM_STATE else each for each in paths]


def _tpm_files(definition: Definition) -> Iterator[str]:
    for state in map(Path, tpm_states(definition)):
        yield from (str(it) for it in (state, *sorted(all_below(state))) if is_file(it) and it.name != ".lock")


def _next_backing(chain: Iterator[chains.Layer], *, skips_missing: bool) -> str:
    """Returns the backing file of the next layer, or "". Raises ClusterError if a snapshot would lack another file of
    that layer, unless it `skips_missing`. A snapshot can redirect only the backing file of a qcow2 image."""
    if skips_missing:
        with suppress(ClusterError):
            layer = next(chain)
            return layer.backing if layer.format == "qcow2" and is_file(layer.backing) else ""
        return ""
    layer = next(chain)
    if layer.backing in layer.overrides:
        raise ClusterError(
            f"its definition and the header of {layer.path} name different backing files; stop it, and correct the "
            "header with `qemu-img rebase -u`"
        )
    if layer.parts or (layer.backing and layer.format != "qcow2"):
        other = (*layer.parts, layer.backing)[0]
        raise ClusterError(
            f"{layer.path} keeps data in {other}, which a snapshot would lack; join them with `qemu-img convert`"
        )
    return layer.backing


@final
class GuestFiles:
    """`datastores` maps each mount point, also that of a bind mount, to its datastore. The methods raise ClusterError
    and OSError."""

    def __init__(self, subject: Subject, datastores: Mapping[str, str]) -> None:
        self.subject: Final = subject
        self._roots: Final = {
            place: datastores[place] + root for place, (_, root) in hook.mount_table().items() if place in datastores
        }

    def item_path(self, path: str) -> str:
        """Converts a path on this host to DATASTORE/PATH, after following its links. Returns "" outside datastores."""
        return self.below_mount(os.path.realpath(path))

    def below_mount(self, real: str) -> str:
        """Returns the result of `item_path` for a path without links."""
        place = max((each for each in self._roots if hook.is_below(real, each)), default="")
        return place and os.path.normpath(self._roots[place] + real.removeprefix(place))

    def sources(self, definition: Definition, *, skips_missing: bool = False) -> list[Source]:
        """Returns the files for a snapshot, beginning with the first disk. With `skips_missing`, files may be missing
        or damaged. Files of the host are left out, and `Manifest.lacks` names them."""
        for target in (it for it, path in definition.disks.items() if not self._is_local(definition, path)):
            if (kind := definitions.format_of(definition.xml, target)) not in ("raw", "qcow2", ""):
                raise ClusterError(f"its disk {target} has the format {kind}; only raw and qcow2 can have snapshots")
        found: dict[str, Source] = {}
        for file in self._files(definition):
            chain = chains.layers(file.value, file.format, definition.xml)
            path, is_written = file.value, file.is_written
            while path and (not skips_missing or exists(path)):
                if not (key := self.below_mount(_trusted_path(path))):
                    raise ClusterError(f"{path} is not on a datastore that is mounted here")
                if is_written and is_of_corral(key):
                    raise ClusterError(f"{path} belongs to corral, and can be no disk of a guest")
                below = _next_backing(chain, skips_missing=skips_missing)
                below = "" if below and self._is_local(definition, below) else below
                is_written = is_written or (key in found and found[key].is_written)
                backing = below and self.item_path(below)
                found[key] = Source(key, key.partition("/")[0], is_written, backing, *_names_of(path))
                path, is_written = below, False
        return list(found.values())

    def source_at(self, path: str) -> Source | None:
        """Returns the source for a file that a guest writes, which may be missing. It is None outside datastores."""
        key = self.item_path(path) and self.below_mount(_trusted_path(path))
        return Source(key, key.partition("/")[0], True, "", *_names_of(path)) if key and not is_of_corral(key) else None

    def _is_local(self, known: Definition, path: str) -> bool:
        """Returns whether a file belongs to a host. One that is only on no datastore now, because a mount or a link is
        missing here, does not."""
        if path in known.on_datastores or self.item_path(path):
            return False
        roles = {each.role for each in inventory.files(known.xml) if each.value == path}
        is_expected = roles == {Role.READ} or (known.obstacle and (roles or path in known.backing))
        return bool(is_expected and (known.on_datastores or exists(path)))

    def _files(self, known: Definition) -> Iterator[Reference]:
        """Yields each file of a snapshot, except the backing files."""
        wanted = (it for it in inventory.files(known.xml) if it.role is not Role.MEDIUM and it.kind in CLONED)
        for file in (each for each in wanted if not self._is_local(known, each.value)):
            if file.kind is Kind.TPM:
                yield from (file._replace(value=path) for path in _tpm_files(known))
            elif file.must_exist or is_file(file.value):
                yield file

    def tpm_sources(self, definition: Definition) -> list[Source]:
        keys = {self.below_mount(_trusted_path(path)): path for path in _tpm_files(definition)}
        return [Source(key, key.partition("/")[0], True, "", *_names_of(path)) for key, path in keys.items() if key]

    def used_by(self, others: Iterable[Definition]) -> set[str]:
        """Returns the paths of items for the files of these guests. It finds their links by listing directories,
        because a lookup of an image takes its lock from the host that uses it."""

        @cache
        def listed(directory: str) -> tuple[str, set[str]]:
            real = os.path.realpath(directory)
            with suppress(FileNotFoundError, NotADirectoryError), os.scandir(real) as entries:
                return real, {entry.name for entry in entries if entry.is_symlink()}
            return real, set()

        def resolved(path: str) -> str:
            for _ in range(LINKS_MAX):
                (directory, links), name = listed(os.path.dirname(path)), os.path.basename(path)
                if name not in links:
                    break
                path = os.path.join(directory, os.readlink(os.path.join(directory, name)))
            return os.path.normpath(os.path.join(directory, name))

        paths = {path for each in others for path in (*each.backing, *(it.value for it in inventory.files(each.xml)))}
        return {self.below_mount(resolved(each)) for each in paths}

    def rewind_kept(self, new: Definition, restored: Collection[str], others: Collection[Definition]) -> None:
        """Removes the bitmaps of the disks that a restore has kept, because their checkpoints are gone, and libvirt
        could not use their names again (SNAP-7). It changes no image that another guest or a program uses. The bitmaps
        still fit their data, so a failure must not keep the guest off."""
        disks = (it for it in inventory.files(new.xml) if it.role in (Role.OWN, Role.EXCLUDED) and it.format == "qcow2")
        for name in (each.value for each in disks):
            try:
                kept = self.source_at(name)
                if not kept or kept.path in restored or kept.path in self.used_by(others) or self.is_locked(kept.path):
                    continue
                with self.subject.pinned(kept.path) as place, opened(place) as image:
                    before = os.fstat(image)
                    history.rewind_images(new.xml, {name: f"/proc/self/fd/{image}"})
                    os.utime(image, ns=(before.st_atime_ns, before.st_mtime_ns))  # `late_overlay` compares this time.
            except (ClusterError, OSError) as error:
                log.warning("%s keeps its dirty bitmaps: %s", name, error)

    def is_locked(self, path: str) -> bool:
        """Returns whether a QEMU on any host has this image open."""
        with suppress(FileNotFoundError), self.subject.pinned(path) as place, opened(place) as image:
            holder = fcntl.fcntl(image, fcntl.F_OFD_GETLK, FLOCK.pack(fcntl.F_WRLCK, os.SEEK_SET, 0, 0, 0))
            return bool(FLOCK.unpack(holder)[0] != fcntl.F_UNLCK)
        return False

    def require_unlocked(self, paths: Iterable[str]) -> None:
        for path in filter(self.is_locked, paths):
            raise ClusterError(f"a program uses {self.subject.original(path)}; `corral gfs openers` names it")
