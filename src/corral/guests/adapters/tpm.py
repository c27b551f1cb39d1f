"""Lets a guest migrate although both hosts keep the state of its TPM in the same directory of a datastore.

swtpm locks that directory, so the swtpm of the destination cannot start beside that of the source. From version 0.8 on
it passes the lock on by itself, if libvirt knows that the directory is shared. Version 0.7 cannot, but it also
writes nothing after its guest has left. So the source removes the name of the lock file, and the destination makes a
new one. These functions block.
"""

import os
import shutil
import subprocess
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Final

from corral.guests.adapters import settings
from corral.guests.adapters.qemu import status_of
from corral.snapshots.definition import Definition
from corral.snapshots.inventory import TPM_STATE, Kind, values_of
from corral.snapshots.paths import matching

KNOWS_SHARED: Final = 10_009_000  # libvirt has the setting shared_filesystems from this version on.
STARTS_TPM_LATE: Final = 7_002_000  # From this version on, the QEMU of a destination starts its TPM only at the end.


@cache
def _capabilities(program: str, _modified: int) -> bytes:
    """Returns the capabilities that swtpm prints. The modification time of the program is part of the cache key,
    because an upgrade may replace swtpm while the service runs."""
    return subprocess.check_output([program, "socket", "--print-capabilities"], timeout=30)


def _can_pass_lock() -> bool:
    with suppress(OSError, subprocess.SubprocessError):
        if program := shutil.which("swtpm"):
            return b"cmdarg-migration" in _capabilities(program, os.stat(program).st_mtime_ns)
    return False


def _unaided_state(live: Definition) -> str:
    """Returns the path of a guest's TPM state if its swtpm will not release the lock for a migration, and otherwise
    ""."""
    path = min(values_of(live.xml, Kind.TPM), default="")
    return "" if not path or b"can_migrate_shared_storage='yes'" in status_of(live.name) else path


def obstacle(live: Definition, libvirt_version: int, qemu_version: int) -> str:
    """Returns the reason why the TPM of a running guest keeps it from migrating, or ""."""
    if not (path := _unaided_state(live)):
        return ""
    if _can_pass_lock():
        return (
            "libvirt has not started its TPM as shared; stop and start the guest. If shared_filesystems in qemu.conf "
            f"does not cover {path}, first add it on all hosts and restart libvirt (10.9 or later)"
        )
    if libvirt_version >= KNOWS_SHARED and (os.path.realpath(path) != TPM_STATE or settings.lists_tpm_states()):
        return (
            f"its TPM needs swtpm 0.8 or later, or else a bind mount on {TPM_STATE} that is not in shared_filesystems; "
            "restart libvirt after a change of that setting"
        )
    return "its TPM needs QEMU 7.2 or later" if qemu_version < STARTS_TPM_LATE else ""


def release_lock(live: Definition) -> None:
    """Lets the swtpm of another host start. Call it right before a migration for which there is no `obstacle`."""
    if _unaided_state(live):
        for lock in matching(Path(TPM_STATE, live.uuid), "*/.lock"):
            lock.unlink(missing_ok=True)
