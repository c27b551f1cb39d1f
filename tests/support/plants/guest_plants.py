"""Bugs planted into the restarter of guests, each with the invariant that must catch it."""

from collections.abc import Callable
from typing import NamedTuple

from corral.guests.keeper import Keeper
from corral.guests.pure import intent, recording, rules
from corral.guests.pure.engine import Restarter
from corral.guests.pure.placement import Placement
from corral.guests.serving import recorder
from corral.guests.serving.admission import Admission
from corral.guests.serving.local import LocalHost
from corral.guests.serving.migration import Mover
from corral.guests.serving.moves import GuestMoves, Move
from corral.guests.serving.peers import Peers
from corral.guests.serving.recorder import Recorder
from corral.guests.serving.requests import Requests
from corral.guests.serving.restores import GuestRestores
from corral.guests.serving.service import Service
from corral.guests.serving.snapshots import GuestSnapshots
from corral.snapshots.restore_procedure import Procedure
from tests.support.guests import chores, faults, moves, outdated, snapshots, stories, ties
from tests.support.plants.source import rewrite


class Plant(NamedTuple):
    """The function `name` of `owner` gets `new` in place of `old`. Without a `story`, random faults find it.
    The search begins at `first_seed`."""

    bug: str
    caught_by: str
    owner: object
    name: str
    old: str
    new: str
    story: Callable | None = None
    first_seed: int = 0

    def plant(self, patch):
        rewrite(patch, self.owner, self.name, self.old, self.new)

    def play(self, seed):
        model = {"MOVE": moves, "SNAP": snapshots, "REPL": snapshots}.get(self.caught_by[:4], faults)
        if model is snapshots and self.story:
            return snapshots.tell(self.story, seed)
        if model is moves and self.story:
            return moves.MovingWorld(seed).play(self.story)
        return model.run(self.first_seed + seed) if self.story is None else stories.tell(self.story, seed)


