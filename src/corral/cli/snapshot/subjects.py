"""Finds the guest or the directory that a command names."""

import os
import signal
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

import click

from corral.base.errors import ClusterError
from corral.cli.operations import working_mounts
from corral.snapshots import directories
from corral.snapshots.subject import GUEST, Subject, summaries

OF_USER: Final = (
    "snapshots need a cluster that root has started, and an ordinary user has started this one; start another one "
    'with: sudo "$(command -v corral)" up --mount --dir NEW_DIRECTORY'  # sudo ignores the PATH of the user.
)

subject_argument = click.argument("subject")


def mounts_at(socket: str) -> dict[str, str]:
    """Returns the mount points of the datastores. Raises ClusterError if the caller cannot use their snapshots."""
    is_of_user = os.path.exists(socket) and os.stat(socket).st_uid != 0
    if os.geteuid() != 0:
        raise ClusterError(OF_USER if is_of_user else "only root has access to snapshots; use sudo")
    mounts = working_mounts(socket)
    if is_of_user and not all(map(os.path.ismount, mounts.values())):
        raise ClusterError(OF_USER)
    return mounts


def _subject(name: str, mounts: dict[str, str]) -> Subject:
    """Finds a guest by its snapshots, so that it need not be protected any more."""
    if "/" in name:
        return directories.subject_of(name, mounts)
    if any((by_uuid := Subject(GUEST + name, mounts)).places()):
        return by_uuid
    found = [it for it in summaries(mounts, GUEST) if it.newest and it.newest.subject == name]
    if not found:
        raise ClusterError("no snapshot belongs to a guest of this name; `corral snapshot list` shows all subjects")
    if found[1:]:
        uuids = ", ".join(each.key.removeprefix(GUEST) for each in found)
        raise ClusterError(f"several guests have had this name; use one of their UUIDs: {uuids}")
    return Subject(found[0].key, mounts)


@contextmanager
def opened(socket: str, name: str) -> Iterator[Subject]:
    """SIGTERM and SIGHUP end the command as an error does, so that --after still runs."""
    mounts = mounts_at(socket)
    for number in directories.SIGNALS:
        signal.signal(number, signal.default_int_handler)
    try:
        subject = _subject(name, mounts)
        try:
            yield subject
        finally:
            subject.unlock()
    except ClusterError as error:
        raise ClusterError(f"{name}: {error}") from None


def local_time(seconds: float | None) -> str:
    return "?" if seconds is None else time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(seconds))
