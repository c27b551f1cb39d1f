"""Kills a command of corral after each of its steps, and repeats it: python -m tests.support.killing WORDS

Each run ends by SIGKILL after the first step that no earlier run has reached. The exit status is that of the last run.
"""

import os
import signal
import sys
import tempfile

from corral.cli.main import main
from corral.deploy import changing
from corral.deploy.reach.hosts import Hosts

KILLED = [sys.executable, "-P", __file__]


def _dying_after(function, name_of, reached):
    def call(*arguments, **options):
        result, line = function(*arguments, **options), f"killed after {name_of(*arguments)}\n"
        reached.seek(0)
        if result and line not in reached.read():
            for file in (reached, sys.stderr):
                print(line, end="", file=file, flush=True)
            os.kill(os.getpid(), signal.SIGKILL)
        return result

    return call


def run_once(reached):
    """Runs the command of this process up to the first step that this open file does not list, and adds that step."""
    Hosts.run = _dying_after(Hosts.run, lambda hosts, title, _: f"{hosts}: {title}", reached)
    changing.change = _dying_after(changing.change, lambda _socket, _edit, summary: summary, reached)
    main(prog_name="corral")


if __name__ == "__main__":
    main.get_command(None, sys.argv[1])  # All runs share these imports.
    with tempfile.TemporaryFile("a+") as steps:
        while child := os.fork():
            if (status := os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])) != -signal.SIGKILL:
                sys.exit(status)
        run_once(steps)
