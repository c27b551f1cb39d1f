"""Installs the shell script that libvirt runs as its hook, tests it, and removes it if libvirt cannot run it.

The script runs `corral.guests.hook`, which asks the service. An update of the system can break that program or its
Python. The script then decides alone: it refuses each guest that may be protected (GUEST-1), and admits all others.

The script also gives the temporary files of virt-install to the user of QEMU. libvirt changes no owners on a prepared
host, and an operator has no chance to do it, because one command makes, uses and removes these files.
"""

import logging
import math
import os
import shlex
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final, final

from corral import ClusterError
from corral.guests import hook
from corral.guests.adapters import systemd
from corral.snapshots.durable import write_durably
from corral.snapshots.paths import exists

HOOK: Final = Path(hook.HOOK)
SOCKET: Final = Path("/run/corral-guests/hook")
LAST_XML: Final = Path("/run/corral-guests/last")  # The hook keeps the XML with which each QEMU has ended here.
REMOVED: Final = Path(hook.STATE, "hook-removed")  # This has the reason, and keeps the hook away over a reboot.
SCRATCH: Final = Path("/var/lib/libvirt/boot")  # virt-install has its temporary files here, with the mode 600.
SYSTEM_PYTHON: Final = "/usr/bin/python3"
SELINUX: Final = Path("/sys/fs/selinux/enforce")
APPARMOR: Final = Path("/sys/module/apparmor/parameters/enabled")
RETEST_S: Final = 900  # A security policy can begin to deny the hook without a change of any file.
RETRY_S: Final = 20  # Each failed test leaves lines in the logs of libvirt and of the security module.
ERROR_MAX: Final = 200
REFUSED: Final = f" status 1: {hook.PREFIX}"  # In an error of libvirt, the reason of the hook follows these words.

# An empty program exits with 0 too, so only its word admits a guest. The status 2 means that the script itself fails.
# libvirt takes any standard output for a new definition.
TEXT: Final = r"""#!/bin/sh
# `corral guest serve` writes this file. Remove it only when no guest is protected.
last={last}/$1.xml
# With dynamic_ownership = 0, QEMU could not read the seed or the kernel that virt-install has just made for this guest.
give_temporary_files() {{
    xml=
    for file in {scratch}/virtinst-*; do
        [ -f "$file" ] && [ -O "$file" ] && [ ! -h "$file" ] || continue
        case ${{xml:=$(cat)}} in *"'$file'"* | *">$file<"*) ;; *) continue ;; esac
        owner=${{xml#*"<imagelabel>+"}}
        owner=${{owner%%:*}}
        case $owner in *[!0-9]* | "") ;; *) chown -h "+$owner" "$file" ;; esac
    done
}}
case "$2" in
prepare | migrate) ;;
# Keep the XML with which QEMU has ended. A refused start has "stopped" without "start", and must not replace it.
start) true > "$last"; give_temporary_files; exit 0 ;;
stopped) [ ! -e "$last" ] || [ -s "$last" ] || cat > "$last"; exit 0 ;;
*) exit 0 ;;
esac
refuse() {{ printf '%s%s\n' {prefix} "$1" >&2; exit 1; }}
xml=$(cat) || exit 2
answer=$(exec 2>/dev/null; printf '%s\n' "$xml" | {python} -I -S {program} {socket} "$2" 2>&1)
status=$?
case $status:$answer in
0:*{admitted}) exit 0 ;;
1:{prefix}*) refuse "${{answer#{prefix}}}" ;;
esac

cause=$(printf '%s\n' "${{answer:-it has ended with the status $status and no answer}}" | tail -n 1)
failure="the hook of libvirt cannot run its program ($cause); repair corral and its Python, and restart corral-guests"
[ "$1" != {test} ] || refuse "$failure"
uuid=$(printf %.36s "${{xml#*"<uuid>"}}")
case $uuid in *[!0-9a-f-]* | "") refuse "$failure" ;; esac
if [ -s {listed} ]; then
    grep -qsxF -e "$uuid" {listed}
    [ $? = 1 ] || refuse "the guest is protected, and $failure"
fi
places=$(sed -n '/ - fuse\(blk\)*\.corral /!d; s/\\/\\0/g; p' {mounts}) || exit 2
printf '%s\n' "$places" | while read -r _ _ _ _ place _; do
    [ -z "$place" ] || [ ! -e "$(printf %b "$place")"/{directory}/"$uuid" ] ||
        refuse "the guest is protected, and $failure"
done
"""

log = logging.getLogger("corral.guests")


def _python() -> str:
    """The profile of AppArmor for libvirt lets a hook run only the programs of the system."""
    is_confined = exists("/sys/kernel/security/apparmor") and os.path.exists(SYSTEM_PYTHON)
    return SYSTEM_PYTHON if is_confined else sys.executable


def _text() -> str:
    words = {
        "python": _python(), "program": hook.__file__, "socket": SOCKET, "last": LAST_XML, "prefix": hook.PREFIX,
        "admitted": hook.ADMITTED, "test": hook.TEST_NAME, "listed": Path(hook.STATE, hook.PROTECTED),
        "mounts": hook.MOUNT_TABLE, "directory": hook.DIRECTORY, "scratch": SCRATCH,
    }  # fmt: skip
    return TEXT.format(**{name: shlex.quote(str(word)) for name, word in words.items()})


