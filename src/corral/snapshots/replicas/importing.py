"""Stores the data of a point as a snapshot, which an ordinary restore then uses. All functions block, and raise
ClusterError and OSError.

A point is not trusted (REPL-3). Its copies are checked in .snapshots, to which no other user has access. The manifest
comes last, so the next holder of the lock removes all that an interrupted import has left (SNAP-1).
"""

import errno
import os
import stat
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, suppress
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple, final

from msgspec.structs import replace

import corral
from corral import Clone, ClusterError
from corral.snapshots import chains, directories, draft, editing, inventory, qcow2, restore_notes, restoring, room
from corral.snapshots.manifest import FROM_POINT, Item, Manifest
from corral.snapshots.paths import exists
from corral.snapshots.replicas import content, recovery, screening
from corral.snapshots.replicas.messages import CHUNK, HASH, length_of
from corral.snapshots.replicas.points import Damaged, Point
from corral.snapshots.restore_plan import Adoption, Plan
from corral.snapshots.subject import APPEND_ONLY, IMMUTABLE, Pinned, Subject, flags_of, opened, sync

RESERVE: Final = 0.01  # A copy leaves this share of a datastore free, because a full one pauses its guests.
RESERVE_MAX: Final = 1 << 30

GiveUp = Callable[[Sequence[str]], None]


class _Cost(NamedTuple):
    """The space that the copy of one file needs on a datastore. It needs `bytes` while it shares blocks with the file
    that it replaces. If that file is emptied, it needs `whole`. `if_emptied` is `whole` minus the freed bytes."""

    datastore: str
    bytes: int
    whole: int = 0
    if_emptied: int = 0


