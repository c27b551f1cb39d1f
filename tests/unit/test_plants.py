"""Unit tests that hunt an invariant alone: for each the bug it exists for, which it must catch.

As `tests/conformance/test_world_plants.py`; `make plants` shows these too.
"""

import gc
import inspect
import os
import warnings
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any, Final

import pytest

from corral.comm.gate import DELIVER, RoundGate
from corral.event.channel import Channel
from corral.event.subscriber import Subscriber
from corral.fence.engine import FenceEngine
from corral.fence.events import Start
from corral.fuse import protocol
from corral.fuse.device import FuseDevice
from corral.fuse.heldreplies import HeldReplies
from corral.fuse.notify import _Writers
from corral.fuse.operations import Operations
from corral.fuse.session import Session
from corral.gfs.disk import system
from corral.gfs.disk.extent import ExtentTree
from corral.gfs.disk.format import OWNER_AT
from corral.gfs.disk.owner import Ownership, write_record
from corral.gfs.disk.superblock import MountRefused
from corral.gfs.locking.glock import NOEXP, RGRP, SH, Glock, GlockTable, Holder
from corral.gfs.locking.glocks import Locks
from corral.gfs.locking.posix import deadlocks
from corral.gfs.tools import inuse
from corral.locks.watching import Watching
from corral.node.agents.guarded import GuardedDisks
from corral.node.agents.pacemaker import PacemakerAgent
from corral.node.agents.runner import ProgramAgent
from corral.node.agents.storage import StorageAccess
from corral.node.fencewatch import FenceWatch
from corral.participant import diskproof as disk_proof
from corral.real.disk import RealDisk
from corral.real.store import RealStore
from corral.sim.harness import Failed
from corral.sim.loop import Escaped
from tests.sim import test_disk_identity
from tests.sim.test_comm import mutate
from tests.support.engines.comm_rig import Rig
from tests.support.plants.gfs_plants import no_gate
from tests.unit.comm import test_gate, test_session
from tests.unit.dlm import test_states
from tests.unit.event import test_engine as test_events
from tests.unit.fence import test_engine, test_guarded, test_pacemaker, test_storage, test_watch
from tests.unit.fuse import test_session as test_fuse
from tests.unit.gfs import test_extent, test_glock, test_jadd, test_record_searches
from tests.unit.gfs import test_gate as test_recovery_gate
from tests.unit.real import test_disk, test_store

Check = Callable[..., None]
Plant = Callable[[pytest.MonkeyPatch], None]
PLANTS: Final[list[tuple[str, Check, Plant]]] = []
ERRORS: Final = (AssertionError, Escaped, Failed, OSError, TimeoutError, MountRefused, pytest.fail.Exception)
FIXTURES: Final[dict[str, Callable[[], Any]]] = {"rig": Rig, "s": test_glock.Stepped}


def caught_by(invariant: str, check: Check) -> Callable[[Plant], Plant]:
    def note(plant: Plant) -> Plant:
        PLANTS.append((invariant, check, plant))
        return plant

    return note


def carry_out(check: Check, tmp_path: Path, patch: pytest.MonkeyPatch) -> None:
    """The test with what it asks for."""
    given = {"tmp_path": tmp_path, "monkeypatch": patch}
    asked = inspect.signature(check).parameters
    check(**{name: given[name] if name in given else FIXTURES[name]() for name in asked})


# --- comm ------------------------------------------------------------------------------------------------------------


@caught_by("COMM-6", test_session.test_a_newer_connection_replaces_the_one_the_caller_gave_up)
def the_older_connection_stays(patch: pytest.MonkeyPatch) -> None:
    mutate(patch, "accept", "self._shared.out.append(Shut(self.connection))", "pass")


@caught_by("COMM-7", test_gate.test_older_is_dropped_current_delivered_newer_held_until_its_round)
def a_newer_round_is_let_in(patch: pytest.MonkeyPatch) -> None:
    right = RoundGate.receive

    def receive(self: RoundGate, peer: Any, round_id: int, payloads: list[bytes]) -> int:
        return DELIVER if round_id > self.round_id else right(self, peer, round_id, payloads)

    patch.setattr(RoundGate, "receive", receive)


@caught_by("COMM-8", test_gate.test_too_many_frames_or_bytes_overflow_that_peer_only)
def bytes_are_not_counted(patch: pytest.MonkeyPatch) -> None:
    right = RoundGate.receive

    def receive(self: RoundGate, peer: Any, round_id: int, payloads: list[bytes]) -> int:
        self._bytes_max = 1 << 62
        return right(self, peer, round_id, payloads)

    patch.setattr(RoundGate, "receive", receive)


# --- locks -----------------------------------------------------------------------------------------------------------


@caught_by("DLM-11", partial(test_states.test_no_body_begins_with_a_grant_whose_lease_has_lapsed, "lock"))
def a_grant_is_good_whenever_it_arrives(patch: pytest.MonkeyPatch) -> None:
    async def wait_lease(_self: Watching, _until: int, _what: str) -> None:
        return

    patch.setattr(Watching, "wait_lease", wait_lease)


# --- event -----------------------------------------------------------------------------------------------------------


