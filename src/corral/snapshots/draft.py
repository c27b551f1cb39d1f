"""A snapshot while it is being made. All methods block, and raise ClusterError and OSError."""

import math
import os
import time
import uuid
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from pathlib import Path, PurePath
from typing import Final, NamedTuple, final

from msgspec.structs import replace

from corral import Clone, ClusterError
from corral.snapshots import chains, qcow2, retention
from corral.snapshots.definition import Definition
from corral.snapshots.durable import write_durably
from corral.snapshots.manifest import Consistency, Item, Manifest, Owner, check_name, decode, encode, next_order
from corral.snapshots.owners import owner_of
from corral.snapshots.subject import (
    FREE_MIN,
    GUEST,
    IMMUTABLE,
    MANIFEST_MAX,
    USAGE,
    Pinned,
    Subject,
    opened,
    read_manifest,
    set_flags,
)

FILES_MAX: Final = Clone.FILES_MAX  # Each file needs two descriptors until the snapshot is complete.
DEPTH_MAX: Final = 256  # The path of a file has at most this number of parts. Its removal needs a descriptor for each.
READS_ORIGINAL: Final = "the clone of {} still reads the original of its backing file, and not the clone of that"


class Source(NamedTuple):
    """A file that belongs into a snapshot. The fields are those of `Item`."""

    path: str
    datastore: str
    is_written: bool = True
    backing: str = ""
    named: str = ""
    link: str = ""

    def item(self, owner: Owner, size: int, mtime_ns: int) -> Item:
        return Item(owner=owner, size=size, mtime_ns=mtime_ns, **self._asdict())


class Inventory(NamedTuple):
    """All entries in a directory and below it. `sources` has the regular files on its datastore, and `omitted`
    describes the other entries. `inodes` maps each path to its inode number. `entries` maps the inode number of each
    directory to its names and their inode numbers. Those differ from `inodes` where a mount covers a name."""

    sources: list[Source]
    omitted: list[str]
    inodes: dict[str, int]
    entries: dict[int, dict[str, int]]


def new_identity() -> tuple[str, str]:
    """Returns the id and the UUID for a new snapshot."""
    identity = str(uuid.uuid4())
    return f"{time.strftime('%Y%m%dT%H%M%SZ', time.gmtime())}-{identity[:8]}", identity


def owners_above(
    subject: Subject, items: Iterable[Item | Source], missing: Callable[[str], Owner] | None = None
) -> dict[str, Owner]:
    """Returns the owner of each directory of these items. `missing` returns that of a path which does not exist."""
    found = {}
    for path in sorted({str(each) for item in items for each in PurePath(item.path).parents[:-1]}):
        try:
            with subject.pinned(path) as place, opened(place) as descriptor:
                found[path] = owner_of(descriptor)
        except FileNotFoundError:
            if missing is None:
                raise
            found[path] = missing(path)
    return found


def _owners_from_top(subject: Subject) -> tuple[Owner, ...]:
    """Returns the owners of the directory of a subject, and of each one above it on its datastore."""
    top, found = subject.original(), []
    for each in (it for it in (top, *top.parents) if it.is_relative_to(*subject.mounts.values())):
        with opened(each) as descriptor:
            found.append(owner_of(descriptor))
    return tuple(found)


class Directories(NamedTuple):
    """The fields `directories`, `above` and `generation` of a manifest."""

    owners: dict[str, Owner]
    above: tuple[Owner, ...] = ()
    generation: str = ""


def directories_of(subject: Subject, sources: Iterable[Source]) -> Directories:
    if subject.key.startswith(GUEST):
        return Directories(owners_above(subject, sources))
    return Directories(owners_above(subject, sources), _owners_from_top(subject), subject.generation())


def require_possible(subject: Subject, sources: Sequence[Source]) -> None:
    """Raises ClusterError if no snapshot can have these files."""
    if len(sources) > FILES_MAX:
        raise ClusterError(f"it has {len(sources)} files, and a snapshot can have {FILES_MAX}")
    if not {each.datastore for each in sources}.issubset(subject.locked):
        raise ClusterError("its files have just changed; try again")
    if odd := [text for each in sources for text in (each.path, each.named, each.link) if not text.isprintable()]:
        raise ClusterError(f"the path {odd[0]!a} is no printable UTF-8; rename that file")


def protect(descriptor: int) -> None:
    """Makes an open file of a snapshot immutable."""
    os.fchmod(descriptor, 0o400)
    set_flags(descriptor, IMMUTABLE)
    os.fsync(descriptor)