@final
class Import:
    """Makes the snapshot of an adoption, but only with the items that its `plan` wants. With `is_trusted`, an image may
    name other files.

    If the plan discards, and the data does not fit beside the replaced files, some of these are emptied first. Before
    that, `give_up` gets their paths. It must raise an error if one is in use, and keep a guest from starting."""

    def __init__(
        self, subject: Subject, point: Point, adoption: Adoption, plan: Plan, tell: content.Tell, give_up: GiveUp, *,
        is_trusted: bool,
    ) -> None:  # fmt: skip
        if not (items := tuple(each for each in adoption.manifest.items if each.path in plan.places)):
            raise ClusterError("this restore would take no file from the point; name a disk with --disk")
        self._subject: Final = subject
        self._point: Final = point
        self._bases: Final = adoption.bases
        self._plan: Final = plan
        self._tell: Final = content.seldom(lambda text: tell(f"this host {text}"))
        self._give_up: Final = give_up
        self._is_trusted: Final = is_trusted
        by_path = {each.path: each for each in point.note.manifest.items}
        self._offered: Final = {each.path: by_path[adoption.origins[each.path]] for each in items}
        self._manifest = replace(adoption.manifest, items=items, datastore=items[0].datastore)

    def run(self) -> None:
        """Takes the lock, and releases it."""
        subject = self._subject
        try:
            self._keep_bases()
            if self._manifest.definition:
                subject.lock(self._manifest.datastores)
            else:
                directories.lock(subject)
            if self._plan.discards:
                self._make_room()
            copies = {item.path: subject.path_of(self._manifest, item) for item in self._manifest.items}
            for item in self._manifest.items:
                copies[item.path].parent.mkdir(0o700, parents=True, exist_ok=True)
                self._copy(item, copies[item.path])
            manifest = self._screened(copies)
            for item in manifest.items:
                _seal(item, copies[item.path])
            draft.publish(subject, manifest)
        except (ClusterError, OSError) as error:
            raise ClusterError(self._explained(error)) from None
        finally:
            with suppress(ClusterError, OSError):
                subject.sweep()
            subject.unlock()

    def _explained(self, error: ClusterError | OSError) -> str:
        text = f"{error}; take another point" if isinstance(error, Damaged) else str(error)
        if room.lacks_space(error):
            step = "" if self._plan.discards else ", or give up the present content with --discard"
            text = f"there is no room for the data of the point: {error}. Free space{step}"
        if restore_notes.is_mixed(self._subject):
            return f"{text}. Its files may be empty or have different ages, so repeat the restore"
        return f"{text}. No file is replaced"

    # --- the files that the guest has already

    def _keep_bases(self) -> None:
        """Puts each of the bases in place of an item with its content. So the restore leaves a template as it is."""
        manifest, kept = self._manifest, dict[str, Item]()
        for item in (each for each in reversed(manifest.items) if not each.is_written):  # A backing file comes first.
            if not item.backing or item.backing in kept:
                twins = (it for it in self._bases if it.size == item.size)
                if base := next((it for it in twins if self._is_equal(item, it, kept.get(item.backing))), None):
                    name = item.backing and qcow2.backing_name(base.named)
                    kept[item.path] = replace(base, backing=name and kept[item.backing].path, backing_name=name)
                    del self._offered[item.path]
        if kept and (known := manifest.definition):
            names = {it.named: kept[it.path].link or kept[it.path].named for it in manifest.items if it.path in kept}
            items = (
                kept.get(it.path)
                or (replace(it, backing=base.path, backing_name=base.named) if (base := kept.get(it.backing)) else it)
                for it in manifest.items
            )
            shared = tuple(names.get(each, each) for each in known.on_datastores)
            known = replace(editing.with_paths(known, lambda path: names.get(path, path)), on_datastores=shared)
            unique = (*{each.path: each for each in items}.values(),)
            self._manifest = replace(manifest, items=unique, datastore=unique[0].datastore, definition=known)

    def _is_equal(self, item: Item, base: Item, below: Item | None) -> bool:
        """Returns whether the file `base` has the content of an item of the point. If it is an overlay, its backing
        file must be `below`, but its header may have another name for that file than the point has."""
        with recovery.file_of(self._point, self._offered[item.path]) as source:
            try:
                if below and not os.path.samefile(qcow2.backing_file(base.named), below.named):
                    return False
                with closing(content.Image(base.named)) as image:
                    image.patches = qcow2.name_patches(os.pread(source, qcow2.START, 0)) if below else {}
                    own = image.digest(base.named, self._tell)
            except OSError:
                return False
            return own == content.digest_of((piece.reads, hashes) for piece, hashes in self._compared(item, source))

    # --- a restore without room for two states

    def _make_room(self) -> None:
        """Empties as few files as the data and the reserve need, after it has read and checked all that data. An empty
        file keeps its name and its owner for a repetition."""
        subject, costs = self._subject, dict[str, _Cost]()
        with ExitStack() as stack:
            files = {
                path: f"/proc/self/fd/{stack.enter_context(recovery.file_of(self._point, offered))}"
                for path, offered in self._offered.items()
            }
            devices = {each: subject.mountpoint(each).stat().st_dev for each in self._manifest.datastores}
            items = [each for each in self._manifest.items if each.path in files]
            for item in (each for each in items if os.stat(files[each.path]).st_dev != devices[each.datastore]):
                with closing(content.Image(files[item.path])) as image:
                    costs[item.path] = _Cost(item.datastore, sum(length_of(each.reads) for each in image.pieces()))
            if not self._lacks(costs, with_reserve=True):
                return
            costs = {each.path: self._measure(each, files[each.path]) for each in items if each.path in costs}
            self._screened({each.path: Path(files.get(each.path, each.named)) for each in self._manifest.items})
        emptied = list[str]()
        for path, cost in sorted(costs.items(), key=lambda each: each[1].if_emptied - each[1].bytes):
            if cost.if_emptied < cost.bytes and cost.datastore in self._lacks(costs, with_reserve=True):
                costs[path] = cost._replace(bytes=cost.if_emptied)
                emptied.append(path)
        room.patiently(subject, costs, partial(self._require_room, costs))  # A sweep may just have removed a copy.
        if emptied:
            self._empty(emptied)
            costs |= {path: costs[path]._replace(bytes=costs[path].whole) for path in emptied}
            room.patiently(subject, emptied, partial(self._require_room, costs))

    def _lacks(self, costs: Mapping[str, _Cost], *, with_reserve: bool) -> dict[str, int]:
        """Returns the missing bytes of each datastore on which the copies do not fit."""
        found = {}
        for datastore in {each.datastore for each in costs.values()}:
            free = _free(os.statvfs(self._subject.mountpoint(datastore)), with_reserve=with_reserve)
            found[datastore] = sum(each.bytes for each in costs.values() if each.datastore == datastore) - free
        return {datastore: count for datastore, count in found.items() if count > 0}

    def _require_room(self, costs: Mapping[str, _Cost]) -> None:
        for name, count in self._lacks(costs, with_reserve=False).items():
            raise OSError(errno.ENOSPC, f"the datastore {name} lacks {count:,} bytes, even without the replaced files")

    def _measure(self, item: Item, file: str) -> _Cost:
        """Compares a file of the point with its hashes, and with the file that it replaces."""
        whole, differing, freed, old = 0, 0, 0, None
        # Only the disks of a guest are emptied, because an empty file in the state of its TPM would go unnoticed.
        may_go = (known := self._manifest.definition) is None or (item.link or item.named) in known.disks.values()
        with ExitStack() as stack:
            with suppress(OSError, ClusterError), self._subject.pinned(item.path) as place, opened(place) as own:
                old = stack.enter_context(closing(content.Image(f"/proc/self/fd/{own}")))
                if may_go and item.path in self._plan.replaced and _can_be_emptied(own):
                    freed = corral.exclusive_bytes(old.path)
            source = stack.enter_context(closing(content.Image(file))).descriptor
            for piece, hashes in self._compared(item, source):
                former = b""
                with suppress(OSError):
                    former = content.hashes_of(old.read(piece.reads)) if old else b""
                chunks = [at for at in range(0, len(hashes), HASH) if any(hashes[at : at + HASH])]
                whole += CHUNK * len(chunks)
                differing += CHUNK * sum(hashes[at : at + HASH] != former[at : at + HASH] for at in chunks)
        return _Cost(item.datastore, differing, whole, whole - freed)

    def _compared(self, item: Item, source: int) -> Iterator[tuple[content.Piece, bytes]]:
        with self._point.doubting():
            yield from self._point.compare(self._offered[item.path], source, self._tell)

    def _empty(self, paths: Sequence[str]) -> None:
        self._give_up(paths)
        # SNAP-2. The restore of a note that is forgotten here may have replaced other files.
        restore_notes.mix(self._subject, () if restore_notes.notes(self._subject) else self._plan.places)
        restoring.forget(self._subject)
        restore_notes.begin(self._subject, self._manifest, self._manifest.name.removeprefix(FROM_POINT))
        for path in paths:
            with self._subject.pinned(path) as place, opened(place) as own:
                if _can_be_emptied(own):
                    os.truncate(f"/proc/self/fd/{own}", 0)
                    os.fsync(own)

    # --- the copies

    def _copy(self, item: Item, target: Path) -> None:
        """Makes the file of an item at `target`. A file from another filesystem begins as a clone of the file that it
        will replace, so only their differences need space."""
        if (offered := self._offered.get(item.path)) is None:
            with (
                self._subject.pinned(item.path) as place,
                opened(place) as own,
                Clone(Pinned(f"/proc/self/fd/{own}", place.shown), target, private=True) as clone,
            ):
                clone.finish()
                if (clone.keep(), os.fstat(own).st_mtime_ns) != (item.size, item.mtime_ns):
                    raise ClusterError(f"{item.named} has just changed; try again")
            return
        with recovery.file_of(self._point, offered) as source:
            if os.fstat(source).st_size != item.size:
                raise Damaged(f"{self._point.file(offered)} has not its {item.size} bytes")
            if not _clone(source, target):
                with suppress(OSError), self._subject.pinned(item.path) as place, opened(place) as own:
                    _clone(own, target)
                write = partial(_write_differences, source, target, self._tell, with_reserve=not self._plan.discards)
                try:
                    write()
                except OSError as error:
                    if error.errno not in content.BAD_BLOCK or not exists(target):
                        raise
                    target.unlink()  # The present file may be the one that cannot be read.
                    write()
        with opened(target) as copy:
            self._point.check(offered, copy, self._tell)

    def _screened(self, files: Mapping[str, Path]) -> Manifest:
        """Returns the manifest for the items with the content of these files. Raises ClusterError if it is refused."""
        manifest, top = self._manifest, None if self._manifest.definition else self._subject.original()
        if top is None:
            objections = [*_objections_to_chains(manifest, files)]
        else:
            clones = {str(top / path): str(file) for path, file in files.items()}
            objections = [*recovery.objections_to_images(recovery.probed_images(clones), clones, top)]
            items = (replace(it, link=chains.needed_file(top, it.path, files[it.path], files)) for it in manifest.items)
            manifest = replace(manifest, items=tuple(items))
        screening.refuse(() if self._is_trusted else objections)
        for item in (each for each in manifest.items if each.backing):
            # The restore must not be the first to find that a name is too long.
            with files[item.path].open("rb") as image:
                qcow2.backing_patches(image.read(qcow2.START), item.backing_name)
        return manifest


