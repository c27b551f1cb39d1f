"""Counts the space that snapshots hold. All functions but `announce` block, and raise ClusterError and OSError.

The *share* of a snapshot is the data of its files that the next snapshot lacks, or the live file if there is no next
one. So each block counts for the last snapshot that has it, and deleting the oldest snapshots frees the sum of their
shares. It frees less if a template or a restored file has some of these blocks too, so all figures are "up to".

A count reads extents, so each subject stores its result in a *usage file*. That is only a cache. It is made with a
snapshot and is written in place, which also works on a full datastore. It needs no lock, because it has a checksum.
"""

import os
import stat
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Iterator, Mapping, Sequence
from contextlib import ExitStack, suppress
from itertools import pairwise
from pathlib import Path
from typing import ClassVar, Final, NamedTuple

import msgspec
from msgspec.structs import replace

import corral
from corral import ClusterError
from corral.snapshots.holdings import SUBJECT_MAX, Holding, Named, holding_name, holding_on
from corral.snapshots.manifest import Item, Manifest, decode, encode
from corral.snapshots.replicas.results import sendable
from corral.snapshots.subject import GUEST, MANIFEST_MAX, PART, USAGE, Pinned, Stored, Subject, opened, survey

AGE_S: Final = 6 * 3600  # A comparison with the live files is repeated after this time, unless space is short.
FRESH_S: Final = 60  # Without a comparison, a new snapshot counts as equal to the live files for this time.
FEW: Final = 20  # With more subjects, the sum for a datastore is made at most once in SUM_S for each of them.
SUM_S: Final = 0.5


class Share(msgspec.Struct, frozen=True, array_like=True):
    """`held` has the bytes that a snapshot holds on each datastore while the snapshot with the id `successor` follows
    it. If the figure depends on a live file, it lacks the writes after the time of day `counted`. Otherwise that field
    is 0."""

    successor: str
    held: dict[str, int]
    counted: float


class Usage(msgspec.Struct, frozen=True):
    """The overview of a subject with the snapshots `ids`. `subject`, `datastore` and the time `newest` are those of the
    newest manifest. `by_hand` is the oldest snapshot that no rule deletes. `shares` lacks those that are not known.
    `restored` has the markers of the last restore before the count."""

    stored_as: ClassVar[str] = "tally"

    subject: str = ""
    datastore: str = ""
    newest: float = 0
    ids: tuple[str, ...] = ()
    by_hand: Named | None = None
    shares: dict[str, Share] = {}
    restored: str = ""


def _read(place: Path) -> Usage:
    with suppress(ClusterError, OSError), (place / USAGE).open("rb") as file:
        return decode(file.read(MANIFEST_MAX), Usage)
    return Usage()


def _stored(subject: Subject) -> Usage:
    return max((_read(place) for _, place in subject.places()), key=lambda each: each.newest, default=Usage())


def _store(subject: Subject, usage: Usage) -> None:
    """Writes the usage file beside the last manifest, where the overview looks for it."""
    home = [path.parent for path in subject.manifests().values()][-1:]
    for _, place in subject.places():
        with suppress(OSError):
            if place not in home:
                (place / USAGE).unlink(missing_ok=True)
                continue
            with open(os.open(place / USAGE, os.O_WRONLY | os.O_CREAT, 0o600), "wb") as file:
                file.write(encode(usage))
                file.truncate()


def _successions(snapshots: Sequence[Manifest]) -> Iterator[tuple[Manifest, Manifest | None]]:
    for each, successor in pairwise([*sorted(snapshots, key=lambda it: it.order or it.time), None]):
        assert each is not None
        yield each, successor


def _valid(usage: Usage, snapshots: Sequence[Manifest]) -> dict[str, Share]:
    following = ((each.id, successor.id if successor else "") for each, successor in _successions(snapshots))
    return {each: share for each, after in following if (share := usage.shares.get(each)) and share.successor == after}


def stored_shares(subject: Subject, snapshots: Sequence[Manifest]) -> dict[str, Share]:
    """Returns the shares that are known without a look at the files."""
    return _valid(_stored(subject), snapshots)


