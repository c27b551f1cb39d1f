"""Kills a process at a chosen step of a mount. Python runs this file at its start if PYTHONPATH names its directory.

A test arms a step with a file such as `before Pausing.pause` in the directory KILL_POINTS. The first process that
reaches the step removes the file, and kills the pid that it contains, or itself if that is 0."""

import functools
import inspect
import os
import signal
import sys
import time
from pathlib import Path


def reach(step, delay_s=0):
    armed = Path(os.environ["KILL_POINTS"], step)
    try:
        pid = int(armed.read_text())
        armed.unlink()
    except FileNotFoundError:
        return
    time.sleep(delay_s)
    os.kill(pid or os.getpid(), signal.SIGKILL)
    time.sleep(0.05)  # The other process is dead before the step goes on.


def watch(owner, name):
    real, step = getattr(owner, name), f"{owner.__name__.rpartition('.')[2]}.{name}"

    @functools.wraps(real)
    def plain(*arguments, **more):
        reach(f"before {step}")
        result = real(*arguments, **more)
        reach(f"after {step}")
        return result

    @functools.wraps(real)
    async def waiting(*arguments, **more):
        reach(f"before {step}")
        result = await real(*arguments, **more)
        reach(f"after {step}")
        return result

    setattr(owner, name, waiting if inspect.iscoroutinefunction(real) else plain)


if "corral.mount.guardian" in sys.orig_argv:
    reach("the start of a guardian", delay_s=3)
elif "-c" not in sys.orig_argv:  # A mount only tries an import with that option.
    from corral.fuse.restart import takeover
    from corral.gfs.admin.pausing import Pausing
    from corral.gfs.admin.resuming import Resuming
    from corral.mount import succession
    from corral.mount.guard import Guard
    from corral.participant.filesystem.gracekeeper import GraceKeeper
    from corral.participant.filesystem.restarting import Restarting

    for owner, names in {
        GraceKeeper: ["keep", "release"],
        Pausing: ["pause", "kernel_state"],
        Guard: ["hand_over", "__init__"],
        Restarting: ["take_locks", "resume"],
        succession: ["void_state"],
        takeover: ["resume"],
        Resuming: ["look_for_unlinked"],
    }.items():
        for name in names:
            watch(owner, name)
