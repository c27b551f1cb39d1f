"""Why this process cannot mount or unmount with FUSE. Each sentence has the cause and the next step.

The kernel and fusermount3 give the same few error numbers for many causes, so the functions look at the process and at
the machine to tell them apart. The words of fusermount3 are those of util/fusermount.c in libfuse.
"""

import errno
import os
import shutil
import stat
from contextlib import suppress
from pathlib import Path, PurePath
from typing import Final, NamedTuple

from corral.base.text import shell_word
from corral.fuse.mounttable import mount_of, mounts
from corral.real.proc import procfs

DEVICE: Final = "/dev/fuse"
FUSERMOUNT: Final = "fusermount3"
CAP_SYS_ADMIN: Final = 21
SAID_MAX: Final = 200
CHOOSE: Final = "choose a directory"  # These words begin the next step if only the place is at fault.
ONLY_FOR_OWNER: Final = (
    "allow_other has no effect, so only you can enter this mount; write user_allow_other into /etc/fuse.conf, and "
    "mount it again"
)
NO_MTAB: Final = "failed to open /etc/mtab"
MAKE_MTAB: Final = "create that file with: sudo ln -s /proc/self/mounts /etc/mtab"

_SEE_LOG: Final = "; see the kernel's log with: dmesg"
_BY_POLICY: Final = {
    errno.EPERM: ": a filter of system calls (seccomp) or a user namespace may forbid it; mount outside of the sandbox",
    errno.EACCES: ": AppArmor or SELinux may forbid it; look for a denial with: sudo dmesg",
}
_NO_MODULE: Final = "this kernel has no FUSE; load the module with: sudo modprobe fuse"
# The next step for a part of a message of fusermount3 that has only one cause.
_STEPS: Final = {
    "mount_max": "unmount other filesystems of FUSE, or raise mount_max in /etc/fuse.conf",
    "could not determine username": "add your user to /etc/passwd, or mount as root",
    NO_MTAB: MAKE_MTAB,
}


class Limits(NamedTuple):
    """The limits of this process, which fusermount3 inherits."""

    lacks_capability: bool = False  # Not even a setuid program gets CAP_SYS_ADMIN.
    no_new_privs: bool = False
    profile: str = ""  # This profile of AppArmor confines the process.


def own_limits() -> Limits:
    status, profile = procfs.status_of(os.getpid()), ""
    with suppress(OSError):
        name, _, mode = Path("/proc/self/attr/current").read_text().strip().rpartition(" ")
        profile = name if mode == "(enforce)" else ""
    capabilities = int(status.get("CapEff" if os.geteuid() == 0 else "CapBnd", ["-1"])[0], 16)
    return Limits(not capabilities >> CAP_SYS_ADMIN & 1, status.get("NoNewPrivs") == ["1"], profile)


def no_fusermount(purpose: str) -> str:
    return f"{purpose} as an ordinary user needs {FUSERMOUNT}; install it with: sudo apt-get install -y fuse3"


def device_refusal(number: int) -> str:
    """Explains the error number with which /dev/fuse could not be opened."""
    if os.uname().release.endswith("-Microsoft"):  # The kernel of WSL 2 has another name.
        return f"WSL 1 has no {DEVICE} that works; change to WSL 2 in Windows with: wsl --set-version DISTRIBUTION 2"
    if number == errno.ENOENT:
        return f"there is no {DEVICE}; load the module with: sudo modprobe fuse (in a container pass --device {DEVICE})"
    if number == errno.EPERM:
        return (
            f"a device rule of this container or service forbids {DEVICE}; start the container with --device {DEVICE}, "
            f"or give the service DeviceAllow={DEVICE}"
        )
    if number == errno.EACCES:
        return f"this user may not open {DEVICE}; allow it for all users with: sudo chmod 666 {DEVICE}"
    if number in (errno.ENODEV, errno.ENXIO):
        return _NO_MODULE
    return f"{DEVICE} cannot be opened ({os.strerror(number)}){_SEE_LOG}"