def _reload_libvirt() -> None:
    """libvirt looks for its first hook only when it starts or reloads."""
    for unit in ("libvirtd", "virtqemud"):
        systemd.systemctl("--no-block", "try-reload-or-restart", unit)


def install(*, is_needed: bool) -> None:
    """Writes the hook of this version. One that `HookWatch` has removed returns only if it `is_needed`, because a guest
    is protected. Raises OSError."""
    text, is_new = _text(), not exists(HOOK)
    if is_new and exists(REMOVED) and not is_needed:
        return
    if is_new or HOOK.read_text(errors="replace") != text:
        for each in LAST_XML.iterdir():  # Another version of the hook may have missed a start.
            each.unlink(missing_ok=True)
        HOOK.parent.mkdir(0o755, parents=True, exist_ok=True)
        with (new := HOOK.parent.with_name("corral.new")).open("w") as file:
            file.write(text)
            os.fchmod(file.fileno(), 0o755)
            file.flush()
            os.fsync(file.fileno())  # After a power loss, an empty script would admit all guests.
        new.replace(HOOK)
    REMOVED.unlink(missing_ok=True)
    if is_new:
        _reload_libvirt()


def _content(path: Path) -> str:
    with suppress(OSError):
        return path.read_text(errors="replace").strip()
    return ""


def _suspect() -> str:
    """Returns a clause about the security module that may deny something to the hook, or ""."""
    if _content(SELINUX) == "1":
        return "; SELinux is enforcing, and `ausearch -m avc -ts recent` shows its denials"
    return "; AppArmor is on, and `journalctl -k -g DENIED` shows its denials" if _content(APPARMOR) == "Y" else ""


def _stamp() -> object:
    """Returns a value that changes when a file that the hook needs is replaced, removed, or gets another label."""
    stamps = []
    for path in (HOOK, hook.__file__, _python()):
        with suppress(OSError):
            stamps.append(((status := os.stat(path)).st_ino, status.st_ctime_ns))
    return stamps


@final
class HookWatch:
    """Knows whether libvirt runs the hook. If libvirt cannot run it, no guest starts on this host, and a restart of
    libvirt ends all that run. So the hook is then removed for as long as no guest is protected."""

    def __init__(self) -> None:
        self._tested: object = None  # The last test has had these files.
        self._problem, self._retry_at = "", -math.inf
        self._blocks_all = False

    @property
    def danger(self) -> str:
        """Returns the cause while libvirt has the hook and cannot run it, and otherwise "". When libvirt starts, it
        runs the hook for each running guest, and kills the guest if that fails."""
        return self._problem if self._blocks_all else ""

    def forget(self) -> None:
        """Requests a new test, because libvirt has restarted."""
        self._tested = None

    def check(self, start_test: Callable[[], str]) -> None:
        """Raises ClusterError unless libvirt runs the hook, and the hook can connect to the service. `start_test` tries
        to start the guest TEST_NAME, and returns the error of libvirt, or ""."""
        if not exists(HOOK):
            self._blocks_all = False
            raise ClusterError(_content(REMOVED) or f"its hook {HOOK} is missing; restart the service corral-guests")
        if self._tested != (stamp := _stamp()) or time.monotonic() >= self._retry_at:
            self._judge(start_test())
            self._tested = stamp
        if self._problem:
            raise ClusterError(self._problem)

    def _judge(self, error: str) -> None:
        is_ours = f"{HOOK} {hook.TEST_NAME} " in error  # libvirt names the command of the hook that has failed.
        self._blocks_all = is_ours and REFUSED not in error
        self._retry_at = time.monotonic() + (RETRY_S if is_ours else 0)
        if hook.TEST_REFUSAL in error:
            self._problem, self._retry_at = "", time.monotonic() + RETEST_S
        elif self._blocks_all:
            cause = " ".join(error.rpartition(") unexpected ")[2].split())[-ERROR_MAX:]
            self._problem = f"libvirt cannot run the hook of corral ({cause}){_suspect()}"
        elif is_ours:
            self._problem = error.partition(REFUSED)[2].strip() + (_suspect() if "Permission denied" in error else "")
        elif error:
            self._problem = f"libvirt reports: {error}".strip()
        else:
            self._problem = f"libvirt does not run the hook of corral; restart libvirtd or virtqemud{_suspect()}"

    def settle(self, *, is_needed: bool) -> None:
        """Removes a hook that blocks all guests, or puts it back if it `is_needed`. Call this only with the present
        records, because GUEST-1 rests on the hook."""
        try:
            if is_needed and exists(REMOVED):
                install(is_needed=True)
            elif self._blocks_all and not is_needed:
                reason = (
                    f"{self._problem}. The hook is removed, so that unprotected guests can start. When the cause is "
                    f"gone, delete {REMOVED} and restart corral-guests"
                )
                write_durably(REMOVED, reason.encode(errors="replace"))
                HOOK.unlink(missing_ok=True)
                self._blocks_all, self._tested = False, None
        except OSError as error:
            log.error("the hook %s cannot be changed: %s", HOOK, error)
