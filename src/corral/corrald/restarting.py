"""Starts the installed version of corrald in place of this one, and finds out what systemd means by a SIGTERM."""

import argparse
import asyncio
import contextlib
import logging
import os
import signal
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Final, NamedTuple, NoReturn

from corral.base.limits import NOTICE_MAX
from corral.base.text import excerpt
from corral.node.restart import NoSuccessor
from corral.real import systemd

CHECK_OPTION: Final = "--check"
LOCKPROTO_OPTION: Final = "--check-lockproto"
CHECK_SECONDS: Final = 60
WRONG_USAGE: Final = 2  # A version that lacks the option ends with this exit status.
SYSTEMCTL_SECONDS: Final = 10
SYSTEMCTL_TRIES: Final = 6
SHUTDOWN_SECONDS: Final = 30 * 60  # systemd switches the machine off after this time.
LOOK_SECONDS: Final = 0.25
UNMOUNT_SECONDS: Final = 300  # This includes the stop of the services that need the mounts.

log = logging.getLogger("corral")


class Ran(NamedTuple):
    """The result of a program. `status` is None if it could not start, or has not ended in time."""

    status: int | None
    output: str


async def _run(argv: Sequence[str], seconds: float) -> Ran:
    environment = {name: value for name, value in os.environ.items() if name != "NOTIFY_SOCKET"}
    try:
        process = await asyncio.create_subprocess_exec(
            *argv, stdin=asyncio.subprocess.DEVNULL, stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.STDOUT,
            env=environment,
        )  # fmt: skip
    except OSError as error:
        return Ran(None, f"{argv[0]}: {error.strerror or error}")
    try:
        async with asyncio.timeout(seconds):
            output = (await process.communicate())[0]
    except TimeoutError:
        return Ran(None, f"{argv[0]} has not ended in {seconds:g} s")
    finally:
        if process.returncode is None:
            with contextlib.suppress(ProcessLookupError):
                process.kill()
    return Ran(process.returncode, output.decode(errors="replace").strip())


# --- the installed version -------------------------------------------------------------------------------------------


def make_paths_absolute(arguments: argparse.Namespace) -> None:
    """corrald leaves its working directory, so its restart needs these paths too. The last of two options counts."""
    with contextlib.suppress(FileNotFoundError):  # If that directory was removed, each use of such a path reports it.
        sys.argv[0] = os.path.abspath(sys.argv[0])
        for name, path in vars(arguments).items():
            if isinstance(path, Path) and not path.is_absolute():
                setattr(arguments, name, path.absolute())
                for words in (sys.argv, sys.orig_argv):
                    words.append(f"--{name}={path.absolute()}")


def _command() -> list[str]:
    """Returns the command line of this process. A script is started itself, because it names its interpreter, and gives
    the process its name."""
    is_script = sys.modules["__main__"].__spec__ is None and os.access(sys.argv[0], os.X_OK)
    return [*sys.argv] if is_script else [sys.executable, *sys.orig_argv[1:]]


async def try_installed(lock_managers: list[str]) -> None:
    """Lets the installed version read the files of this node, and load these lock managers. Raises NoSuccessor. This
    also compiles its code and brings it into the page cache, before any program waits for it."""
    options = [f"{LOCKPROTO_OPTION}={name}" for name in lock_managers]
    status, output = await _run([*_command(), CHECK_OPTION, *options], CHECK_SECONDS)
    if status == WRONG_USAGE:
        sentence = "the installed version is an earlier one, which cannot take mounts over: unmount them first"
        raise NoSuccessor(sentence, keeps_mounts=False)
    if status != 0:
        reason = excerpt(output.rpartition("\n")[2].strip().removeprefix("corrald: "), NOTICE_MAX)
        raise NoSuccessor(f"the installed version would not start: {reason or f'exit status {status}'}")


def start_installed() -> NoReturn:
    """Replaces the program of this process, which keeps its pid. Raises OSError."""
    with contextlib.suppress(ChildProcessError):  # The next program would not collect the children that have ended.
        while os.waitpid(-1, os.WNOHANG)[0]:
            pass
    logging.shutdown()
    signal.signal(signal.SIGHUP, signal.SIG_IGN)
    command = _command()
    os.execv(command[0], command)


# --- systemd ---------------------------------------------------------------------------------------------------------


