"""Decides whether another cluster has taken over the replica of a subject. All functions block, and raise OSError.

REPL-7  A cluster adds no point after another one has followed it, unless an operator takes the replica over.
REPL-10 A copy of a datastore never sends with the id of its original, and adds no point after one of that original,
        unless an operator takes the replica over.

The random id of a cluster is the name of a file on its datastores. So it does not depend on a host or on the place of
the records, and a cluster that is recovered on a new LUN always has another one. The content of that file binds the id
to a site (binding.py). Version 0.5.0 leaves the file empty, and reads only its name.
"""

import errno
import math
import os
import secrets
from collections.abc import Collection, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final, final

import msgspec

from corral import ClusterError
from corral.snapshots.definition import digest
from corral.snapshots.durable import write_durably
from corral.snapshots.manifest import Manifest, decode, encode
from corral.snapshots.paths import exists, matching
from corral.snapshots.replicas.binding import ATTRIBUTE, DIRECTORY, ID_PATTERN, ID_PREFIX
from corral.snapshots.replicas.messages import State
from corral.snapshots.subject import Subject, sync

OFFERED: Final = "offered-"
FOLLOWED: Final = "followed"
FOLLOWED_MAX: Final = 64
TAKEN: Final = (
    "another cluster has sent it to this target since this one did, so it may run there now; keep it off here, or, if "
    "this cluster has the valid state, run `corral snapshot send --take-over`"
)
COPIED: Final = (
    "its datastore is a copy, or comes from another cluster, so it could replace the replica of the original; end its "
    "transfers here, or, if this cluster has the valid state, run `corral snapshot send --take-over`"
)
FOREIGN: Final = (
    "its replica has an id that no datastore here has, so it may come from a copy of a LUN; end its transfers here, "
    "or, if this cluster has the valid state, run `corral snapshot send --take-over`"
)


class Followed(msgspec.Struct, frozen=True):
    """A receiver remembers the clusters that another one has followed, because their points expire."""

    clusters: list[str]


def followed_in(subject: Path) -> list[str]:
    with suppress(ClusterError, FileNotFoundError):
        return decode((subject / FOLLOWED).read_bytes(), Followed).clusters
    return []


def note_followed(subject: Path, cluster: str) -> None:
    """The receiver calls this before a point of another cluster follows the newest one, which is of this `cluster`."""
    if cluster not in (known := followed_in(subject)):
        write_durably(subject / FOLLOWED, encode(Followed([*known, cluster][-FOLLOWED_MAX:])))


def _site_of(mountpoint: str) -> bytes:
    """Returns the site of a datastore, or b"" for a mount of version 0.5.0, which does not show it."""
    try:
        return os.getxattr(mountpoint, ATTRIBUTE)
    except OSError as error:
        if error.errno not in (errno.ENODATA, errno.EOPNOTSUPP):
            raise
    return b""


def _ids_on(mountpoint: str) -> Iterator[tuple[str, bool]]:
    """Yields each id on a datastore, and whether it belongs to this cluster."""
    for path in matching(Path(mountpoint, DIRECTORY), ID_PATTERN):
        site = _site_of(mountpoint)
        yield path.name.removeprefix(ID_PREFIX), not site or path.read_bytes() in (b"", site)


def _create_id(subject: Subject, datastore: str, cluster: str) -> Path:
    if not exists(path := subject.place(datastore).with_name(ID_PREFIX + cluster)):
        path.parent.mkdir(0o700, exist_ok=True)
        path.touch()
        sync(path.parent)
    return path


def _bind(path: Path) -> None:
    if (site := _site_of(str(path.parents[1]))) and path.read_bytes() != site:
        path.write_bytes(site)
        sync(path)


def carry_ids(subject: Subject, source: str, destination: str) -> None:
    """Gives the ids of this cluster to the datastore to which a guest moves, because the other one may be removed."""
    for cluster, is_own in _ids_on(subject.mounts[source]):
        if is_own:
            _bind(_create_id(subject, destination, cluster))


