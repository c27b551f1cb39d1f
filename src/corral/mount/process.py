"""The process of a mount: participant, filesystem and FUSE session of one node (`corral gfs mount`).

It ends when it is unmounted, on SIGTERM or SIGHUP (after unmounting), or when it may no longer act. In the last case
its cached pages are dropped, and other nodes recover the journal. It also ends when corrald restarts. In these two
cases its guardian keeps the mount point for the next process (docs/internals/design/restart.md).

  HOST-2  After the signals of a shutdown, in any number and order, a mount writes all its changes and ends.
"""

import asyncio
import logging
import os
import signal
import sys
from collections.abc import Callable
from functools import partial
from typing import Any, Final, NamedTuple, Protocol

from corral.api.gfs import Filesystem, Notifier
from corral.asking import answer_to
from corral.base.errors import ClusterError
from corral.base.limits import NOTICE_MAX
from corral.base.text import encodable, excerpt, printable
from corral.fuse.coherence.notify import KernelNotifier
from corral.fuse.coherence.probe import Barriers, probe
from corral.fuse.direct.loop import DirectLoop
from corral.fuse.direct.pump import RealPump, ThreadSetup, compiled_threads
from corral.fuse.kernelusers import confirms_changes, dead_loops, kernel_users
from corral.fuse.mount import Mount, mount
from corral.fuse.mounting import Options, abort_and_detach
from corral.fuse.restart import takeover
from corral.fuse.restart.ledger import SERVER
from corral.fuse.servername import NO_CONNECTION, take_name
from corral.fuse.session import Session
from corral.fuse.syncing.block import DirtyBlock
from corral.gfs.admin.scrub.fixed import note_overwritten
from corral.gfs.filesystem import GfsFilesystem
from corral.gfs.volume import VolumeOptions
from corral.ipc.answers import SETTINGS
from corral.ipc.condition import MOUNT_REPORT, MOUNT_SYNC
from corral.ipc.control import MOUNT, WITHDRAWN, MountRequest, ParticipantKind
from corral.ipc.restart import RESTART
from corral.mount import callers, standalone
from corral.mount.guard import Guard
from corral.mount.handover import HandOver
from corral.mount.imagereport import ImageReporter
from corral.mount.lunreport import LunWatch
from corral.mount.options import MountOptions
from corral.mount.places import is_device_of, is_place_of
from corral.mount.remounting import show_options
from corral.mount.report import MountReporter
from corral.mount.result import MountResult
from corral.mount.site import Site
from corral.mount.succession import MountPoint
from corral.mount.syncing import Syncs
from corral.participant.endpoint import native_endpoint
from corral.participant.filesystem.datastorecheck import DatastoreCheck
from corral.participant.filesystem.localmount import LocalMount, ReadingMount
from corral.participant.filesystem.mount import NativeMount, log_damage
from corral.participant.participant import Participant
from corral.real import systemd
from corral.real.disk.blockdevices import device_number
from corral.real.disk.device import RealDisk
from corral.real.disk.hostfiles import mounted_disk
from corral.real.formerclusters import former_clusters
from corral.real.pki.certificate import load_certificate
from corral.real.proc.inherited import remaining_state, shed_inherited_state
from corral.real.proc.resident import stay_in_memory
from corral.real.run import StoppedByBug, run, shutdown_signals
from corral.real.world import RealWorld

UNMOUNT_SECONDS: Final = 30.0

AnyMount = NativeMount | LocalMount | ReadingMount

log = logging.getLogger("corral.mount")


class Succession(Protocol):
    """The mount point that this process takes over (successor.py)."""

    @property
    def mount(self) -> MountPoint: ...

    @property
    def losses(self) -> str: ...

    @property
    def block(self) -> DirtyBlock | None:
        """The dirty block of the last process. It is known after `take_over`."""

    @property
    def is_planned(self) -> bool:
        """The last process has handed the mount over, and its programs lose nothing."""

    async def take_over(
        self, world: RealWorld, native: NativeMount, notifier: KernelNotifier, may_reply: Callable[[], bool]
    ) -> Mount:
        """Returns the mount, which serves nothing before `commit`. Raises ClusterError."""

    def commit(self, mounted: Mount) -> None: ...


