"""Gives the processes of a mount a unit of systemd of their own.

HOST-1  A mount in the background does not belong to the login or the service that made it. systemd ends those
        whatever uses the mount, and the logins first at a shutdown. No mount of root stays in a login, because systemd
        freezes the logins before a suspend, whose sync(2) would then wait for the mount for ever.
"""

import os
import subprocess
from contextlib import suppress
from pathlib import Path
from typing import Final

# Without default dependencies, a shutdown does not stop the scope. The unmount ends the process, after the programs
# that use the mount have ended.
SCOPE: Final = (
    "systemd-run", "--scope", "--quiet", "--collect", "--description=mount of corral",
    "--property=DefaultDependencies=no",
)  # fmt: skip
LITERAL: Final = "--expand-environment=no"  # Before version 254, systemd-run lacks this option, and expands nothing.
TRIAL_SECONDS: Final = 60
CGROUP: Final = Path("/proc/self/cgroup")


class NoScope(Exception):
    """systemd runs this machine, and has not made a scope."""


def are_available() -> bool:
    return os.geteuid() == 0 and os.path.isdir("/run/systemd/system")


def for_mount() -> tuple[str, ...]:
    """Returns the beginning of a command line that replaces itself with the rest, in a new scope. Raises NoScope.

    It is empty in a mount unit, which systemd stops by an unmount. It is also empty in the private mount namespace of
    a service, because the mount would keep that namespace for ever after the end of its only users."""
    if not are_available() or _is_in_mount_unit() or not (_shares_with_systemd("mnt") or is_in_login()):
        return ()
    for scope in ((*SCOPE, LITERAL), SCOPE):
        try:
            trial = subprocess.run(
                [*scope, "true"], stdin=subprocess.DEVNULL, capture_output=True, timeout=TRIAL_SECONDS, check=False
            )
        except (OSError, subprocess.TimeoutExpired) as error:
            raise NoScope(str(error)) from None
        if trial.returncode == 0:
            return scope
    raise NoScope(trial.stderr.decode(errors="replace").strip())


def is_in_login() -> bool:
    """Returns whether this process is in user.slice. In another pid namespace, systemd would misread its pid.
    The systemd of a container can be in that slice itself, and then makes its scopes there too. Only the hierarchy of
    cgroup v2 counts, because systemd freezes no other one, and may be unable to move a process in them."""
    is_inside = any(line.startswith(b"0::/user.slice/") and b"/system.slice/" not in line for line in _groups())
    return is_inside and _shares_with_systemd("pid")


def _is_in_mount_unit() -> bool:
    return any(line.endswith(b".mount") for line in _groups())


def _groups() -> list[bytes]:
    with suppress(OSError):
        return CGROUP.read_bytes().splitlines()
    return []


def _shares_with_systemd(namespace: str) -> bool:
    with suppress(OSError):
        return os.path.samefile(f"/proc/self/ns/{namespace}", f"/proc/1/ns/{namespace}")
    return False
