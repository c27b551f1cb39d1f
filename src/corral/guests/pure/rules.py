"""The changes of one record. These functions are pure, and the caller stores a result only if the record has not
changed meanwhile.

GUEST-1  A protected guest never runs twice. Its record has each host on which it may run, and a start is admitted only
         without another such host, or as the destination of a migration.
GUEST-3  A guest that was stopped on purpose stays off.
GUEST-4  No guest starts from a definition that is older than its disks.
REPL-4   An old replica counts as current only if its guest has neither run nor been changed since its snapshot.
"""

from collections.abc import Callable, Iterable
from enum import Enum, auto
from typing import Final

from msgspec.structs import replace

from corral import ClusterError
from corral.guests.pure import intent as moves
from corral.guests.pure.recording import in_place_of, is_behind
from corral.guests.pure.records import TARGETS_MAX, End, Guest, Host, ImageList, Restoring, Runner, Schedule, Wanted
from corral.snapshots.definition import Definition, Obstacle, digest, image_digests, replaces_disk
from corral.snapshots.replicas.results import Replica

Label = Callable[[int], str]  # It returns the name of a node.

SPARED_S: Final = 86400  # A schedule deletes nothing for this time after a restore.
SPARED_MAX: Final = 25  # That ends early when this number of snapshots have expired.
REASONS: Final = {
    End.MIGRATED: "it has left {} in a migration that no other host has completed",
    End.CRASHED: "its QEMU has crashed or was killed on {}",
    End.FAILED: "it has failed to start on {}",
    End.EVACUATED: "its host {} was shut down",
    End.LOST: "its host {} has failed",
    End.UNKNOWN: "it has ended on {} for an unknown reason, perhaps on purpose",
}
KILLED: Final = "corral has killed it on {}, because {}"
UNARRIVED: Final = "its migration to {} has failed or was aborted"


class Start(Enum):
    """The reason why libvirt starts a QEMU: a decision of the service, an operator's command, or a migration."""

    BY_SERVICE = auto()
    BY_HAND = auto()
    MIGRATION = auto()


def admitted(guest: Guest, runner: Runner, start: Start, given: Definition, label: Label) -> Guest:
    """Decides whether libvirt may start a guest from the definition `given`, and returns its record with the new
    runner. Raises ClusterError with the reason for a refusal."""
    others = guest.runners_beside(runner.node)
    if guest.restoring:  # SNAP-2
        raise ClusterError(guest.restoring.text)
    if not guest.may_use(runner.node):
        raise ClusterError(
            f"it may run only on {', '.join(map(label, guest.hosts))}; see `corral guest protect --hosts`"
        )
    if start is Start.MIGRATION:
        moves.require_none(guest)
        sources = (replace(each, has_successor=True) for each in others)
        return replace(guest, runners=(*sources, replace(runner, is_incoming=True)))
    if others:  # GUEST-1
        raise ClusterError(
            f"it runs on {label(others[0].node)}, or is not known to have ended there; see `corral guest list`"
        )
    if start is Start.BY_SERVICE and (guest.wanted, guest.starter) != (Wanted.ON, runner.node):  # GUEST-3
        raise ClusterError("it was stopped meanwhile, or another host has taken over its start")
    definition = guest.definition
    is_other = given.disks != definition.disks
    if guest.home != runner.node and (is_other or guest.obstacle or start is not Start.BY_SERVICE):  # GUEST-4
        there = f"on {label(guest.home)}, or " if guest.home else ""
        raise ClusterError(f"its definition here may be outdated; start it {there}with `corral guest start`")
    # GUEST-4. A start by hand may follow a deliberate stop that is not recorded yet.
    if is_behind(given, definition) and not (start is Start.BY_HAND and guest.runners):
        raise ClusterError("its stored definition lacks a disk that it has used until its failure")
    if start is Start.BY_SERVICE and definition.was_running and replaces_disk(given, definition):  # GUEST-4
        raise ClusterError("its stored definition has other disks, which are not examined yet")
    if is_other:
        definition = _superseded(definition)
    guest = replace(moves.started(guest), definition=definition, runners=(runner,), starter=0, wanted=Wanted.ON)
    guest = with_home(replace(guest, captured_at=0), runner.node)  # REPL-4
    return guest if start is Start.BY_SERVICE and guest.end else replace(guest, attempts=())  # Only restarts count.


