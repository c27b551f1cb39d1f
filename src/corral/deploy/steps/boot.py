"""Orders the guests of a host after its datastores, so that a dead datastore keeps no other guest off.

systemd has one order for the start and the stop. Guests must stop before each unmount, but must not wait for each
mount. So the mounts come before corral-datastores.target, the guests come after it, and it is started without regard to
that order, which then applies only to the stop. The start of the guests waits for corral-datastores.service instead,
which runs `serve`.
"""

import os
import shlex
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from corral.config.datastores import DatastoreConfig
from corral.corrald import fstab
from corral.corrald.hostmounts import ON_DEMAND, canonical
from corral.deploy.adapters import autostart, mountpoints, units
from corral.deploy.adapters.shell import Failed, Here
from corral.fuse.mounttable import mounts
from corral.real import systemd
from corral.real.atomic import write_file

LOOK_SECONDS: Final = 1.0
SYSTEMCTL_SECONDS: Final = 60
TRIES: Final = 3  # The service of protected guests refuses every start until it has read its records.
RETRY_SECONDS: Final = 5.0
# A unit that the operator has masked stays so.
ACTIVATE: Final = f"""\
set -e
[ "$(systemctl is-enabled {units.WAIT})" != disabled ] || systemctl enable --quiet {units.WAIT}
systemctl is-active --quiet {units.STOP_ORDER} || {units.START_STOP_ORDER}
"""


def _lines(text: str) -> list[fstab.Entry]:
    return [*fstab.entries(text), *fstab.stopped_entries(text)]


def _resolved(place: str) -> str:
    return canonical(place, {each.path for each in mounts()})


def prepare(old: str, new: str) -> None:
    """Gives the mount points and the units what a change of /etc/fstab needs. It runs before that change, because
    corrald repeats the step only while the file is out of date. Raises ClusterError and OSError."""
    before, after = ({_resolved(each.mountpoint) for each in _lines(text) if each.mark} for text in (old, new))
    for place in sorted(before | after):
        with suppress(OSError):  # `warnings` reports it.
            mountpoints.set_immutable(place, on=place in after)
    if os.path.isdir("/run/systemd/system") and any(fstab.BEFORE_GUESTS in each.options for each in _lines(new)):
        for name, text in units.of_datastores(sys.prefix).items() if sys.prefix != units.PACKAGE else ():
            if not os.path.lexists(path := Path("/", name)):  # An upgrade by pip brings no units.
                write_file(path, text.encode(), 0o644)
        Here().run(ACTIVATE, seconds=SYSTEMCTL_SECONDS)


def warnings(datastores: Sequence[DatastoreConfig]) -> Iterator[str]:
    """Yields a warning for each mount point below which files can get onto the disk of this host."""
    for place in (_resolved(each.mountpoint) for each in datastores):
        try:
            mountpoints.set_immutable(place, on=True)
            if mountpoints.has_files(place):
                yield f"The mount hides files in the directory {place}. Move them away (docs/storage/mount.md)"
        except OSError as error:
            yield (
                f"The directory {place} cannot be made immutable ({error.strerror}), so root can write there while the "
                "datastore is not mounted. Prefer a mount point on ext4, XFS, Btrfs or ZFS"
            )


def _missing() -> list[str]:
    """Returns the mount points for guests that have no mount, also those of stopped datastores."""
    mounted = {each.path for each in mounts()}
    lines = (each for each in _lines(fstab.read()) if fstab.BEFORE_GUESTS in each.options)
    places = (canonical(each.mountpoint, mounted) for each in lines if ON_DEMAND.isdisjoint(each.options))
    return [place for place in places if place not in mounted]


def _has_job(*names: str) -> bool:
    """Returns whether systemd is about to start or stop one of these units or mount points, or does not answer."""
    with suppress(Failed):
        show = ["exec", "systemctl", "show", "--value", "--property=Job", "--", *names]
        return bool(Here().run(shlex.join(show), seconds=SYSTEMCTL_SECONDS).strip())
    return True


def serve(seconds: float, tell: Callable[[str], None]) -> None:
    """Lets the guests start when systemd has no mount left to make for them, or after `seconds`. It then starts the
    guests of each datastore that comes late, and returns when none is missing."""

    def report(status: str) -> None:
        systemd.notify(f"STATUS={status}")
        tell(status)

    began = time.monotonic()
    systemd.extend_timeout(int(seconds) + SYSTEMCTL_SECONDS)
    awaited: list[str] = []
    while time.monotonic() < began + seconds and (pending := list(filter(_has_job, _missing()))):
        if awaited != (awaited := pending):
            report(f"the guests wait for {', '.join(awaited)}, for at most {seconds:g} s; `corral health` shows why")
        time.sleep(LOOK_SECONDS)
    missing = _missing()
    systemd.notify("READY=1")
    while missing:
        report(f"only the guests on {', '.join(missing)} still wait, and start after the mount")
        while (left := [each for each in _missing() if each in missing]) == missing:
            time.sleep(LOOK_SECONDS)
        mounted = {each.path for each in mounts()}
        if late := [place for place in missing if place in mounted and place not in left]:
            report(f"the guests of {', '.join(late)} are started now")
            _start_guests(late, time.time() - (time.monotonic() - began), tell)
        missing = left
    report("no datastore is missing")


def _await_platforms() -> None:
    """Waits while systemd starts or stops the guests. A start that is under way may still fail, and no guest may start
    during a shutdown."""
    while _has_job(*fstab.GUEST_UNITS, "shutdown.target"):
        time.sleep(LOOK_SECONDS)


def _start_guests(places: Sequence[str], since: float, tell: Callable[[str], None]) -> None:
    for attempt in range(TRIES):
        time.sleep(RETRY_SECONDS * bool(attempt))
        _await_platforms()
        has_failed = False
        for result in autostart.start_again(Here(), places, since):
            tell(str(result))
            has_failed |= isinstance(result, Failed)
            _await_platforms()
        if not has_failed:
            return