def _can_be_emptied(descriptor: int) -> bool:
    """Returns whether a file may be truncated. One with several names would lose its content under all of them."""
    status = os.fstat(descriptor)
    return (
        stat.S_ISREG(status.st_mode) and status.st_nlink == 1 and not flags_of(descriptor) & (IMMUTABLE | APPEND_ONLY)
    )


def _free(space: os.statvfs_result, *, with_reserve: bool) -> int:
    reserve = int(min(RESERVE * space.f_blocks * space.f_frsize, RESERVE_MAX))
    return space.f_bavail * space.f_frsize - (reserve if with_reserve else 0)


def _clone(source: int, target: Path) -> bool:
    """Returns False if the open file `source` is on another filesystem."""
    with suppress(ClusterError), Clone(f"/proc/self/fd/{source}", target, private=True) as clone:
        clone.finish()
        clone.keep()
        return True
    return False


def _write_differences(source: int, target: Path, tell: content.Tell, *, with_reserve: bool) -> None:
    with (
        open(os.open(target, os.O_WRONLY | os.O_CREAT, 0o600), "wb", 0) as file,
        closing(content.Image(f"/proc/self/fd/{source}")) as new,
    ):
        file.truncate(new.size)
        with closing(content.Image(target)) as old:
            for piece in new.pieces():
                tell(f"copies {target.name}: {min(1, piece.end / new.size):.0%}")
                for first, end in piece.holes:
                    content.punch(file.fileno(), first, end)
                data, former, free = bytes(new.read(piece.reads)), bytes(old.read(piece.reads)), 0
                offsets = (at for first, end in piece.reads for at in range(first, end, CHUNK))
                chunks = ((at, slice(index * CHUNK, (index + 1) * CHUNK)) for index, at in enumerate(offsets))
                for at, chunk in ((at, data[part]) for at, part in chunks if data[part] != former[part]):
                    if content.ZEROS.startswith(chunk):
                        content.punch(file.fileno(), at, at + CHUNK)
                    else:
                        free = _claim(file.fileno(), free) if with_reserve else 0
                        content.write(file.fileno(), chunk[: new.size - at], at)
        os.fsync(file.fileno())