def _superseded(recorded: Definition) -> Definition:
    """Returns a definition with an obstacle to a restart, because libvirt has a newer definition with other disks."""
    return replace(recorded, obstacle=Obstacle.SUPERSEDED.value, stored_disks=None, was_running=False)


def after_stop(recorded: Definition) -> Definition:
    """Returns the recorded definition as it should be after a deliberate stop. libvirt's persistent definition is valid
    from then on. If that has other disks, the result blocks restarts until they are recorded."""
    return replace(recorded, was_running=False) if recorded.stored_disks is None else _superseded(recorded)


def running(guest: Guest, runner: Runner) -> Guest:
    """Returns the record of a guest that runs on the host of `runner`, even if the hook has not admitted it there."""
    own = guest.runner_on(runner.node)
    runner = replace(own if own and own.boot == runner.boot else runner, is_up=True, is_incoming=False)
    wanted = Wanted.STOPPING if guest.wanted is Wanted.STOPPING else Wanted.ON
    guest = with_home(with_runner(guest, runner), runner.node)
    return replace(guest, wanted=wanted, starter=0, end=None, reason="", captured_at=0)


def lacking_snapshots(guest: Guest) -> Guest:
    """Returns the record for a guest that is about to be defined anew. libvirt then has none of its snapshots and
    checkpoints, which must not be recorded as their removal (GUEST-9)."""
    return replace(guest, definition=replace(guest.definition, lacks_snapshots=bool(guest.definition.snapshots)))


def with_home(guest: Guest, node: int) -> Guest:
    """Returns the record with `node` as the host that owns the guest's definition. A new owner must still define the
    snapshots and checkpoints in its libvirt."""
    if node == guest.home:
        return guest
    definition = replace(lacking_snapshots(guest).definition, stored_digest="")
    returns_to = guest.returns_to if guest.returns_to != node else 0
    return replace(guest, home=node, definition=definition, returns_to=returns_to, destination=0)


def with_runner(guest: Guest, runner: Runner) -> Guest:
    if runner in guest.runners:
        return guest
    return replace(guest, runners=(*guest.runners_beside(runner.node), runner))


def reported_end(guest: Guest, runner: Runner, host: Host, *, is_own: bool = False) -> End | None:
    """Returns how the QEMU of a runner has ended, if a later report of its host shows that. An earlier report proves
    nothing, because libvirt may have started the guest since."""
    guest_report = host.guest_report
    if guest_report is None:
        return None
    end = guest_report.ends.get(guest.uuid, End.UNKNOWN)
    if runner.boot == host.boot:
        return end if runner.since < guest_report.at and guest.uuid not in guest_report.active else None
    if runner.incarnation >= host.incarnation and not is_own:  # The guest report may be from an earlier boot.
        return None
    return end if end in (End.STOPPED, End.MIGRATED, End.EVACUATED) else End.LOST


def with_reported_images(guest: Guest, runner: Runner, host: Host) -> Guest:
    """Blocks the restart of a guest if its host cannot write the records, and reports an image or an obstacle that the
    record lacks (GUEST-4). Returns the new record. That host lifts the block when it can record the change itself."""
    known, guest_report = guest.definition, host.guest_report
    if guest_report is None or guest.home != host.node or not runner.is_up:
        return guest
    stored = known.stored_disks if known.stored_disks and runner.boot != host.boot else {}
    # The target of a recorded block job counts as new, because the guest may have switched to it.
    recorded = image_digests(replace(known, mirrors=())).union(map(digest, (*stored.values(), known.obstacle)))
    reported = guest_report.images.get(guest.uuid, frozenset())
    is_known = recorded | moves.harmless_digests(guest, reported) >= reported
    return guest if is_known else replace(guest, definition=replace(known, obstacle=Obstacle.UNRECORDED.value))