class InCluster(NamedTuple):
    """The parts that only a mount of a cluster has."""

    participant: Participant
    socket: str
    succession: Succession | None


def fuse_options(device: str, options: MountOptions, block: int = 0) -> Options:
    return Options(
        source=device,
        read_only=options.read_only,
        allow_other=options.allow_other or None,
        suid=options.suid,
        devices=options.devices,
        executable=options.executable,
        nonempty=True,  # as mount(8): a forgotten file must not keep a machine from its filesystem at boot
        context=options.context,
        block=block,
        replaces=int(os.environ.get(callers.REPLACES, 0)),
    )


async def serve(
    world: RealWorld,
    socket: str,
    participants: str,
    device: str,
    mountpoint: str,
    options: MountOptions,
    *,
    shared: bool = False,
    succession: Succession | None = None,
    learns_root: bool = False,
) -> str:
    """Runs until it is unmounted. Returns "" in that case, and otherwise the reason why this mount cannot continue.
    `shared`: other hosts use the device."""
    name = os.environ.get(callers.DEVICE_NAME, device)
    request = MountRequest(encodable(mountpoint), encodable(name), str(options))
    purpose, kind = f"{MOUNT}{mountpoint}", ParticipantKind.MOUNT
    participant = Participant(
        world, socket, participants, native_endpoint, purpose=purpose, kind=kind, mount=request, restarts=True
    )
    await participant.open()
    participant.watch_settings(lambda _, new: world.polling.enable(new.poll))
    withdrawn: asyncio.Future[str] = world.future()
    withdrawn.add_done_callback(lambda why: participant.notice(WITHDRAWN, excerpt(why.result(), NOTICE_MAX)))
    disk = await world.disk(device, shared=shared)
    participant.disk = mounted_disk(device)
    volume_options = _volume_options(options, withdrawn)
    continues = succession is not None and succession.is_planned
    is_here, is_its_device = partial(is_place_of, socket, mountpoint), partial(is_device_of, device)
    is_automatic = succession is not None or callers.is_automatic()
    datastore = DatastoreCheck(
        participant, is_here, is_its_device, continues=continues, is_automatic=lambda _: is_automatic
    )
    native = NativeMount(
        world, participant, disk, volume_options, succeeds=succession is not None, lockproto=options.lockproto,
        datastore=datastore,
    )  # fmt: skip
    cluster = InCluster(participant, socket, succession)
    try:
        return await _serve(world, native, disk, cluster, device, mountpoint, options, withdrawn, learns_root)
    finally:
        # The reason was logged before, because corrald kills a participant that disconnects with something to recover.
        participant.close()
        disk.close()


async def serve_standalone(
    world: RealWorld, device: str, mountpoint: str, options: MountOptions, *, learns_root: bool
) -> str:
    """Serves a mount as `serve` does, without a cluster."""
    withdrawn: asyncio.Future[str] = world.future()
    local, disk = await standalone.open_mount(world, device, options, _volume_options(options, withdrawn))
    try:
        return await _serve(world, local, disk, None, device, mountpoint, options, withdrawn, learns_root)
    except ClusterError, asyncio.CancelledError:
        if not world.has_failed:
            await local.close()  # otherwise the disk would stay in the name of this mount
        raise


def _volume_options(options: MountOptions, withdrawn: asyncio.Future[str]) -> VolumeOptions:
    def withdraw(reason: str) -> None:
        if not withdrawn.done():
            withdrawn.set_result(reason)

    def discard_failed(reason: str) -> None:
        log.warning("the option `discard` leaves freed blocks on the device: %s", reason)

    def pages_lost(file: str, reason: str) -> None:
        log.error("changes that a program made to %s through a mapping are lost: %s", printable(file), reason)

    return VolumeOptions(
        pages_lost=pages_lost,
        withdrawn=withdraw,
        damaged=log_damage,
        read_only=options.read_only,
        keep_names=options.keep_names,
        relatime=options.relatime,
        dirsync=options.dirsync,
        needs_dirsync=confirms_changes,
        sync=options.sync,
        idle_commit=options.idle_commit,
        discard=options.discard,
        discard_failed=discard_failed,
    )