def _unit() -> str:
    """Returns the service whose main process this is, or ""."""
    if not systemd.is_notified() or os.getppid() != 1:
        return ""
    try:
        groups = Path("/proc/self/cgroup").read_text(errors="replace").splitlines()
    except OSError:
        return ""
    return next((name for line in groups if (name := line.rpartition("/")[2]).endswith(".service")), "")


async def _systemctl(*arguments: str, seconds: float = SYSTEMCTL_SECONDS) -> str:
    status, output = await _run(["systemctl", "--no-ask-password", *arguments], seconds)
    if status != 0:
        log.warning("systemctl %s has failed: %s", " ".join(arguments), excerpt(output, NOTICE_MAX))
    return output if status == 0 else ""


async def is_restart_job() -> bool:
    """Returns whether systemd stops this process in order to start it again. It sends SIGTERM in both cases."""
    unit = _unit()
    jobs = await _systemctl("list-jobs", "--no-legend", "--full", "--plain", "--", unit) if unit else ""
    return any(line.split()[1:3] == [unit, "restart"] for line in jobs.splitlines())


async def stop_mount_units() -> None:
    """Has systemd stop the mount units that are ordered after corrald, and before them the services that need them.
    No dependency does that, because each one that passes a stop on also passes on a restart or a crash."""
    unit = _unit()
    later = await _systemctl("show", "--value", "--property=Before", "--", unit) if unit else ""
    # systemctl puts a name with a backslash between quotation marks, and doubles the backslash.
    names = [word.strip('"').replace("\\\\", "\\") for word in later.split()]
    if mounts := [name for name in names if name.endswith(".mount")]:
        systemd.extend_timeout(UNMOUNT_SECONDS + SYSTEMCTL_SECONDS)
        await _systemctl("stop", "--", *mounts, seconds=UNMOUNT_SECONDS)


async def wait_for_other_stops() -> None:
    """Waits during a shutdown until systemd stops nothing but corrald. The units that are left then wait for corrald.

    HOST-3  A shutdown takes a mount from no service or login that can stop before corrald, also if its unit does not
            declare the mount, or /etc/fstab lacks it."""
    unit, quiet = _unit(), 0
    deadline = asyncio.get_running_loop().time() + UNMOUNT_SECONDS
    # One look could fall between the end of a job and the start of the next one.
    while unit and quiet < 2 and asyncio.get_running_loop().time() < deadline:
        systemd.extend_timeout(3 * SYSTEMCTL_SECONDS)
        stopping = other_stops(await _systemctl("list-jobs", "--no-legend", "--full", "--plain"), unit)
        if stopping is None:
            return
        quiet = 0 if stopping else quiet + 1
        await asyncio.sleep(LOOK_SECONDS)


def other_stops(jobs: str, unit: str) -> list[str] | None:
    """Returns the units that stop beside `unit` in this output of `systemctl list-jobs`, or None outside a shutdown.
    Another corrald does not count, because it would wait for this one."""
    rows = [words[1:4] for line in jobs.splitlines() if len(words := line.split()) >= 4]
    if not any(name == "shutdown.target" for name, _, _ in rows):
        return None
    stopping = (name for name, kind, state in rows if (kind, state) == ("stop", "running"))
    return [name for name in stopping if name != unit and not name.startswith("corrald")]


async def age_of_shutdown() -> float | None:
    """Returns for how many seconds the machine has been shutting down, or None if it is not, or if systemd does not
    answer SYSTEMCTL_TRIES times.

    Not every version of systemd records that time. But each stops timers.target at once, because none of its units is
    ordered after that one, and keeps the times of that unit. Without such a time, the age is 0."""
    for _ in range(SYSTEMCTL_TRIES if _unit() else 0):
        systemd.extend_timeout(3 * SYSTEMCTL_SECONDS)
        if state := await _systemctl("show", "--value", "--property=SystemState"):
            if state != "stopping":
                return None
            ended = await _systemctl("show", "--value", "--property=ActiveExitTimestampMonotonic", "timers.target")
            age = time.monotonic() - int(ended) / 1e6 if ended.isdecimal() and int(ended) else 0
            return age if 0 < age < SHUTDOWN_SECONDS else 0
        await asyncio.sleep(LOOK_SECONDS)
    return None


async def start_mount_units() -> None:
    """Has systemd mount what is missing of /etc/fstab, after the start that it has queued."""
    await _systemctl("start", "--no-block", "--", _unit())