def _beside_live(subject: Subject, item: Item, path: Path, *, compares: bool) -> int | None:
    """Returns the bytes of the file `path` that its original lacks, or None if only a comparison would show that."""
    with ExitStack() as files:
        try:
            place = files.enter_context(subject.pinned(item.path))
            is_there = stat.S_ISREG(os.lstat(place).st_mode)
        except FileNotFoundError, ClusterError:
            is_there = False
        if not is_there:
            return path.stat().st_blocks * 512
        if not compares:
            return None
        return corral.unshared_bytes(path, Pinned(f"/proc/self/fd/{files.enter_context(opened(place))}", place.shown))


def _share(subject: Subject, manifest: Manifest, successor: Manifest | None, *, compares_live: bool) -> Share:
    """Without `compares_live`, it takes the live files as they were at the last snapshot that has them."""
    held, counted, now = Counter[str](), 0.0, time.time()
    later = {each.path: each for each in successor.items} if successor else {}
    for item in manifest.items:
        path = subject.path_of(manifest, item)
        if successor and item.path in later:
            held[item.datastore] += corral.unshared_bytes(path, subject.path_of(successor, later[item.path]))
        else:
            size = _beside_live(subject, item, path, compares=compares_live)
            held[item.datastore] += size or 0
            counted = min(counted or now, manifest.time if size is None else now)
    return Share(successor.id if successor else "", dict(held), counted)


def count(subject: Subject, max_age_s: float) -> Usage:
    """Counts the shares that the usage file lacks, and stores and returns the result. It compares a snapshot with the
    live files if that was last done more than `max_age_s` ago, or before a restore, or never. This takes their locks
    for moments, so it is cheap only on the host that writes them."""
    ids, snapshots, old = tuple(subject.manifests()), subject.listing().snapshots, _stored(subject)
    shares, now = _valid(old, snapshots), time.time()
    if (restored := " ".join(each.name for each in subject.restore_markers())) != old.restored:
        max_age_s = 0
    for each, successor in _successions(snapshots):
        if known := shares.get(each.id):
            is_due = bool(known.counted) and abs(now - known.counted) >= max_age_s
        else:  # A restore replaces the live files right after its snapshot.
            is_due = each.is_discarded or abs(now - each.time) >= min(max_age_s, FRESH_S)
        if is_due or not known:
            shares.pop(each.id, None)
            with suppress(ClusterError, OSError):  # For example, a datastore is not mounted here.
                shares[each.id] = _share(subject, each, successor, compares_live=is_due)
    usage = Usage(ids=ids)
    if snapshots:
        newest = max(snapshots, key=lambda each: each.id)
        by_hand = next((Named(it.subject, it.name, it.time) for it in snapshots if not it.is_automatic), None)
        usage = Usage(newest.subject, newest.datastore, newest.time, ids, by_hand, shares, restored)
    if usage != old:
        _store(subject, usage)
    return usage


def left_on(subject: Subject, datastores: Collection[str]) -> list[str]:
    """Returns a sentence for each of these datastores on which the subject has snapshots, for the report of a move. It
    raises no error, because the move has succeeded."""
    lines = []
    with suppress(ClusterError, OSError):
        shares, snapshots = count(subject, 0).shares, subject.listing().snapshots
        for datastore in sorted(datastores):
            if not (there := [each for each in snapshots if datastore in each.datastores]):
                continue
            held = "an unknown space"
            if all(each.id in shares for each in there):
                held = f"up to {sum(shares[each.id].held[datastore] for each in there) >> 20:,} MiB"
            oldest = [f", and the oldest one made by hand is {it.name}" for it in there if not it.is_automatic][:1]
            lines.append(
                f"its snapshots stay on the datastore {datastore} ({len(there)}); they hold {held} there until they "
                f"are deleted{''.join(oldest)}; see `corral snapshot list`"
            )
    return lines


# --- all subjects


