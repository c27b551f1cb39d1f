"""Bugs planted into the restart of a mount, each with the invariants that must name it (tests/plants.py runs them)."""

import errno
from typing import Any

import pytest

from corral.fuse import replies
from corral.fuse.restart import takeover
from corral.fuse.restart.backlog import head_of
from corral.fuse.session import Session
from corral.gfs.admin import pausing
from corral.gfs.admin.resuming import Resuming
from corral.gfs.cache.graces import Graces
from corral.gfs.cache.kernel.caches import KernelCaches
from corral.gfs.ops.references import References
from corral.node.restart import Restart
from corral.participant.filesystem.gracekeeper import GraceKeeper
from tests.support.mounts import restarts
from tests.support.plants.node_plants import Plant


def graces_keep_no_locks(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Graces, "blocker", lambda *_, **__: None)


def graces_keep_no_files(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Graces, "keeps_files", property(lambda self: self.awaits_kernel))


def the_pause_leaves_the_caches(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(pausing, "_is_cached", lambda _inode: False)


def successors_need_no_proof(patch: pytest.MonkeyPatch) -> None:
    """The other mounts drop a grace as soon as its owner has left, and the successor does not look for it."""
    right = GraceKeeper._begin_time

    def begin_time(self: GraceKeeper, grace: Any) -> None:
        if grace.owner != self._me and grace.owner not in self._others:
            self._remove(grace.id)
        else:
            right(self, grace)

    patch.setattr(GraceKeeper, "_begin_time", begin_time)
    patch.setattr(GraceKeeper, "check", lambda *_: None)


def new_files_get_known_node_ids(patch: pytest.MonkeyPatch) -> None:
    """A successor retires only the ids that its guardian has named."""
    retire, inherit = KernelCaches.retire, KernelCaches.inherit_ids

    def inherit_ids(self: KernelCaches, *ids: Any) -> None:
        with pytest.MonkeyPatch.context() as inner:
            inner.setattr(KernelCaches, "retire", retire)
            inherit(self, *ids)

    patch.setattr(KernelCaches, "retire", lambda *_: None)
    patch.setattr(KernelCaches, "inherit_ids", inherit_ids)


def the_backlog_is_refused(patch: pytest.MonkeyPatch) -> None:
    right = takeover.resume

    def resume(session: Session, backlog: list[bytes]) -> None:
        for request in backlog:
            session.device.send(replies.error(head_of(request)[2], errno.EIO))
        right(session, [])

    patch.setattr(takeover, "resume", resume)


def kept_files_stay(patch: pytest.MonkeyPatch) -> None:
    """No mount frees the files that it has kept during a grace, and none searches for them."""
    right = References.begin_reclaims

    def begin_reclaims(self: References) -> None:
        self._kept.clear()
        right(self)

    patch.setattr(References, "begin_reclaims", begin_reclaims)
    patch.setattr(Resuming, "look_for_unlinked", lambda _self: None)


def a_call_off_leaves_the_pause(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(pausing.Pausing, "call_off", lambda _self: None)


def the_queue_is_no_reason_to_wait(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Restart, "_is_awaited", lambda *_: False)


PLANTS = (
    Plant(graces_keep_no_locks, ("GFS-55",), restarts.calm),
    Plant(graces_keep_no_files, ("GFS-55",), restarts.calm),
    Plant(the_pause_leaves_the_caches, ("GFS-56",), restarts.calm),
    Plant(successors_need_no_proof, ("GFS-57",), restarts.calm),
    Plant(new_files_get_known_node_ids, ("FUSE-14",), restarts.faults, 1),
    Plant(the_backlog_is_refused, ("SIM-21",), restarts.calm),
    Plant(kept_files_stay, ("SIM-22",), restarts.calm, 1),
    Plant(a_call_off_leaves_the_pause, ("RESTART-22",), restarts.called_off),
    Plant(the_queue_is_no_reason_to_wait, ("RESTART-23",), restarts.together),
)
