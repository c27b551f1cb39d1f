"""A starter that passes on all that it can, and the check of HOST-10 for its descendants."""

import os
import re
import signal
import subprocess
import sys
from pathlib import Path
from typing import Final

LIMITS: Final = {"CPU": 5000, "FSIZE": 1 << 40, "AS": 1 << 44, "DATA": 1 << 44, "NOFILE": 500}
STARTER: Final = f"""
import os, resource, signal, sys
os.chdir(sys.argv[1])
os.set_inheritable(os.open("kept", os.O_RDONLY | os.O_CREAT), True)
os.umask(0o077)
for name, soft in {LIMITS}.items():
    limit = getattr(resource, "RLIMIT_" + name)
    resource.setrlimit(limit, (soft, resource.getrlimit(limit)[1]))
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR2])
signal.signal(signal.SIGQUIT, signal.SIG_IGN)
with open("/proc/self/oom_score_adj", "w") as score:
    score.write("500")
os.execvp("nice", ["nice", "-n", "7", "ionice", "-c", "idle", "chrt", "--idle", "0", *sys.argv[2:]])
"""


def hostile(directory: Path, *command: object) -> list[str]:
    """Returns a command line that replaces itself with `command`, in `directory`."""
    return [sys.executable, "-ISc", STARTER, *map(str, (directory, *command))]


def state_of(pid: int, directory: Path) -> set[str]:
    """Returns the names of the settings of `hostile` that a process still has."""
    proc = Path(f"/proc/{pid}")
    status = dict(re.findall(r"(\w+):\s(\w+)", (proc / "status").read_text()))
    threads = [int(each.name) for each in (proc / "task").iterdir()]
    limits = (proc / "limits").read_text()
    titles = ("cpu time", "file size", "address space", "data size", "open files")
    found = {
        "cwd": os.path.realpath(proc / "cwd") != "/",
        "fd": any(os.path.realpath(each) == str(directory / "kept") for each in (proc / "fd").iterdir()),
        "umask": status["Umask"] != "0022",
        "blocked": int(status["SigBlk"], 16) >> signal.SIGUSR2 - 1 & 1,
        "ignored": int(status["SigIgn"], 16) >> signal.SIGQUIT - 1 & 1,
        "nice": any(os.getpriority(os.PRIO_PROCESS, each) > 0 for each in threads),
        "scheduler": any(os.sched_getscheduler(each) != os.SCHED_OTHER for each in threads),
        "ionice": b"idle" in subprocess.check_output(["ionice", "-p", *map(str, threads)]),
        "oom": int((proc / "oom_score_adj").read_text()) > 0,
    }
    for name, title in zip(LIMITS, titles, strict=True):
        soft = re.findall(rf"Max {title} +(\w+)", limits)[0]
        found[f"RLIMIT_{name}"] = soft != "unlimited" and (name != "NOFILE" or int(soft) <= LIMITS[name])
    return {name for name, is_kept in found.items() if is_kept}
