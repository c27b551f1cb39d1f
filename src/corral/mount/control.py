"""Mounts: one process each, which is started in the background and found again through its mount."""

import contextlib
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Collection, Sequence
from pathlib import Path
from typing import Final

from corral.asking import answer_to
from corral.base.causes import HELD, Unknown, WaitCause, unpacked
from corral.base.errors import ClusterError
from corral.base.text import shell_word
from corral.base.world import ProcessId
from corral.fuse.mounting import is_dead, learn_root
from corral.fuse.mounttable import is_mounted, mounted_at, namespaces_with
from corral.fuse.restart.waiting import waits_at
from corral.ipc.answers import MEMBERSHIP
from corral.ipc.restart import WaitingMount
from corral.mount import callers, processes, servers
from corral.mount.options import parse
from corral.mount.result import EndingMount
from corral.real.atomic import open_private, write_file
from corral.real.proc import scopes

MOUNT_SECONDS: Final = 20.0  # This is the time limit of the programs mount and umount.
# A mount must start within this time while the cluster waits for nothing. A busy host starts it slowly.
START_SECONDS: Final = 120.0
WATCH_SECONDS: Final = 30.0  # more for a mount that has logged a warning: it may watch whether its disk is in use
COMMIT_SECONDS: Final = 60.0  # for the data that a mount still has to write when it ends
LOOK_SECONDS: Final = 1.0
START_ATTEMPTS: Final = 5  # for a mount that is to come back by itself
RESTART_SECONDS: Final = 30.0  # A corrald that begins a new incarnation answers again within this time.
HEIRS_MAX: Final = 4  # So many processes of one mount point are ended one after the other.
LOG_NAME_MAX: Final = 200  # characters of a mountpoint in the name of its log

Progress = Callable[[str], None]


class StartKilled(ClusterError):
    """The process of a mount was killed before it had mounted, which is how corrald evicts it."""


def silent(_sentence: str) -> None:
    pass


def _in_foreground(socket: str, device: Path, mountpoint: Path, options: str) -> list[str]:
    return [
        sys.executable, "-P", "-m", "corral.cli.main", *(["--socket", socket] if socket else []), "gfs", "mount",
        str(device), str(mountpoint), "--foreground", *(["-o", options] if options else []),
    ]  # fmt: skip


def leave_login(socket: str, device: Path, mountpoint: Path, options: str, progress: Progress) -> None:
    """In a login of root, replaces this process with the same mount in a scope (HOST-1). Its pid and terminal stay."""
    if enter := out_of_login(progress):
        os.execvp(enter[0], [*enter, *_in_foreground(socket, device, mountpoint, options)])


def start_mount(
    socket: str,
    device: Path,
    mountpoint: Path,
    *,
    log: Path,
    pid_file: Path,
    enter: Sequence[str] = (),
    options: str = "",
    progress: Progress = silent,
) -> None:
    """Returns when it is mounted, however long the cluster needs to become active. Raises ClusterError with the last
    message of the mount's process. `socket` is empty for a mount without a cluster."""
    argv = [*enter, *_in_foreground(socket, device, mountpoint, options), "--await-confirmation"]
    if log.exists():  # it may have the reason why the mount before has ended; a caller may have locked this file
        with contextlib.suppress(OSError):  # a full disk must not prevent the mount
            write_file(log.with_name(f"{log.name}.1"), log.read_bytes(), 0o600, durable=False)
    os.close(open_private(log, os.O_WRONLY | os.O_TRUNC))
    if mounted_at(str(mountpoint)) is None and mountpoint.is_dir() and any(mountpoint.iterdir()):
        progress(f"{mountpoint} is not empty; its files are hidden while the filesystem is mounted there")
    with callers.confirmation() as confirmation:
        process = processes.spawn(argv, log=log, pid_file=pid_file, stdin=confirmation)
        try:
            _wait_mounted(process, socket, mountpoint, log, progress)
        except BaseException:
            processes.end([process])  # otherwise it would be mounted later, although this call has failed
            raise
    learn_root(str(mountpoint))


def _wait_mounted(process: ProcessId, socket: str, mountpoint: Path, log: Path, progress: Progress) -> None:
    begun = now = time.monotonic()
    deadline, look, reported = now + START_SECONDS, now + LOOK_SECONDS, None
    looks = 0  # at a log with a warning; the last line of a mount that has ended or succeeded is seen only once
    while (mounted := mounted_at(str(mountpoint))) is None or mounted.device != servers.connection_of(process):
        if not processes.is_alive(process):
            if processes.was_killed(process):
                raise StartKilled(
                    f"{mountpoint} is not mounted: its process {process.pid} was killed; `corral cman history` shows "
                    f"whether corrald has evicted it, and why{processes.before_kill(log)}"
                )
            raise ClusterError(f"{mountpoint} is not mounted: {processes.last_line(log)}")
        now = time.monotonic()
        if now > look:
            waits_for, cause = cluster_waits_for(socket) if socket else ("", None)
            look = time.monotonic() + LOOK_SECONDS
            if waits_for:
                deadline = max(deadline, look + START_SECONDS)
            if log.stat().st_size and (looks := looks + 1) == 2:
                deadline += WATCH_SECONDS
                progress(processes.last_line(log))
            if cause is not None and cause.timeless() != reported:
                reported = cause.timeless()
                progress(f"the mount waits for {waits_for}")
        if now > deadline:
            raise ClusterError(f"{mountpoint} was not mounted in {START_SECONDS:g} s; see {log}")
        time.sleep(min(0.02 + (now - begun) / 50, 0.5))  # a slow machine needs its processor for the mount