async def _serve(
    world: RealWorld,
    native: AnyMount,
    disk: RealDisk | None,
    cluster: InCluster | None,
    device: str,
    mountpoint: str,
    options: MountOptions,
    withdrawn: asyncio.Future[str],
    learns_root: bool,
) -> str:
    result = MountResult()
    show_options(options)
    participant = None if cluster is None else cluster.participant
    mounted: Mount | None = None
    guard: Guard | None = None
    syncs = Syncs(mountpoint, options)
    try:
        barriers = None if cluster is None else await probe()
        mounted = await _mount(world, native, cluster, device, mountpoint, options, syncs)
        session = mounted.session
        assert native.filesystem is not None
        guard = _guard(mounted, native.filesystem, cluster, device, options)
        inherited = None if cluster is None or cluster.succession is None else cluster.succession.block
        syncs.begin(mounted, native.filesystem, inherited, guard.share)
        result.begin()
        if not isinstance(native, ReadingMount):
            session.serve_freezes(native.freezer, native.filesystem.volume.changes.keeps_waiting)
        direct = None
        if disk is not None and (participant is None or participant.identity.waits_for_writes):  # WORLD-11
            direct = _serve_directly(world, session, native, disk, cluster, options)
        take_name(mounted.entry.device)
        session.unmounted.add_done_callback(lambda _: take_name(NO_CONNECTION))
        hand_over = None
        if cluster is not None and barriers is not None and isinstance(native, NativeMount):
            hand_over = _serve_cluster(mounted, native, cluster, barriers, guard, syncs, options.grace)
            _report(mounted, device, mountpoint, world, native, cluster, direct, barriers, syncs)
            if not options.read_only:
                _bind_ids(world, native.filesystem, cluster, session.notifier)
        if learns_root:
            mounted.learn_root()
        log.info("mounted %s on %s", device, mountpoint)
        # This repetition only gets the sentence, which must not precede an error.
        for shortcoming in filter(None, (stay_in_memory(), remaining_state())):
            log.info("%s", shortcoming)
        asyncio.get_running_loop().add_signal_handler(signal.SIGUSR1, _log_waiting, mounted, native)
        ends = [withdrawn] if participant is None else [participant.lost, withdrawn]
        reason = await _until_over(world, mounted, native, ends, guard, hand_over)
        if session.has_left:
            take_name(NO_CONNECTION)
        if reason:
            log.error("the mount of %s ended: %s", mountpoint, reason)
        result.set(reason)
        return reason
    except ClusterError as error:
        log.error("%s", error)
        if mounted is not None:
            result.set(str(error))
        elif cluster is not None and cluster.succession is None:  # A guardian shows the errors of its successors.
            cluster.participant.notice(WITHDRAWN, excerpt(str(error), NOTICE_MAX))
        raise
    except Exception as error:
        if mounted is not None:
            log.exception("the mount of %s ended because of a bug in corral", mountpoint)
            result.set(f"a bug in corral: {error!r}")
        raise
    finally:
        syncs.close()
        if guard is not None:
            guard.close()


async def _mount(
    world: RealWorld,
    native: AnyMount,
    cluster: InCluster | None,
    device: str,
    mountpoint: str,
    options: MountOptions,
    syncs: Syncs,
) -> Mount:
    """Opens the filesystem, and mounts it or takes a mount point over."""
    is_open = False

    async def make(notifier: Notifier) -> Filesystem:
        nonlocal is_open
        try:
            filesystem = await native.open(notifier)
        except ClusterError as error:
            raise ClusterError(f"{device} cannot be mounted: {error}") from None
        is_open = True
        if cluster is not None:
            Site(filesystem, cluster.participant.identity.cluster_uuid).show()
        return filesystem

    try:
        if cluster is None or cluster.succession is None:
            may_reply = None if cluster is None else cluster.participant.may_act
            block = await syncs.prepare(may_change_type=cluster is None or cluster.participant.identity.knows_fuseblk)
            chosen = fuse_options(device, options, block)
            mounted = await mount(make, mountpoint, chosen, may_reply=may_reply, polling=world.polling)
            mounted.session.ledger.words[SERVER] = os.getpid()
            return mounted
        assert isinstance(native, NativeMount)
        notifier = KernelNotifier(asyncio.get_running_loop())
        await make(notifier)
        return await cluster.succession.take_over(world, native, notifier, cluster.participant.may_act)
    except ClusterError, asyncio.CancelledError:
        if is_open and cluster is not None and not world.has_failed:
            await native.close()  # Otherwise corrald would kill this process, and the other mounts would recover it.
        raise