def encoded(manifest: Manifest) -> bytes:
    """Raises ClusterError for a manifest that no reader would accept."""
    if len(content := encode(manifest)) > MANIFEST_MAX:
        largest = max(manifest.items, key=lambda each: sum(map(len, each.owner.xattrs.values())))
        raise ClusterError(
            f"the manifest would have {len(content):,} bytes, and can have {MANIFEST_MAX:,}; remove large extended "
            f"attributes of its files and directories, such as those of {largest.path}"
        )
    try:
        decode(content, Manifest)
    except ClusterError as error:
        raise ClusterError(f"the manifest cannot be used: {error}") from None
    return content


def publish(subject: Subject, manifest: Manifest) -> None:
    """Makes a snapshot exist, whose files are all durable. It counts as made when it has been read back (SNAP-1)."""
    content, path = encoded(manifest), subject.place(manifest.datastore) / f"{manifest.id}.manifest"
    chains.link_other_datastores(subject, manifest)
    path.with_name(USAGE).touch(0o600)  # The datastore may be full when the count comes.
    write_durably(path, content)
    try:
        read_manifest(path)
    except (ClusterError, OSError) as error:
        path.unlink(missing_ok=True)
        raise ClusterError(f"{path} cannot be read back: {error}; see `corral health`") from None