PLANTS = (
    Plant("a_removed_key_counts_as_off", "GUEST-1", Service, "_note_fences", "in OFF_PROOFS", "", None, 6),
    Plant("the_wait_is_too_short", "GUEST-1", Restarter, "_end_of", "ends_after <=", "ends_after / 2 <=", None, 18),
    Plant(
        "the_keeper_does_not_halt", "GUEST-1", Keeper, "guard", "self._halt_or_resume(entries)", "pass",
        stories.an_isolated_host_halts_its_guest_first,
    ),
    Plant("an_old_fence_counts", "GUEST-1", Restarter, "_end_of", ">= runner.incarnation", "> 0", None, 11),
    Plant(
        "an_early_report_counts", "GUEST-1", rules, "reported_end", "runner.since < guest_report.at and ", "",
        stories.a_late_guest_report_clears_no_newer_start,
    ),
    Plant(
        "absences_add_up", "GUEST-1", Restarter, "saw", " if is_quorate and node not in members", "",
        stories.a_return_begins_the_wait_anew,
    ),
    Plant(
        "the_hook_admits_all", "GUEST-1", rules, "admitted", "if start is Start.MIGRATION:", "if True:",
        stories.a_second_start_by_hand_is_refused,
    ),
    Plant(
        "only_a_host_records_its_ends", "GUEST-2", Restarter, "_end_of", "facts.others.get(runner.node)", "None",
        stories.a_member_without_its_lun_reports_the_end,
    ),
    Plant(
        "no_fence_is_requested", "GUEST-2", Restarter, "step", ">= FENCE_S", "< 0",
        stories.a_host_that_never_ends_its_restart_is_fenced,
    ),
    Plant("a_crash_counts_as_a_stop", "GUEST-2", rules, "ended", "is End.STOPPED:  #", "in ('stopped', 'crashed'):  #"),
    Plant("a_stop_counts_as_a_crash", "GUEST-3", rules, "ended", "wanted=Wanted.OFF, end=None", "end=None", None, 2),
    Plant(
        "ends_stay_in_memory", "GUEST-3", LocalHost, "_put", "self._ledger.put(uuid, entry)", "pass",
        stories.a_shutdown_outlasts_a_reboot_before_it_is_recorded,
    ),
    Plant(
        "a_stop_is_not_written_first", "GUEST-3", Requests, "_stop", "rules.stopped", "lambda guest: guest",
        stories.the_stop_command_outlasts_its_host,
    ),
    Plant(
        "a_late_start_is_admitted", "GUEST-3", rules, "admitted", "start is Start.BY_SERVICE and (", "False and (",
        stories.a_late_start_does_not_undo_a_stop,
    ),
    Plant(
        "unwatched_guests_restart", "GUEST-3", rules, "ended", "not runner.is_watched", "False",
        stories.a_guest_on_a_host_without_its_service_is_not_restarted,
    ),
    Plant(
        "overlays_are_overlooked", "GUEST-4", Admission, "_fault_of_files", "start is Start.MIGRATION", "True",
        stories.a_snapshot_that_is_not_recorded_keeps_the_guest_off,
    ),
    Plant(
        "each_host_has_its_own_order", "GUEST-5", Restarter, "_place", "first.priority > guest.priority", "False",
        stories.guests_return_in_their_order,
    ),
    Plant(
        "keys_are_no_contact", "GUEST-6", Keeper, "_learn", "asked_at - host.isolated", "asked_at * host.has_lease",
        stories.single_outages_and_restarts_end_no_guest,
    ),
    Plant(
        "a_continued_guest_goes_on", "GUEST-1", Keeper, "_halt_or_resume", "self._qemus.is_halted(name)", "True",
        stories.a_halted_guest_that_is_continued_is_killed,
    ),
    Plant(
        "a_lease_continues_a_guest", "GUEST-1", Keeper, "_halt_or_resume", "(uuid in earlier or is_isolated)",
        "is_isolated",
        stories.a_halted_guest_is_not_recorded_as_running,
    ),
    Plant(
        "a_confirmation_only_reads", "GUEST-1", Service, "_judge_halted",
        "await self.store.replace(uuid, guest, guest)", "True",
        stories.a_late_removal_of_a_runner_fails_after_the_return,
    ),
    Plant(
        "a_start_needs_no_watchdog", "GUEST-2", Admission, "_record", "await service.local.wait_guarded()", "pass",
        stories.a_start_waits_for_the_watchdog,
    ),
    Plant(
        "an_arriving_guest_gets_a_snapshot", "GUEST-2", Requests, "_suspended",
        "not guest.runs_only_on(me)",
        "not guest.runner_on(me) or guest.runners_beside(me)", stories.an_arriving_guest_gets_no_snapshot,
    ),
    Plant(
        "stopped_guests_stay_on_a_drained_host", "GUEST-4", Mover, "_next_to_drain", "guests[0]", "None",
        stories.a_drain_takes_stopped_guests_and_snapshots_along,
    ),
    Plant(
        "the_watchdog_stays_armed", "GUEST-6", Keeper, "guard", "if not entries and", "if False and",
        stories.the_watchdog_runs_only_beside_a_guest,
    ),
    Plant(
        "the_keeper_kills_at_once", "GUEST-7", Keeper, "_halt_or_resume", "self._qemus.halt(name)", "pass",
        stories.an_outage_of_all_hosts_ends_no_guest,
    ),
    Plant(
        "the_end_of_any_mount_kills", "GUEST-7", LocalHost, "find_mounts", "each.name in lost and", "",
        stories.the_end_of_a_mount_kills_only_the_guests_that_use_it,
    ),
    Plant(
        "groups_are_ignored", "GUEST-8", Placement, "add", "+= bool(guest.apart)", "+= 0",
        stories.guests_of_a_group_avoid_each_other,
    ),
    Plant(
        "the_hook_ignores_the_rule", "GUEST-8", rules, "admitted", "not guest.may_use(runner.node)", "False",
        stories.a_guest_keeps_to_its_hosts,
    ),
    Plant(
        "an_edit_is_removed_with_its_copy", "GUEST-9", Recorder, "_remove", "if texts[1:] or not", "if False and not",
        stories.an_edit_that_was_not_recorded_is_kept,
    ),
    Plant(
        "the_source_records_a_late_edit", "GUEST-9", recorder, "_coming", "or any(each.is_incoming",
        "or any(False", stories.an_edit_during_a_migration_is_kept,
    ),
    Plant(
        "the_home_records_a_late_edit", "GUEST-9", recorder, "_coming", "guest.starter not in (0, me) or ", "",
        stories.an_edit_during_a_start_elsewhere_is_kept,
    ),
    Plant(
        "an_old_copy_awaits_its_guest", "GUEST-9", Admission, "_expect", "while service",
        "service.hypervisor.is_defined = lambda _: False\n    while service",
        stories.an_old_copy_never_becomes_the_valid_one,
    ),
    Plant(
        "a_new_home_records_no_snapshots", "GUEST-9", Recorder, "_changed", "if old.snapshots and (", "if False and (",
        stories.a_drain_takes_stopped_guests_and_snapshots_along,
    ),
    Plant(
        "the_stored_disks_are_not_recorded", "GUEST-2", recording, "to_record", "=stored_disks", "=None",
        chores.an_old_definition_that_is_stored_again_starts_no_old_image,
    ),
    Plant(
        "unexamined_disks_are_no_obstacle", "GUEST-4", recorder, "_unexamined", "if (new.d", "if True or (new.d",
        chores.slow_images_delay_no_other_guest,
    ),
    Plant(
        "a_removed_record_kills", "GUEST-7", Service, "_judge_halted", "guest is not None and (", "(",
        chores.a_halted_guest_continues_when_its_damaged_record_is_removed,
    ),
    Plant(
        "a_replaced_edit_counts_as_recorded", "GUEST-9", recording, "to_record", "stored_digest.__ne__", "None",
        chores.a_stored_disk_that_a_hot_plug_has_replaced_is_kept,
    ),
    Plant(
        "a_destination_is_not_counted", "GUEST-8", Placement, "__init__", "guest.destination", "0",
        chores.two_drains_choose_different_hosts,
    ),
    Plant(
        "a_new_incarnation_continues_a_guest", "GUEST-1", Service, "_judge_halted", "elif own is None", "elif False",
        chores.a_forgotten_fence_continues_no_guest_that_was_unprotected,
    ),
    Plant(
        "a_late_end_undoes_a_start", "GUEST-2", Requests, "_start", "await self._wait_for_end", "",
        chores.a_start_just_after_a_stop_counts,
    ),
    Plant(
        "other_disks_need_no_proof", "GUEST-4", recorder, "_needs_proof", "old.was_running", "False",
        chores.an_old_definition_that_was_never_seen_starts_no_old_image,
    ),
    Plant(
        "other_directories_are_not_searched", "GUEST-4", Admission, "_fault_of_files", "if may_be_behind", "if False",
        chores.a_host_dies_just_after_a_copy_or_a_snapshot_into_another_directory,
    ),
    Plant(
        "copies_are_overlooked", "GUEST-4", rules, "may_have_unknown_copy", "return not is_reported", "return False",
        chores.a_host_dies_after_a_copy_that_its_service_has_not_seen,
    ),
    Plant(
        "a_reported_end_is_doubted", "GUEST-2", rules, "may_have_unknown_copy", "not is_reported and ", "",
        chores.an_unknown_file_blocks_no_start_after_an_end_that_was_seen,
    ),
    Plant(
        "the_last_disks_are_ignored", "GUEST-4", Recorder, "_moved_before_end", "last is None", "True",
        chores.a_move_that_was_never_seen_outlasts_its_former_definition,
    ),
    Plant(
        "the_disks_of_an_earlier_run_count", "GUEST-4", Recorder, "_moved_before_end", "own.is_up", "True",
        chores.a_failed_start_does_not_return_to_the_disks_of_an_earlier_run,
    ),
    Plant(
        "reported_images_are_ignored", "GUEST-4", rules, "with_reported_images", "if is_known", "if True",
        chores.a_host_without_the_records_reports_a_move,
    ),
    Plant(
        "a_look_switches_the_autostart_off", "GUEST-10", Requests, "_find", "    for live",
        "    [await self._hypervisor.set_autostart(uuid, is_on=False) for uuid in names]\n    for live",
        chores.looks_and_refusals_change_nothing,
    ),
    Plant(
        "a_destination_is_reserved_before_the_checks", "GUEST-10", Mover, "_prepare", "    if copy.live is None",
        "    await self._reserve(guest.uuid, node, {})\n    if copy.live is None",
        chores.looks_and_refusals_change_nothing,
    ),
    Plant(
        "the_running_definition_is_recorded", "GUEST-2", recording, "for_restart", "with_disks_of(live, stored)",
        "stored if live.disks == stored.disks else live", ties.a_hot_plugged_disk_brings_no_bridge_into_the_record,
    ),
    Plant(
        "a_warning_excludes_its_host", "GUEST-2", Placement, "homes_for", "WARNING_WEIGHT", "100",
        ties.a_false_warning_prevents_no_attempt,
    ),
    Plant(
        "a_forced_start_forgets_a_tie", "GUEST-4", Requests, "_start", "guest.is_pinned", "False",
        ties.a_tie_hides_no_doubt,
    ),
    Plant(
        "a_guest_goes_on_before_its_record", "MOVE-1", Move, "_release", "intent.is_recorded(guest, copy)", "True",
        first_seed=1,
    ),
    Plant("a_guest_pivots_without_a_pause", "MOVE-1", Move, "_mirror_disks", "pauses=resumes", "pauses=False"),
    Plant("each_move_removes_the_old_images", "MOVE-2", intent, "decided", "file.new if has_old else ", ""),
    Plant(
        "each_abort_gives_up_the_unused_files", "MOVE-2", GuestMoves, "abort", "if running:", "if False:",
        moves.an_abort_of_a_running_move_waits_for_a_failed_datastore,
    ),
    Plant("the_jobs_of_a_move_are_an_obstacle", "MOVE-3", Recorder, "_collect", "own[uuid].moving", "False"),
    Plant("an_interrupted_move_is_left_alone", "MOVE-3", GuestMoves, "run", "sorted(wanted)", "()"),
    Plant(
        "an_outdated_service_takes_guests", "GUEST-12", Peers, "_take", "with_floor(", "(",
        outdated.no_host_waits_for_it_or_sends_it_a_guest,
    ),
    Plant("no_host_ends_an_interrupted_restore", "SNAP-2", GuestRestores, "finish", " is None:", " or True:", None, 3),
    Plant(
        "the_intent_ends_before_the_renames", "SNAP-2", rules, "replacing",
        "replace(guest.restoring, is_replacing=True)", "None",
        snapshots.another_host_completes_a_restore_that_has_replaced_one_disk,
    ),
    Plant(
        "files_leave_before_the_record_says_so", "SNAP-2", Procedure, "stage",
        "await self.replacing(restore_id)\n            await in_thread(restoring.leave)",
        "await in_thread(restoring.leave)",
        snapshots.another_host_returns_the_files_that_have_left,
    ),
    Plant(
        "the_files_that_have_left_stay_away", "SNAP-2", GuestRestores, "_end_files", "not note.was_mixed:",
        "False:", snapshots.another_host_returns_the_files_that_have_left,
    ),
    Plant(
        "an_interrupted_discard_counts_as_undone", "SNAP-2", GuestRestores, "_end_files", "if intent.is_replacing:",
        "if False:", snapshots.an_interrupted_discard_is_reported_and_repeated,
    ),
    Plant(
        "a_guest_goes_on_before_its_last_clone", "SNAP-5", GuestSnapshots, "_finish_running",
        "await in_thread(guest.check)()", "await in_thread(guest.end)(); await work.in_thread(draft.finish)(present)",
    ),
    Plant("the_next_service_continues_no_guest", "SNAP-5", GuestSnapshots, "_release", "if not ", "if ", None, 78),
    Plant(
        "a_restored_guest_counts_as_unchanged", "REPL-4", rules, "restored", ", captured_at=0", "",
        snapshots.a_stopped_or_restored_guest_gets_one_more_snapshot_for_its_replica,
    ),
)  # fmt: skip
BY_BUG = {each.bug: each for each in PLANTS}