def _guard(
    mounted: Mount, filesystem: GfsFilesystem, cluster: InCluster | None, device: str, options: MountOptions
) -> Guard:
    """Starts the guardian. A successor opens the disk by the name that the operator has given, because a name such as
    /dev/sdb can lead to another disk after a failure."""
    superblock, name = filesystem.volume.superblock, os.environ.get(callers.DEVICE_NAME, device)
    facts = MountPoint(
        socket=os.fsencode("" if cluster is None else os.path.abspath(cluster.socket)),
        device=os.fsencode(name if os.path.isabs(name) else device),
        mountpoint=os.fsencode(mounted.entry.path),
        options=str(options),
        filesystem=superblock.name,
        uuid=superblock.uuid,
        connection=mounted.entry.device,
        incarnation=0 if cluster is None else cluster.participant.me.incarnation,
        failures=0 if cluster is None or cluster.succession is None else cluster.succession.mount.failures,
    )
    guard = Guard(mounted.session, facts)
    if cluster is None or not options.returns:
        guard.make_final()
    return guard


def _serve_directly(
    world: RealWorld,
    session: Session,
    native: AnyMount,
    disk: RealDisk,
    cluster: InCluster | None,
    options: MountOptions,
) -> DirectLoop:
    assert native.filesystem is not None
    volume, watch = native.filesystem.volume, native.watch if isinstance(native, NativeMount) else None
    threads = compiled_threads() if options.direct_threads else None
    lease = None if cluster is None else cluster.participant.lease_word
    setup = None if threads is None else ThreadSetup(threads, session.ledger, lease)
    pump = RealPump(session.device, disk, world.polling, setup)
    direct = DirectLoop(world, volume.grants, native.filesystem.direct, volume.device, disk, watch, pump, session)
    if watch is not None:
        watch.bypass = direct
    session.serve_directly(direct)
    return direct


def _serve_cluster(
    mounted: Mount,
    native: NativeMount,
    cluster: InCluster,
    barriers: Barriers,
    guard: Guard,
    syncs: Syncs,
    grace_s: int,
) -> HandOver:
    """Begins the work that only a mount of a cluster has. A successor serves its requests from here on."""
    assert native.filesystem is not None
    _use_barriers(barriers, mounted.session.notifier)
    takeover.watch_durability(mounted.session, native.filesystem.durability)
    if cluster.succession is not None:
        cluster.succession.commit(mounted)
    hand_over = HandOver(native.restarting, mounted, guard, syncs.pages, grace_s)
    cluster.participant.answers.update({MOUNT_SYNC: partial(_sync, native.filesystem), RESTART: hand_over})
    return hand_over


def _bind_ids(world: RealWorld, filesystem: GfsFilesystem, cluster: InCluster, notifier: KernelNotifier) -> None:
    site = Site(filesystem, cluster.participant.identity.cluster_uuid)
    world.spawn(site.bind([*former_clusters()], notifier.invalidate_inode), "bind the ids of replicas")


def _use_barriers(barriers: Barriers, notifier: KernelNotifier) -> None:
    notifier.entry_waits = barriers.by_notification
    if lack := barriers.lack():
        log.warning(
            "%s; on an overloaded node, programs can see an old size of a file that another node extends; `corral "
            "health` has the next step",
            lack,
        )
    elif barriers.untested:
        log.info("the kernel's locks of files could not be tested: %s", barriers.untested)