def cluster_waits_for(socket: str, *, suspended: bool = False) -> tuple[str, WaitCause | None]:
    """The words and the cause for which the cluster waits, also while it recovers what a failed node held; empty when
    all services run. `suspended`: only while mounts cannot write."""
    try:
        status = answer_to(MEMBERSHIP, socket)
    except ClusterError as error:
        return str(error), Unknown(str(error))
    if suspended and status.active:
        return "", None
    return status.waits_for, unpacked(status.cause, status.waits_for)


def end_left_behind(socket: str, participants: Path, device: Path, progress: Progress) -> None:
    """Ends earlier mounts of this filesystem that only containers or open files still use. Each of them uses a journal
    and locks like another node, and its users would never see the next mount."""
    left = servers.left_behind(socket, participants, device)
    for process in left:
        connection = servers.connection_of(process)
        if not connection:
            continue  # it is unmounted everywhere, and writes what is left
        users = ", ".join(map(str, namespaces_with(connection)))
        users_named = f"other mount namespaces (of process {users})" if users else "files that were open at `umount -l`"
        progress(
            f"an earlier mount (process {process.pid}) is still in use by {users_named}; it ends, and they get I/O "
            "errors "
            "until they are started again"
        )
    for sentence in end_mounts(left, progress):
        progress(sentence)


def end_mounts(
    chosen: Collection[ProcessId], progress: Progress, *, seconds: float = COMMIT_SECONDS, waits_for: str = ""
) -> list[str]:
    """Sends SIGTERM, after which each mount unmounts and writes its data. A mount that has neither ended nor written
    anything for `seconds` is killed. `waits_for`: the cause for which the cluster prevents writes, if it does. Returns
    a sentence for each mount whose data may be missing on the disk.

    The guardian of a killed mount takes over, and a successor may just have done so. These are ended too."""
    ledgers = set(map(servers.ledger_of, chosen))
    missing: list[str] = []
    for _ in range(HEIRS_MAX):
        if chosen:
            missing += _end_processes(chosen, progress, seconds, waits_for)
            chosen = servers.heirs(ledgers)
    return missing


def _end_processes(chosen: Collection[ProcessId], progress: Progress, seconds: float, waits_for: str) -> list[str]:
    watched = {process: EndingMount(process) for process in chosen}
    for process in chosen:
        processes.send(process, signal.SIGTERM)
        processes.send(process, signal.SIGCONT)
    left = processes.wait_gone(chosen, LOOK_SECONDS)
    if left:
        pids = ", ".join(str(process.pid) for process in left)
        reason = f"; they cannot write, because the node waits for {waits_for}" if waits_for else ""
        progress(f"waiting until mounts have written their data (process {pids}){reason}")
    written = None
    while left and written != (written := [processes.bytes_written(process) for process in left]):
        left = processes.wait_gone(left, seconds)
    for process in left:
        progress(
            f"the mount of process {process.pid} has written nothing for {seconds:g} s and is killed: data that "
            "programs wrote in the last seconds without fsync may be lost"
        )
    processes.kill(left)
    missing = {process: each.missing() for process, each in watched.items()}
    return [f"the mount of process {process.pid} ended: {why}" for process, why in missing.items() if why]


def log_of(participants: Path, mountpoint: Path) -> Path:
    """Returns the log of `mount_in_background`, which locks that file while it mounts."""
    return participants.with_name(f"mount{str(mountpoint).replace('/', '-')[-LOG_NAME_MAX:]}.log")