@final
class Draft:
    """A snapshot while it is made.

    Call `prepare`, `finish`, `commit` and always `close`. The caller has locked the subject on the datastores of
    `sources`. Without a `name`, the snapshot is named after its time. With a retention `rule`, it is automatic,
    and belongs to `series`, by default to that of the rule. `schedule` is the rule of the subject's schedule."""

    def __init__(
        self, subject: Subject, sources: Sequence[Source], name: str, rule: retention.Rule | None, series: str = "",
        schedule: retention.Rule | None = None,
    ) -> None:  # fmt: skip
        self._series: Final = (series or retention.series_of(rule)) if rule else ""
        self._schedule: Final = schedule
        check_name(name)
        if not sources:
            raise ClusterError("it has no file for a snapshot")
        if name and any(name in (each.name, each.id) for each in subject.listing().snapshots):
            raise ClusterError(f"it has a snapshot {name!r} already; delete that one, or choose another name")
        for datastore in sorted({each.datastore for each in sources}):
            if rule and subject.is_nearly_full(datastore):
                subject.prune_held(rule, self._series, schedule)
                raise ClusterError(
                    f"the snapshot is skipped, because less than {FREE_MIN:.0%} of the datastore {datastore} is free; "
                    "delete snapshots or files, or let the datastore grow"
                )
        self._subject: Final = subject
        self.name = name
        self._rule: Final = rule
        self._id, self._uuid = new_identity()
        self._main: Final = sources[0].datastore
        self._clones: Final[dict[Source, Clone]] = {}
        self._finished: Final[dict[Source, tuple[Owner, int]]] = {}  # The number is the time of the last change.
        self._directories = Directories({})
        self._prepared: set[Source] = set()  # `prepare` has read the directories of these files.
        self._remarks: Final[list[str]] = []
        self.time = 0.0

    def _target(self, source: Source) -> Path:
        return self._subject.part(self._id, self._main, source.datastore) / source.path

    def _follow(self, sources: Sequence[Source]) -> None:
        """Opens a clone for each of these files, and closes all others. A program may have replaced a file."""
        require_possible(self._subject, sources)
        wanted = set(sources)
        for source, clone in list(self._clones.items()):
            if source not in wanted or not os.path.samestat(clone.source_status(), self._original(source).lstat()):
                self._clones.pop(source).close()
                self._finished.pop(source, None)
        for source in (each for each in sources if each not in self._clones):
            (target := self._target(source)).parent.mkdir(0o700, parents=True, exist_ok=True)
            with self._subject.pinned(source.path) as place, opened(place) as descriptor:
                self._clones[source] = Clone(Pinned(f"/proc/self/fd/{descriptor}", place.shown), target, private=True)

    def _original(self, source: Source) -> Path:
        return self._subject.original(source.path)

    def prepare(self, sources: Sequence[Source], seconds: float = math.inf) -> None:
        """Clones most extents while the guest still writes, for at most `seconds`. Read-only files are completed."""
        self._follow(sources)
        for source in (each for each in sources if not each.is_written):
            self._finish(source)
        clones = [self._clones[each] for each in sources if each.is_written]
        waiting, deadline = set(clones), time.monotonic() + seconds
        while waiting and time.monotonic() < deadline:
            waiting -= {each for each in clones if each.prepare()}  # The ready ones must keep up too.
        if self._subject.key.startswith(GUEST):  # The pause follows at once, and this would lengthen it.
            self._directories, self._prepared = directories_of(self._subject, sources), {*sources}

    def finish(self, sources: Sequence[Source]) -> None:
        """Completes the clones, which fixes their content and their owners. The caller keeps the guest from writing."""
        self.time = time.time()
        self._follow(sources)
        if {*sources} != self._prepared:
            self._directories = directories_of(self._subject, sources)
        for source in sources:
            self._finish(source)

    def _finish(self, source: Source) -> None:
        if source not in self._finished:
            clone = self._clones[source]
            attributes = owner_of(clone.source_fileno()), clone.source_status().st_mtime_ns
            clone.finish()
            self._finished[source] = attributes

    def finish_together(self, inventory: Inventory, limit: float | None) -> bool:
        """Completes the clones at a moment at which the directory is as in its inventory. Returns False if it has
        changed since that was taken, or if the owners differ before and after that moment. Raises as
        `Clone.finish_together` does."""

        def owners() -> tuple[list[Owner], Directories]:
            return [owner_of(each.source_fileno()) for each in clones], directories_of(self._subject, sources)

        if not self._clones:  # The last attempt has dropped them.
            self.prepare(inventory.sources)
        self._follow(sources := inventory.sources)
        clones = [self._clones[each] for each in sources]
        inodes = [each.source_status().st_ino for each in clones]
        if not inodes or inodes != [inventory.inodes[each.path] for each in sources]:
            return False
        before, self.time = owners(), time.time()
        if not (times := Clone.finish_together(clones, inventory.entries, limit)):
            return False
        with suppress(FileNotFoundError):
            if owners() == before:
                files, self._directories = before
                self._finished.update(zip(sources, zip(files, times, strict=True), strict=True))
                return True
        self._follow(())  # No clone can be finished twice.
        return False

    def commit(
        self, subject: str, consistency: Consistency, definition: Definition | None = None, omitted: Sequence[str] = ()
    ) -> list[str]:
        """Makes the snapshot durable, applies the rule, and returns sentences about both."""
        items = tuple(map(self._keep, self._clones))
        name = self.name or time.strftime("%Y-%m-%dT%H:%M:%S", time.localtime(self.time))
        earlier = self._subject.listing().snapshots
        if any(each.name == name for each in earlier):
            name = self._id
        self.name = name
        manifest = Manifest(
            id=self._id, uuid=self._uuid, name=name, subject=subject, datastore=self._main, time=self.time,
            consistency=consistency, is_automatic=bool(self._rule), items=items,
            directories=self._directories.owners, definition=definition,
            order=next_order(earlier, self.time), omitted=tuple(omitted), series=self._series,
            generation=self._directories.generation, above=self._directories.above,
        )  # fmt: skip
        publish(self._subject, manifest)
        expired = self._subject.prune(self._rule, manifest, self._schedule) if self._rule else []
        deleted = (f"the snapshot {each.name} is deleted" for each in expired)
        others = retention.left_behind(earlier, self._series)
        return [f"the snapshot {name} is made", *manifest.remarks, *self._remarks, *deleted, *others]

    def _keep(self, source: Source) -> Item:
        size = self._clones[source].keep()
        self._clones[source].close()
        owner, mtime_ns = self._finished[source]
        item, target = source.item(owner, size, mtime_ns), self._target(source)
        item = self._redirected(item, target) if item.named else self._with_needs(item, target)
        with opened(target) as descriptor:
            protect(descriptor)
        return item

    def _with_needs(self, item: Item, clone: Path) -> Item:
        """Returns the item of a directory with the file that it needs from outside."""
        needed = chains.needed_file(self._subject.original(), item.path, clone, {each.path for each in self._clones})
        if (kind := qcow2.probed_format(str(clone))) not in ("raw", "qcow2"):
            self._remarks.append(f"corral cannot tell whether the {kind} image {item.path} needs other files")
        elif not needed and any(map(os.path.isabs, qcow2.named_files(str(clone)))):
            self._remarks.append(READS_ORIGINAL.format(item.path))
        return replace(item, link=needed)

    def _redirected(self, item: Item, clone: Path) -> Item:
        """Returns the item of a guest after its clone has got the name of the clone of its backing file."""
        if (former := item.backing and chains.redirect(item, clone)) is None:
            self._remarks.append(READS_ORIGINAL.format(item.named))
        return replace(item, backing_name=former or "")

    def close(self) -> None:
        """Removes the files, unless the snapshot exists. After an error the next command removes them."""
        for clone in self._clones.values():
            with suppress(OSError):
                clone.close()
        with suppress(OSError, ClusterError):
            self._subject.sweep()