def _report(
    mounted: Mount,
    device: str,
    mountpoint: str,
    world: RealWorld,
    native: NativeMount,
    cluster: InCluster,
    direct: DirectLoop | None,
    barriers: Barriers,
    syncs: Syncs,
) -> None:
    """Lets operators ask for the figures of this mount: `corral top`, the metrics, and the page in the browser."""
    session, answers, participant = mounted.session, native.answers, cluster.participant
    assert native.filesystem is not None
    answers.images = ImageReporter(world, native.filesystem, session, mounted.entry.device)
    answers.requests = session.requests.listed
    answers.openers = mounted.openers
    answers.kernel_users = lambda paths: asyncio.to_thread(kernel_users, mounted.entry.device, paths)
    participant.figures["fuse"] = lambda: {"mountpoint": encodable(mountpoint), **session.statistics()._asdict()}
    participant.answers[MOUNT_REPORT] = reporter = MountReporter(
        world, native.filesystem, session, native.filesystem.volume.damaged, native.filesystem.grower.spare_bytes
    )
    discards = native.filesystem.discards
    reporter.freeze, reporter.discard_error = answers.freeze, lambda: discards.failure
    reporter.dead_loops = lambda: dead_loops(session.ledger, mounted.entry.device)
    reporter.sync = syncs.state
    reporter.kernel_lack = lambda: barriers.lack(session.notifier.barrier.failure)
    reporter.lun = LunWatch(world, native.filesystem.volume.device.latencies, device_number(device))
    reporter.last_scrub = native.filesystem.scrubs.last
    reporter.last_trim = native.filesystem.trims.last
    reporter.takes_turns = native.filesystem.content.sharing.parking.is_missed
    reporter.lost_pages = native.filesystem.content.lost_pages
    volume, recovery = native.filesystem.volume, native.filesystem.recovery
    reporter.marked_damaged, reporter.damaged_journal = lambda: volume.superblock.is_damaged, lambda: recovery.damage
    reporter.is_overwritten = partial(note_overwritten, volume)
    reporter.deletions = volume.deletions.pending
    reporter.kept_for = native.peers.keeper.kept_for
    if cluster.succession is not None:
        reporter.is_successor, reporter.losses = True, cluster.succession.losses
    if direct is not None:
        reporter.direct_off = lambda: direct.off_because
        reporter.threads_off = lambda: direct.threads.off_because
    participant.figures["loop"] = world.loop_figures


async def _sync(filesystem: GfsFilesystem, _what: str, _arguments: dict[str, Any]) -> None:
    try:
        await filesystem.volume.syncfs()
    except OSError as error:
        raise ClusterError(f"its changes cannot be written: {error.strerror or error}") from None


def _log_waiting(mounted: Mount, native: AnyMount) -> None:
    """Logs the requests and locks for which this mount waits. SIGUSR1 calls this."""
    for each in mounted.session.requests.listed():
        log.info(
            "thread %d has waited %.1f s in %s of inode %d", each.pid, each.waited_ns / 1e9, each.request, each.node
        )
    if native.filesystem is not None:
        for held in native.filesystem.glock_dump(40):
            log.info("glock: %s", held)
        log.info("statistics: %s", native.filesystem.statistics())


async def _until_over(
    world: RealWorld,
    mounted: Mount,
    native: AnyMount,
    ends: list[asyncio.Future[str]],
    guard: Guard,
    hand_over: HandOver | None,
) -> str:
    """Serves the mount until it ends. Each future in `ends` resolves with a reason why this mount cannot go on."""
    assert native.filesystem is not None
    served, session, filesystem = asyncio.ensure_future(mounted.run()), mounted.session, native.filesystem
    try:
        awaited: list[asyncio.Future[Any]] = [served, *ends]
        while hand_over is not None and not any(each.done() for each in awaited):
            await asyncio.wait([*awaited, hand_over.begun], return_when=asyncio.FIRST_COMPLETED)
            if not any(each.done() for each in awaited) and await _hand_over(hand_over, session, filesystem, ends):
                return ""
        await asyncio.wait(awaited, return_when=asyncio.FIRST_COMPLETED)
        for over in ends:
            if over.done():
                await mounted.abort(over.result())
                if session.has_left:
                    guard.leave(over.result())
                await asyncio.wait((served,))
                _why_ended(served)  # the session reports the same cause
                return over.result()
        return await _close(native) or _why_ended(served)
    except asyncio.CancelledError:
        if world.has_failed:
            # This differs from `umount`: the faulty state in memory must not be written, and other nodes wait for our
            # locks.
            reason = "a bug in corral, see above"
            native.filesystem.withdraw(reason)
            await mounted.abort(reason)
            return reason
        # SIGTERM: like `umount`, and by force if programs still use the mount.
        guard.make_final()
        if session.has_left:
            await asyncio.to_thread(abort_and_detach, mounted.entry)
        async with mounted:
            pass
        await asyncio.wait((served,), timeout=UNMOUNT_SECONDS)
        if served.done():
            _why_ended(served)  # if the session was aborted, this command did it
        return await _close(native)