@final
class Origin:
    """The sender's knowledge of its own points of a subject in a target, whose `state` it has just got.

    Two datastores may have got their ids independently, so all ids that it finds are its own, except those that are
    bound to another site."""

    def __init__(self, subject: Subject, target: str, state: State) -> None:
        self._subject: Final = subject
        self._target: Final = target
        self._state: Final = state
        self._ids: Final[set[str]] = set()
        self._copied: Final[set[tuple[str, str]]] = set()  # Each id of another site is here with its datastore.
        for datastore, mountpoint in subject.mounts.items():
            for cluster, is_own in _ids_on(mountpoint):
                if is_own:
                    self._ids.add(cluster)
                else:
                    self._copied.add((cluster, datastore))
        self.is_foreign: Final = bool(state.cluster) and state.cluster not in self._ids  # This is the newest point.

    def refusal(self, datastores: Collection[str], *, was_sent: bool) -> str:
        """Returns why only an operator may send a snapshot that lies on these datastores, or "". `was_sent` is set if
        the record of a guest shows a point in the target. Unlike the ids, that record stays with a guest that moves."""
        if self._is_copy(datastores):
            return COPIED  # REPL-10
        if self._is_followed():
            return TAKEN  # REPL-7
        return FOREIGN if was_sent and self.is_foreign else ""  # REPL-10

    def _is_copy(self, datastores: Collection[str]) -> bool:
        """A copy gets an id of its own when it takes its first replica over. The id of its original stays, because
        that has given it no right to the other replicas."""
        state = self._state
        if state.cluster in self._ids:
            return False
        copied = [(cluster, datastore) for cluster, datastore in self._copied if cluster not in self._ids]
        may_replace = bool(state.point) or not self._ids
        return any(it == state.cluster or (may_replace and datastore in datastores) for it, datastore in copied)

    def _is_followed(self) -> bool:
        """A cluster that has never sent the subject may begin, so a recovered site needs no option."""
        state = self._state
        if self.is_foreign and not self._ids.isdisjoint(state.followed):
            return True
        if self.is_foreign and self._ids and "" not in state.followed:
            return False
        # The ids decide nothing. A clone of this cluster has ours, ours may be lost, and points before 0.5.0 have none.
        own, held = self._subject.listing().snapshots, self._subject.held_for(self._target)
        offered = max([self._offered(), *(each.order for each in own if each.id in held)])
        if not offered and self.is_foreign and self._subject.was_used(self._target):  # A hold ends after two weeks.
            offered = min((each.order for each in own if not each.is_imported), default=0)
        return 0 < offered < state.order and all(each.uuid != (state.newest or state.last) for each in own)

    def _offered(self) -> float:
        """Returns the highest order that this cluster has offered to the target, or 0."""
        orders = [0.0]
        for _, place in self._subject.places():
            with suppress(FileNotFoundError, ValueError):
                orders.append(float((place / (OFFERED + digest(self._target))).read_bytes()))
        return max(filter(math.isfinite, orders))

    def offer(self, manifest: Manifest) -> Manifest:
        """Returns the manifest for a point, and remembers its order, or that of a newest point with our id if that is
        higher. On a full datastore the transfer goes on without that, and possibly without an id."""
        own = self._state.cluster if self._state.cluster in self._ids else min(self._ids, default="")
        with suppress(OSError):
            path = _create_id(self._subject, manifest.datastore, cluster := own or secrets.token_hex(16))
            own = cluster
            _bind(path)
        order = max(manifest.order, self._state.order if self._state.cluster in self._ids else 0)
        for _, place in self._subject.places() if order > self._offered() else ():
            with suppress(OSError):  # A guest that returns to a former datastore must find no outdated order there.
                (path := place / (OFFERED + digest(self._target))).write_text(repr(order))
                sync(path)
        return msgspec.structs.replace(manifest, cluster=own or "")