def may_have_unknown_copy(guest: Guest, seen: ImageList) -> bool:
    """Returns whether a guest may have switched to a copy of a disk that its last host could not report (GUEST-4).
    `seen` is the image list of that host. A host that outlives the QEMU reports its last images. An image list of
    version 0.5.0 lacks the unprotected guests, whose disks would all pass for copies."""
    is_reported = not guest.definition.was_running or guest.end in (End.CRASHED, End.EVACUATED)
    return not is_reported and (seen.unprotected is not None or not seen.at)


def _with_unrecorded_run(guest: Guest, runner: Runner, end: End) -> Guest:
    """Returns the record of a guest whose host may have failed before it has recorded that the guest runs there. The
    guest may have switched to other images by then, so the next start must search for them (GUEST-4). A home does not
    search, so the source of such a migration stops being the home."""
    if guest.definition.doubt:
        return guest
    is_home = guest.home == runner.node
    may_have_moved = not guest.runners_beside(runner.node) and not guest.definition.obstacle
    if end is End.LOST and (is_home or may_have_moved):
        return with_home(replace(guest, definition=replace(guest.definition, was_running=True)), runner.node)
    if end is End.MIGRATED and is_home and runner.has_successor and may_have_moved:  # That successor has ended already.
        return with_home(guest, 0)
    return guest


def ended(guest: Guest, runner: Runner, end: End, label: Label, reporter: Host | None = None) -> Guest:
    """Removes a host whose QEMU has certainly ended from a guest's record, and decides whether the guest should start
    again. If the guest is later found running on another host, `running` corrects that decision. `reporter` is the
    announcement of that host."""
    guest = _with_unrecorded_run(guest, runner, end)
    if end is End.LOST and not runner.is_watched:
        end = End.UNKNOWN
    if end is End.UNKNOWN and runner.is_incoming:
        end = End.FAILED
    guest = replace(guest, runners=guest.runners_beside(runner.node))
    if end is End.STOPPED:
        guest = replace(guest, definition=after_stop(guest.definition))
    if guest.wanted is Wanted.STOPPING:
        return guest if guest.runners else replace(guest, wanted=Wanted.OFF)
    if end is End.STOPPED:  # GUEST-3
        return replace(guest, wanted=Wanted.OFF, end=None, reason="")
    if guest.wanted is not Wanted.ON or (end is End.MIGRATED and runner.has_successor):
        return guest
    wanted = Wanted.FAILED if end in (End.UNKNOWN, End.MIGRATED) else Wanted.ON
    attempts = () if end in (End.EVACUATED, End.LOST) else guest.attempts
    reason = REASONS[end].format(label(runner.node))
    report = reporter.guest_report if reporter else None
    if end is End.CRASHED and report and (cause := report.causes.get(guest.uuid)):
        reason = KILLED.format(label(runner.node), cause)
    elif end in (End.CRASHED, End.FAILED) and runner.is_incoming and guest.runners:
        reason = UNARRIVED.format(label(runner.node))  # libvirt kills the QEMU of the destination after an abort.
    reason = guest.reason if guest.reason.startswith(f"{reason}: ") else reason  # That one has the error of libvirt.
    return replace(guest, wanted=wanted, attempts=attempts, end=end, reason=reason)


def stopped(guest: Guest) -> Guest:
    return replace(guest, wanted=Wanted.STOPPING if guest.runners else Wanted.OFF, starter=0, end=None, reason="")


def with_hosts(guest: Guest, hosts: tuple[int, ...]) -> Guest:
    """Returns the record with another rule `hosts`. A restore or a move takes the home of a guest, and only its rule
    then shows which host has its ties (GUEST-4). Raises ClusterError until that host has taken the definition."""
    if hosts != guest.hosts and guest.is_pinned:
        if guest.restoring:
            raise ClusterError(guest.restoring.text)
        if guest.definition.obstacle:
            moves.require_none(guest)
        if guest.definition.obstacle and not guest.home:
            raise ClusterError(
                "only one host can run it, and has not taken its new definition yet; start that host first"
            )
    return replace(guest, hosts=hosts)