def _claim(descriptor: int, free: int) -> int:
    """Takes a chunk from the bytes that are known to be `free`, and returns the rest. With too few, it asks again."""
    if free < CHUNK and (free := _free(os.fstatvfs(descriptor), with_reserve=True)) < CHUNK:
        raise OSError(errno.ENOSPC, "its datastore is almost full")
    return free - CHUNK


def _objections_to_chains(manifest: Manifest, files: Mapping[str, Path]) -> Iterator[str]:
    """Yields a phrase for each way in which the images of a guest lead to other files. An image may name a backing file
    only if its item has one, because corral then replaces that name."""
    assert manifest.definition is not None
    items = {each.path: each for each in manifest.items}
    named = {each.link or each.named: each for each in manifest.items}
    images = screening.images_of(inventory.root_of(manifest.definition.xml))
    waiting, overlays = [(named[name], kind) for name, kind in images if name in named], set[str]()
    for item, kind in waiting:  # The list grows.
        if kind not in ("raw", "qcow2"):
            yield f"the format {kind} of {item.named}"
        elif kind == "qcow2":
            yield from recovery.objections_to_header(file := str(files[item.path]), item.named)
            if (name := qcow2.backing_name(file)) and item.backing:
                overlays.add(item.path)
                waiting.append((items[item.backing], qcow2.backing_format(file) or "unknown"))
            elif name:
                yield f"the backing file {name} of {item.named}"
    for item in (each for each in manifest.items if each.backing and each.path not in overlays):
        raise ClusterError(
            f"the image for {item.named} is not the overlay that its point describes; take another point"
        )


def _seal(item: Item, copy: Path) -> None:
    if item.backing:
        with copy.open("r+b", 0) as image:
            qcow2.set_backing_file(image.fileno(), chains.relative_name(item.path, item.backing))
    with opened(copy) as descriptor:
        draft.protect(descriptor)
    sync(copy.parent)