def kernel_refusal(path: str, number: int) -> str:
    """Explains the error number of mount(2) for root."""
    if number == errno.ENODEV:
        return _NO_MODULE
    if number == errno.EBUSY:
        return f"{path} is busy; see which programs use it: fuser -vm {path}"
    return f"mounting on {path} failed ({os.strerror(number)}){_limit(number) or _BY_POLICY.get(number, _SEE_LOG)}"


def mount_refusal(path: str, output: bytes) -> str:
    """Explains why fusermount3 has not mounted, from its standard error."""
    said = _one_line(output)
    if "fuse device not found" in said:
        return device_refusal(errno.ENODEV)
    if f"failed to open {DEVICE}" in said and (number := _number_in(said)):
        return device_refusal(number)
    return f"{FUSERMOUNT} could not mount on {path} ({said[:SAID_MAX]}){_step_for(said) or _mount_step(path, said)}"


def unmount_refusal(path: str, output: bytes) -> str:
    """Explains why fusermount3 has not unmounted, from its standard error."""
    said = _one_line(output)
    step = _step_for(said) or f"; unmount it with: sudo umount {shell_word(path)}"
    return f"{FUSERMOUNT} could not unmount {path} ({said[:SAID_MAX]}){step}"


def _one_line(output: bytes) -> str:
    words = [word for word in output.decode(errors="replace").split() if not word.endswith(f"{FUSERMOUNT}:")]
    return " ".join(words) or "it gave no reason"


def _number_in(said: str) -> int:
    return next((number for number in errno.errorcode if said.endswith(f": {os.strerror(number)}")), 0)


def _step_for(said: str) -> str:
    return next((f"; {step}" for words, step in _STEPS.items() if words in said), "")


def _mount_step(path: str, said: str) -> str:
    if "mounting over filesystem type" in said:
        below = mount_of(path, mounts())
        return (
            f": an ordinary user may not mount on a directory of {below.type if below else 'this filesystem'}; "
            f"{CHOOSE} on another filesystem, such as ext4 (in WSL: in your home directory, and not below /mnt)"
        )
    if "mount failed" not in said:
        return f"; check that you own {path} and may write to it, or mount as root"
    number = _number_in(said)
    return _limit(number) or _limit_of_fusermount(path, number) or _BY_POLICY.get(number, _SEE_LOG)


def _limit(number: int) -> str:
    """Returns the limit of this process that explains the error of mount(2), or ""."""
    limits = own_limits()
    if number == errno.EPERM and limits.lacks_capability:
        return (
            ": this process lacks the capability CAP_SYS_ADMIN; start its container with --cap-add SYS_ADMIN, or run "
            "it outside of the container"
        )
    if number == errno.EPERM and limits.no_new_privs and os.geteuid() != 0:
        return (
            f": no_new_privs is set, so {FUSERMOUNT} cannot become root; mount as root, or start the container without "
            "--security-opt no-new-privileges, or the service without NoNewPrivileges="
        )
    if number == errno.EACCES and limits.profile:
        return (
            f": the AppArmor profile {limits.profile} confines this process; allow mounts in it, or start the "
            "container with --security-opt apparmor=unconfined"
        )
    return ""


def _limit_of_fusermount(path: str, number: int) -> str:
    """Ubuntu's AppArmor profile of fusermount3 (since 25.04) lets it mount below some directories only."""
    program = shutil.which(FUSERMOUNT)
    if number == errno.EPERM and program and not os.stat(program).st_mode & stat.S_ISUID:
        return f": {program} is not setuid root; use the program of your distribution's package fuse3"
    allowed = [os.path.expanduser("~"), "/mnt", "/media", "/tmp", os.environ.get("XDG_RUNTIME_DIR")]
    if number == errno.EACCES and not any(top and PurePath(path).is_relative_to(top) for top in allowed):
        return (
            f": AppArmor may confine {FUSERMOUNT} to your home directory, /mnt, /media, /tmp and $XDG_RUNTIME_DIR; "
            f"{CHOOSE} there, or mount as root"
        )
    return ""