def restoring(guest: Guest, intent: Restoring, earlier: Definition | None = None) -> Guest:
    """Returns the record of a stopped guest with the intent to restore it, also in place of a restore that cannot be
    completed. `earlier` is the definition in the snapshot. Raises ClusterError."""
    # GUEST-4. A snapshot of version 0.4.0 lists no files, and may have a CD as a tie.
    if earlier and earlier.on_datastores and earlier.obstacle != earlier.doubt and not guest.is_pinned:
        raise ClusterError(
            f"in that snapshot, {earlier.obstacle}; first bring the guest to the host that has this, and name only "
            "that host with `corral guest protect --hosts`"
        )
    if guest.restoring and guest.restoring.is_replacing:
        return replace(guest, restoring=replace(intent, is_replacing=True))
    if guest.runners or guest.starter or guest.wanted is Wanted.ON:
        raise ClusterError("it runs, or is about to start; stop it first with `corral guest stop`")
    if guest.restoring:
        raise ClusterError(guest.restoring.text)
    if guest.moving:
        raise ClusterError(moves.MOVING)
    if guest.restarts_at_home and not guest.is_pinned:  # A restore lets any host become its home.
        raise ClusterError(f"{guest.obstacle}; first name only its host with `corral guest protect --hosts`")
    return replace(guest, restoring=intent)


def sharing(guest: Guest, intent: Restoring) -> Guest:
    """Returns the record of a guest that must stay off during the restore of another one, which replaces a disk of
    both. Raises ClusterError."""
    if guest.runners or guest.starter:
        raise ClusterError(f"the guest {guest.name} uses that disk too; stop all guests of that disk first")
    if guest.moving or (guest.restoring and guest.restoring.of != intent.of):
        raise ClusterError(f"the guest {guest.name} uses that disk too, and is being moved or restored; wait for that")
    return replace(guest, restoring=intent, captured_at=0)  # REPL-4


def replacing(guest: Guest, restore_id: str) -> Guest:
    """Returns the record of a guest whose files are about to change. Raises ClusterError if it lacks that intent."""
    if guest.restoring is None or guest.restoring.id != restore_id:
        raise ClusterError("its record was replaced during the restore, which has changed nothing; try again")
    return replace(guest, restoring=replace(guest.restoring, is_replacing=True))


def restored(guest: Guest, definition: Definition | None, now: float) -> Guest:
    """Returns the record after a restore, which has changed nothing if `definition` is None. Otherwise the guest loses
    its home, whose libvirt has the former definition, and perhaps a saved memory that does not fit the disks."""
    if definition is not None and guest.restoring:
        definition = in_place_of(definition, guest.definition)
        guest = replace(guest, definition=definition, home=0, recorded_at=0, captured_at=0, restored_at=int(now))
    return replace(guest, restoring=None)


def scheduled(guest: Guest, schedule: Schedule | None) -> Guest:
    """Returns the record with another schedule. It forgets the replicas that this schedule does not send."""
    replicas = tuple(each for each in guest.replicas if schedule and each.target in schedule.send)
    return replace(guest, schedule=schedule, replicas=replicas, restored_at=0)


def is_spared(guest: Guest, now: float) -> bool:
    return bool(guest.restored_at) and abs(now - guest.restored_at) < SPARED_S


def may_prune(guest: Guest, owed: int, now: float) -> bool:
    """Returns whether a schedule may delete snapshots, of which `owed` have expired. An operator who looks for a good
    snapshot stops the guest, and then restores and starts one after the other."""
    return owed >= SPARED_MAX or (bool(guest.runners) and not is_spared(guest, now))


def sending_host(guest: Guest, hosts: Iterable[Host]) -> int:
    """Returns the node that sends the snapshots of a guest, or 0. That is its home. If the guest is stopped and its
    home cannot read its datastores, it is the lowest host that can."""
    if guest.runners:
        return guest.home
    needed = {*guest.definition.datastores}
    able = [it.node for it in hosts if it.has_records and needed.issubset(it.datastores)]
    return guest.home if guest.home in able else min(able, default=0)


def sent(guest: Guest, result: Replica) -> Guest:
    """Returns the record with the result of a transfer. A mistyped target of a command leaves no entry."""
    known, targets = {each.target: each for each in guest.replicas}, guest.targets
    if (new := known.get(result.target, result).after(result)).time or result.target in targets:
        known[result.target] = replace(new, every=0)
    kept = sorted(known.values(), key=lambda each: (each.target in targets, each.time))[-TARGETS_MAX:]
    return replace(guest, replicas=tuple(kept))