def mount_in_background(
    socket: str, device: Path, mountpoint: Path, participants: Path, options: str, progress: Progress,
    *, name: str = "", replaces: int = 0, attempts: int = 1,
) -> None:  # fmt: skip
    """Starts the process of a mount for `corral gfs mount`. The log and the pid file are in the node's state directory,
    one of each per mountpoint. `name` is the device's name for operators. If `replaces` is not 0, the mount is made
    only while the dead mount with that connection is at the mountpoint. A start that is killed is repeated, up to
    `attempts` in all, because the cluster also evicts healthy mounts, and a boot would leave the filesystem out."""
    log = log_of(participants, mountpoint)
    name = name or callers.given_name(str(device))
    enter = [*scope(progress), "env", f"{callers.DEVICE_NAME}={name}", f"{callers.REPLACES}={replaces}"]
    enter += [f"{callers.AUTOMATIC}=1"] * callers.is_automatic()  # Its scope no longer shows the unit.
    with processes.alone(log):
        refuse_used(mountpoint)  # again, because another command may have mounted it in the meantime
        end_left_behind(socket, participants, device, progress)
        for left in reversed(range(attempts)):
            try:
                start_mount(
                    socket, device, mountpoint,
                    log=log, pid_file=log.with_suffix(".pid"), enter=enter, options=options, progress=progress,
                )  # fmt: skip
            except StartKilled as error:
                if not left:
                    raise
                progress(f"{error}. The mount starts again")
                _wait_answering(socket)
            else:
                return


def scope(progress: Progress) -> tuple[str, ...]:
    """Returns the beginning of the command line of a mount (HOST-1)."""
    try:
        return scopes.for_mount()
    except scopes.NoScope as error:
        progress(
            f"systemd has made no scope for the mount ({error}), so it ends with this login or service, and its "
            "programs then get errors; to avoid that, unmount it and start its mount unit with `systemctl start`"
        )
        return ()


def out_of_login(progress: Progress = silent) -> tuple[str, ...]:
    """Works like `scope` for a process that may stay in a service, but for which the sync of a suspend can wait."""
    return scope(progress) if scopes.is_in_login() else ()


def _wait_answering(socket: str) -> None:
    """Raises ClusterError if corrald does not answer within RESTART_SECONDS."""
    deadline = time.monotonic() + RESTART_SECONDS
    while True:
        time.sleep(LOOK_SECONDS)
        try:
            answer_to(MEMBERSHIP, socket)
        except ClusterError:
            if time.monotonic() > deadline:
                raise
        else:
            return


def record(device: Path, mountpoint: Path, options: str) -> None:
    """Has mount(8) note an option of its own for this mount, x-corral. If umount(8) gets an absolute path, it calls its
    helper, which waits until everything is on the disk, only for a mount with such a note."""
    argv = ["mount", "-i", "-o", f"remount,{options},x-corral", str(device), str(mountpoint)]
    with contextlib.suppress(OSError, subprocess.TimeoutExpired):  # the mount works without it
        subprocess.run(argv, capture_output=True, timeout=MOUNT_SECONDS, check=False)


def refuse_used(mountpoint: Path) -> None:
    """Raises ClusterError if a filesystem is already mounted there."""
    refuse_waiting(mountpoint)
    if mounted_at(str(mountpoint)) is not None and not is_dead(str(mountpoint)):
        raise ClusterError(
            f"{mountpoint} is a mountpoint already; unmount it with: umount {shell_word(str(mountpoint))}"
        )


def refuse_waiting(mountpoint: Path) -> None:
    """Raises ClusterError if the mount there waits for its next process."""
    if (waiting := _waiting_at(mountpoint)) is not None:
        unmount = f"corral gfs umount {shell_word(str(mountpoint))}"
        raise ClusterError(f"{waiting.sentence()}. Before another mount, unmount it with: {unmount}")


def _waiting_at(mountpoint: Path) -> WaitingMount | None:
    """A mount without any process may have a guardian that takes over in a moment, and then shows its state."""
    mounted = mounted_at(str(mountpoint))
    if mounted is not None and mounted.is_corral and servers.server_of(mounted) is None:
        is_dead(mounted.path)
    return servers.waiting_at(mounted)


def await_waiting(socket: str, device: Path, mountpoint: Path, options: str, progress: Progress) -> bool:
    """Waits for the next process of the mount at this place, if it is the requested mount. A script that mounts again
    after a failure thus ends with a mount that works. Returns False if no such mount waits there, or if it has ended.
    Raises ClusterError if corrald does not answer, or an attempt fails."""
    mounted, first = mounted_at(str(mountpoint)), _waiting_at(mountpoint)
    if mounted is None or first is None or not waits_at(first, socket) or not servers.is_device(first, device):
        return False
    if parse([options]) != parse([first.options], sloppy=True):
        return False
    progress(first.sentence())
    ended = first.attempts - bool(first.starting)
    may_release = not callers.is_automatic()
    deadline = time.monotonic() + START_SECONDS
    while (waiting := servers.waiting_at(mounted)) is not None:
        if may_release and HELD in waiting.error:
            from corral.mount import images

            images.release(device)
            may_release, ended, deadline = False, waiting.attempts, deadline + START_SECONDS
        if answer_to(MEMBERSHIP, socket).waits_for:
            deadline = time.monotonic() + START_SECONDS
        if (waiting.attempts > ended and not waiting.starting) or time.monotonic() > deadline:
            raise ClusterError(f"{waiting.sentence()}; it tries again by itself")
        time.sleep(LOOK_SECONDS / 5)
    return is_mounted(mounted) and servers.server_of(mounted) is not None