@caught_by("EVENT-1", test_events.test_one_side_takes_over_the_events_of_the_other)
def ids_go_on_where_this_side_was(patch: pytest.MonkeyPatch) -> None:
    right = Channel.restore

    def restore(self: Channel, now: int, snapshot: Any) -> Any:
        last = self.last
        found = right(self, now, snapshot)
        self.last = last
        return found

    patch.setattr(Channel, "restore", restore)


@caught_by("EVENT-2", test_events.test_every_event_is_delivered_or_counted_as_lost)
def events_are_dropped_in_silence(patch: pytest.MonkeyPatch) -> None:
    right = Subscriber._drop_one

    def drop_one(self: Subscriber) -> None:
        right(self)
        self._lost -= 1

    patch.setattr(Subscriber, "_drop_one", drop_one)


# --- fence -----------------------------------------------------------------------------------------------------------


@caught_by("FENCE-5", test_engine.test_no_fencing_without_quorum)
def any_view_will_do(patch: pytest.MonkeyPatch) -> None:
    right = FenceEngine._start

    def start(self: FenceEngine, now: int, event: Start) -> None:
        right(self, now, event._replace(quorate=True))

    patch.setattr(FenceEngine, "_start", start)


@caught_by("FENCE-8", test_storage.test_a_fenced_node_gets_its_key_again_only_when_all_its_processes_have_ended)
def a_key_in_use_is_registered_again(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(StorageAccess, "_still_there", StorageAccess._register)


@caught_by("FENCE-9", test_storage.test_storage_that_lost_its_reservation_proves_nothing)
def already_off_is_off(patch: pytest.MonkeyPatch) -> None:
    async def confirm(*_arguments: object) -> None:
        """As the agent's own answer."""

    patch.setattr(ProgramAgent, "_confirm_barred", confirm)


@caught_by("FENCE-10", test_pacemaker.test_keys_of_pacemaker_do_not_count_as_power)
def any_success_of_pacemaker_is_power(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(PacemakerAgent, "_accepted", lambda self, _verdict, _name: self.proof)


@caught_by("FENCE-11", test_guarded.test_another_disk_is_refused_with_the_next_step)
def keys_guard_every_disk(patch: pytest.MonkeyPatch) -> None:
    async def compare(*_arguments: object) -> None:
        """Accepts the disk."""

    patch.setattr(GuardedDisks, "_compare", compare)


@caught_by("FENCE-12", test_pacemaker.test_a_node_may_not_join_while_pacemaker_works_on_it)
def a_request_ends_with_its_attempt(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(PacemakerAgent, "works_on", lambda _self, _node: False)


@caught_by("FENCE-13", test_watch.test_an_agent_that_is_removed_later_is_noticed_and_so_is_its_return)
def an_agent_is_checked_once(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(FenceWatch, "_check_again_and_again", FenceWatch.check)


# --- gfs -------------------------------------------------------------------------------------------------------------


@caught_by("GFS-1", test_glock.test_shared_holders_go_together_and_an_exclusive_one_alone)
def readers_go_beside_a_writer(patch: pytest.MonkeyPatch) -> None:
    right = GlockTable.try_hold

    def try_hold(self: GlockTable, glock: Glock, state: int) -> bool:
        return (state == SH and glock.holders < 0 and not glock.queue) or right(self, glock, state)

    patch.setattr(GlockTable, "try_hold", try_hold)


caught_by("GFS-3", test_recovery_gate.test_a_survivor_sees_what_the_dead_node_left)(no_gate)


@caught_by("GFS-13", test_recovery_gate.test_looking_for_unlinked_files_waits_for_the_replay_of_another_death)
def bitmaps_pass_the_gate(patch: pytest.MonkeyPatch) -> None:
    """As if looking for unlinked files were part of the recovery, and nothing asserted that it is not."""
    right = Locks.hold

    async def hold(self: Locks, glock: Glock, state: int, flags: int = 0) -> bool:
        if glock.kind != RGRP:
            return await right(self, glock, state, flags)
        holder = Holder(state, flags | NOEXP, self.world.future())
        self.table.enqueue(self.world.now(), glock, holder)
        self.pump()
        await holder.future
        return True

    patch.setattr(Locks, "hold", hold)


@caught_by("GFS-10", partial(test_extent.test_random_growth_and_shrinking, (160, 168)))
def extents_lie_as_they_came(patch: pytest.MonkeyPatch) -> None:
    right = ExtentTree.insert

    def insert(self: ExtentTree, blocks: Any, logical: int, physical: int, count: int) -> None:
        if self.height:
            right(self, blocks, logical, physical, count)
        else:
            self.root.append((logical, physical, count))

    patch.setattr(ExtentTree, "insert", insert)


@caught_by("GFS-15", test_jadd.test_a_torn_master_directory_hides_no_journal)
def the_copy_is_not_looked_at(patch: pytest.MonkeyPatch) -> None:
    async def saved_master(*_: Any) -> None:
        return None

    patch.setattr(system, "saved_master", saved_master)


@caught_by("GFS-18", test_record_searches.test_a_circle_with_a_lock_that_was_released_meanwhile_is_none)
def believe_old_answers_about_record_locks(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(deadlocks.Check, "confirms", lambda *_: True)


@caught_by("GFS-21", partial(test_disk_identity.test_a_snapshot_is_refused_beside_its_original, ()))
def an_old_number_is_a_proof(patch: pytest.MonkeyPatch) -> None:
    """A snapshot has every number that was written before it was taken."""
    patch.setattr(disk_proof, "new_ticket", lambda _world: 1)


@caught_by("GFS-22", partial(test_disk_identity.test_the_halves_of_a_replicated_disk_do_not_both_go_on, ()))
def one_proof_is_enough(patch: pytest.MonkeyPatch) -> None:
    async def finds(*_: Any) -> bool:
        return True

    patch.setattr(disk_proof.DiskProof, "_finds", finds)


@caught_by("GFS-23", test_disk_identity.test_a_disk_in_use_is_refused_to_others_also_without_a_quorum)
def a_silent_cluster_is_off(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(inuse, "refuse_foreign", lambda *_: None)


@caught_by("GFS-23", partial(test_disk_identity.test_of_two_owners_that_begin_together_at_most_one_goes_on, OWNER_AT))
def a_closed_record_is_taken(patch: pytest.MonkeyPatch) -> None:
    """Each mount that finds it closed writes it, and believes its own write."""

    async def take(self: Ownership, *, beside: bool) -> None:
        await write_record(self.device, self.uuid, self.me, is_open=True)
        self._opened = True

    patch.setattr(Ownership, "open", take)


@caught_by("GFS-24", test_disk_identity.test_a_paused_mount_ends_without_a_write_when_its_disk_was_taken)
def a_lease_is_enough_to_write(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Ownership, "guard", lambda self: self._lease and self._lease())
    patch.setattr(Ownership, "lose", lambda *_: None)


# --- fuse ------------------------------------------------------------------------------------------------------------


@caught_by("FUSE-1", test_fuse.test_an_interrupted_lock_wait_ends_with_eintr_and_leaves_nothing)
def an_interrupt_is_answered(patch: pytest.MonkeyPatch) -> None:
    right = Session._control

    def control(self: Session, opcode: int, unique: int, node: int, body: Any) -> None:
        right(self, opcode, unique, node, body)
        if opcode == protocol.INTERRUPT:
            self._answer(unique, opcode, node, 0, b"")

    patch.setattr(Session, "_control", control)


@caught_by("FUSE-2", test_fuse.test_waiting_writes_keep_their_data_and_others_overtake)
def a_buffer_in_use_is_read_into(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(FuseDevice, "detach", lambda self: self._map)
    patch.setattr(FuseDevice, "attach", lambda self, mapping: None)


@caught_by("FUSE-3", test_fuse.test_replies_are_held_while_frozen_and_sent_in_order)
def held_answers_leave_at_the_next_look(patch: pytest.MonkeyPatch) -> None:
    right = HeldReplies._poll

    def poll(self: HeldReplies) -> None:
        may_reply, self.may_reply = self.may_reply, lambda: True
        right(self)
        self.may_reply = may_reply

    patch.setattr(HeldReplies, "_poll", poll)


@caught_by("FUSE-4", test_fuse.test_the_references_of_a_reply_that_the_kernel_refused_are_returned)
def what_was_not_taken_is_forgotten(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Operations, "undo", lambda self, opcode, node, payload: [])


@caught_by("FUSE-5", test_fuse.test_notifications_are_written_by_another_thread_and_complete)
def notifications_are_written_at_once(patch: pytest.MonkeyPatch) -> None:
    async def write(self: _Writers, message: bytes) -> None:
        os.write(self._fd, message)
        self.sent += 1

    patch.setattr(_Writers, "write", write)


# --- world -----------------------------------------------------------------------------------------------------------


@caught_by("WORLD-6", test_store.test_after_a_failed_sync_no_append_succeeds)
def a_store_tries_its_luck_again(patch: pytest.MonkeyPatch) -> None:
    right = RealStore._replace

    def replace(self: RealStore, records: list[bytes]) -> None:
        self._failed = None
        right(self, records)

    patch.setattr(RealStore, "_replace", replace)


@caught_by("WORLD-6", test_disk.test_after_a_failed_flush_no_flush_succeeds)
def a_disk_tries_its_luck_again(patch: pytest.MonkeyPatch) -> None:
    right = RealDisk._flush

    def flush(self: RealDisk) -> None:
        try:
            right(self)
        finally:
            self._failed = None

    patch.setattr(RealDisk, "_flush", flush)


@pytest.mark.slow
@pytest.mark.parametrize(("check", "plant"), [entry[1:] for entry in PLANTS], ids=[e[2].__name__ for e in PLANTS])
@pytest.mark.interpreted
def test_a_planted_bug_is_caught(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, check: Check, plant: Plant) -> None:
    plant(monkeypatch)
    with pytest.raises(ERRORS) as caught:
        carry_out(check, tmp_path, monkeypatch)
    # Objects that a failed test leaves open must not count as an error of the next test.
    del caught
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", ResourceWarning)
        gc.collect()