class Summary(NamedTuple):
    """`snapshots` counts the snapshots of a subject, whose files are in these `places`. `usage` is None if no manifest
    can be read, and has only the fields of the newest one if they have not been counted."""

    key: str
    snapshots: int
    places: frozenset[Path]
    usage: Usage | None

    @property
    def uuid(self) -> str | None:
        return self.key.removeprefix(GUEST) if self.key.startswith(GUEST) else None

    @property
    def is_counted(self) -> bool:
        return self.usage is not None and len(self.usage.shares) == self.snapshots

    @property
    def counted(self) -> float | None:
        """Returns the time of day after which writes may be missing in `held`."""
        shares = self.usage.shares.values() if self.usage and self.is_counted else ()
        return min((each.counted for each in shares if each.counted), default=None)

    def name(self, mounts: Mapping[str, str]) -> str:
        """Returns the path of a directory, or the name that a guest had at its newest snapshot."""
        if (usage := self.usage) is None:
            return self.uuid or self.key
        return usage.subject if self.uuid else os.path.join(mounts.get(usage.datastore, usage.datastore), usage.subject)

    def held(self, datastore: str = "") -> int | None:
        """Returns the sum of the shares on one datastore or on all, or None if that is not known."""
        if self.usage is None or not self.is_counted:
            return None
        return sum(size for it in self.usage.shares.values() for on, size in it.held.items() if datastore in ("", on))

    def is_on(self, mountpoint: str) -> bool:
        return Path(mountpoint) in {each.parents[1] for each in self.places}


def summaries(mounts: Mapping[str, str]) -> list[Summary]:
    """Returns all subjects that have snapshots. It reads one file for each: its usage file, if that is current."""

    def summary(stored: Stored) -> Summary:
        *_, home = stored.manifests.values()
        usage: Usage | None = _read(home) if USAGE in stored.names[home] else None
        if usage is None or usage.ids != tuple(stored.manifests) or not usage.newest:
            newest = stored.newest()
            usage = Usage(newest.subject, newest.datastore, newest.time) if newest else None
        places = (place for place, names in stored.names.items() if any(map(PART.fullmatch, names)))
        return Summary(stored.key, len(stored.manifests), frozenset((home, *places)), usage)

    return survey(mounts, summary)


def holding_of(found: Sequence[Summary], mounts: Mapping[str, str], datastore: str) -> Holding | None:
    """Returns the sum for one datastore, or None if it has no snapshots."""

    def shown(summary: Summary) -> str:
        return sendable(summary.name(mounts))[-SUBJECT_MAX:]

    if not (there := [each for each in found if each.is_on(mounts[datastore])]):
        return None
    sizes, now = [(size, each) for each in there if (size := each.held(datastore)) is not None], time.time()
    most, largest = max(sizes, key=lambda each: each[0], default=(0, there[0]))
    by_hand = (replace(it.usage.by_hand, subject=shown(it)) for it in there if it.usage and it.usage.by_hand)
    return Holding(
        sum(size for size, _ in sizes), min((each.counted or now for each in there), default=now), now, len(there),
        len(there) - len(sizes), shown(largest) if most >= 1 << 20 else "",
        min(by_hand, key=lambda it: it.time, default=None),
    )  # fmt: skip


async def announce(
    cluster: corral.Cluster,
    mounts: Mapping[str, str],
    datastores: Collection[str],
    in_thread: Callable[[Callable[[], list[Summary]]], Awaitable[list[Summary]]],
) -> set[str]:
    """Renews the permanent status of these datastores. That reads the usage files of all subjects, so it leaves out and
    returns the datastores with many subjects whose status is recent."""
    found, recent = None, set()
    for datastore in sorted(mounts.keys() & datastores):
        copies = (await cluster.statuses(name := holding_name(datastore))).values()
        old = next(filter(None, (holding_on(datastore, {name: each.data}) for each in copies)), None)
        if old and old.subjects > FEW and abs(time.time() - old.summed) < SUM_S * old.subjects:
            recent.add(datastore)
            continue
        found = await in_thread(lambda: summaries(mounts)) if found is None else found
        if (new := holding_of(found, mounts, datastore)) or copies:
            await cluster.set_status(name, msgspec.json.encode(new) if new else None, valid=None)
    return recent
