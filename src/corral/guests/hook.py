"""The hook that libvirt runs before it starts or receives a guest. An exit status of 1 makes libvirt refuse that.

    python -I -S hook.py SOCKET OPERATION < XML

The script of adapters/hookfile.py runs it, and so does that of a released version until the service restarts. Both
need the answer on the standard error: ADMITTED with the status 0, or PREFIX and a reason with the status 1.

It imports only the standard library of Python 3.9, because the Python of the system may run it. It asks the service,
and does not write to a datastore itself. Otherwise a failure of the mount could lose that write, and libvirt, as the
parent of the hook, would then be barred from the mount.
"""

import errno
import os
import re
import select
import socket
import sys
import time
from html import unescape

DIRECTORY = ".guests"
STATE = "/var/lib/corral-guests"
MOUNT_TABLE = "/proc/self/mountinfo"
CORRAL_MOUNT = r" - fuse(blk)?\.corral "
PROTECTED = "protected"  # This file in STATE lists the guests that had a record when the service last read them.
TEST_NAME = "corral-hook-test"  # The service starts a guest of this name to learn whether libvirt runs the hook.
TEST_REFUSAL = "the hook of corral works"
ANSWER_S = 60
LOCAL_S = 6  # An unlisted guest without a file on a datastore waits this long for the service, and for the datastores.
HOOK = "/etc/libvirt/hooks/qemu.d/corral"
PREFIX = "corral: "
ADMITTED = "admitted"
ABSENT = (errno.ENOENT, errno.ENOTDIR, errno.EACCES, errno.EPERM)  # Only another user's mount refuses root.


def mount_table() -> dict[str, tuple[str, str]]:
    """Returns for each mount point of corral its device number, and the directory of the filesystem that it shows. It
    does not access those mounts."""

    def text(field: bytes) -> str:
        return os.fsdecode(re.sub(rb"\\([0-7]{3})", lambda match: bytes([int(match[1], 8)]), field))

    with open(MOUNT_TABLE, "rb") as table:
        rows = [line.split() for line in table if re.search(CORRAL_MOUNT.encode(), line)]
    return {text(row[4]): (row[2].decode(), text(row[3])) for row in rows}


def corral_mounts() -> dict[str, str]:
    """Returns the device number of each mount point of corral."""
    return {path: device for path, (device, _) in mount_table().items()}


def listed_guests(state: str) -> "set[str] | None":
    """Returns the UUIDs in the file PROTECTED of the directory `state`, or None if that file cannot be read."""
    try:
        with open(f"{state}/{PROTECTED}", encoding="ascii", errors="replace") as file:
            return set(file.read().split())
    except OSError:
        return None


def has_record(uuid: str) -> bool:
    """Returns whether a datastore that is mounted on this host has the record of a guest. This needs no service."""
    return any(os.path.lexists(f"{mount}/{DIRECTORY}/{uuid}") for mount in corral_mounts())


def is_below(path: str, directory: str) -> bool:
    return f"{path}/".startswith(f"{directory}/")


def _test_result(address: str) -> str:
    """Returns TEST_REFUSAL if this process may connect to the service, and otherwise a sentence with the error."""
    try:
        with socket.socket(socket.AF_UNIX) as service:
            service.settimeout(ANSWER_S)
            service.connect(address)
    except OSError as error:
        return f"the hook of libvirt cannot connect to {address}: {error}"
    return TEST_REFUSAL


def _may_be_listed(uuid: str) -> bool:
    """A list that is not empty and cannot be read may have any guest."""
    if (listed := listed_guests(STATE)) is not None:
        return uuid in listed
    try:
        return os.path.getsize(f"{STATE}/{PROTECTED}") > 0
    except OSError:
        return False


def _look_up(name: str, seconds: float) -> dict[str, int]:
    """Looks for a name in the directory of the records on each datastore. Returns for each mount point 0 or an errno.
    Each lookup has its own process, because no signal ends one on a mount that hangs."""
    pipes, deadline = {}, time.monotonic() + seconds
    for mount in corral_mounts():
        pipes[mount], end = os.pipe()
        if not os.fork():
            try:
                os.closerange(0, 3)  # Otherwise libvirt would wait for the end of this process.
                os.lstat(f"{mount}/{DIRECTORY}/{name}")
                os.write(end, b"0")
            except OSError as error:
                os.write(end, str(error.errno).encode())
            finally:
                os._exit(0)
        os.close(end)

    def result(pipe: int) -> int:
        has_ended = select.select([pipe], [], [], max(0, deadline - time.monotonic()))[0]
        return int(os.read(pipe, 8) or errno.EIO) if has_ended else errno.ETIMEDOUT

    return {mount: result(pipe) for mount, pipe in pipes.items()}


def refusal(address: str, operation: str, xml: str) -> str:
    """Returns the reason why libvirt must not start or receive the guest in `xml`, or ""."""
    if f"<name>{TEST_NAME}</name>" in xml:
        return _test_result(address)
    uuid, mounts = xml.partition("<uuid>")[2][:36], corral_mounts()
    is_listed = _may_be_listed(uuid)
    paths = (os.path.realpath(unescape(path)) for path in re.findall(r"""(?<=['>])/[^'<]*""", xml))
    # The list may lack a guest that was protected while the service was stopped, and its former disks may be local.
    is_local = not is_listed and not any(is_below(path, mount) for path in paths for mount in mounts)
    # A service that has never read the records would refuse any guest.
    if is_local and listed_guests(STATE) is None and 0 not in _look_up(uuid, LOCAL_S).values():
        return ""
    try:
        with socket.socket(socket.AF_UNIX) as service:
            service.settimeout(LOCAL_S if is_local else ANSWER_S)
            service.connect(address)
            service.sendall(f"{operation}\n{xml}".encode())
            service.shutdown(socket.SHUT_WR)
            if answer := service.makefile(encoding="utf-8").read():
                return "" if answer == ADMITTED else answer
    except OSError:
        pass
    return _refusal_without_service(uuid, is_listed=is_listed, is_local=is_local)


def _refusal_without_service(uuid: str, *, is_listed: bool, is_local: bool) -> str:
    """Decides at each boot too, because libvirt's autostart comes after the mounts and before the service. A local
    guest must start without the cluster, so only its record refuses it. Any other one needs the records (GUEST-1)."""
    cause = "the service corral-guests does not answer on this host; start that service"
    silent = f"the guest is protected, and {cause}"
    if is_listed:  # A datastore without its record proves nothing, because the records may have moved.
        return f"{silent}. If the guest is not protected any more, you may remove its UUID from {STATE}/{PROTECTED}"
    errors = _look_up(uuid, LOCAL_S if is_local else ANSWER_S)
    if 0 in errors.values():
        return silent
    if is_local:
        return ""
    for mount, error in errors.items():
        if error not in ABSENT:
            return f"the guest may be protected, because {mount} cannot be read ({os.strerror(error)}), and {cause}"
    if 0 not in _look_up("", ANSWER_S).values():
        doubt = f"the guest may be protected, because no mounted datastore has the records, and {cause}"
        return f"{doubt}. If the cluster protects no guest any more, remove {HOOK}"
    return ""


if __name__ == "__main__":
    reason = refusal(sys.argv[1], sys.argv[2], sys.stdin.buffer.read().decode(errors="replace"))
    if reason:
        sys.exit(PREFIX + reason)
    os.write(2, ADMITTED.encode())