async def _hand_over(
    hand_over: HandOver, session: Session, filesystem: GfsFilesystem, ends: list[asyncio.Future[str]]
) -> bool:
    """Returns whether the guardian has the connection. Otherwise the mount goes on, was unmounted, or must end."""
    running = asyncio.ensure_future(hand_over.run())
    reason: str | None = "it has ended during its hand-over"
    try:
        awaited: list[asyncio.Future[Any]] = [running, session.unmounted, *ends]
        await asyncio.wait(awaited, return_when=asyncio.FIRST_COMPLETED)
        if running.done():
            reason = running.result()
    finally:
        # The end of the filesystem may have been cut short, so it must not leave as if everything were written.
        if reason and (session.has_left or running.done()):
            filesystem.withdraw(reason)
        running.cancel()
    return reason == ""


async def _close(native: AnyMount) -> str:
    """Returns the reason if not everything could be written."""
    await native.close()
    return (native.filesystem.withdrawn if native.filesystem is not None else None) or ""


def _why_ended(served: asyncio.Future[None]) -> str:
    """Empty after an unmount, otherwise the reason. Raises errors that are bugs of corral."""
    error = served.exception()
    if error is None:
        return ""
    if isinstance(error, ClusterError):
        return str(error)
    raise error


def main(socket: str, device: str, mountpoint: str, options: MountOptions, *, has_starter: bool) -> None:
    """Runs in the foreground. Exits with an error message when it cannot continue.

    A starter makes the kernel learn the root itself. If this process did that too, it could still be using the mount
    when the starter returns, and an unmount would fail."""
    systemd.start_logging("corral-mount", mountpoint=mountpoint)
    serve_here(socket, device, mountpoint, options, learns_root=not has_starter)


def serve_here(
    socket: str,
    device: str,
    mountpoint: str,
    options: MountOptions,
    succession: Succession | None = None,
    *,
    learns_root: bool = False,
) -> None:
    """Serves a mount in this process. Raises ClusterError when it cannot continue."""
    socket = socket and os.path.abspath(socket)
    shed_inherited_state()
    stay_in_memory()
    paths = None if succession is None and standalone.is_standalone(device, options) else answer_to(SETTINGS, socket)
    certificate = None if paths is None else load_certificate(paths.certificates, paths.node)

    async def body(world: RealWorld) -> str:
        if paths is None:
            return await serve_standalone(world, device, mountpoint, options, learns_root=learns_root)
        world.polling.enable(paths.poll)
        return await serve(
            world, socket, paths.participants, device, mountpoint, options, shared=not paths.one_host,
            succession=succession, learns_root=learns_root,
        )  # fmt: skip

    try:
        reason = run(
            body, state_directory="/nonexistent", certificate=certificate, signals=(signal.SIGINT,),
            once=shutdown_signals(),
        )  # fmt: skip
    except OSError as error:
        raise ClusterError(f"{device} cannot be mounted: {error.strerror or error}") from None
    except StoppedByBug as error:
        raise ClusterError(f"{error}; the log has the details") from None
    except asyncio.CancelledError:
        sys.exit(1)
    if reason:
        raise ClusterError(f"the mount of {mountpoint} ended: {reason}")
