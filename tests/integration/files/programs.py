"""Programs on two nodes that change a directory between the steps of its snapshots and restores.

Each change adds a line that no other one has, and the programs themselves remove none.
"""

import errno
import os
import sys
import traceback
from contextlib import suppress

from corral import ClusterError
from tests.support.guests.files import CHANGES


class Programs:
    """`tops` has the directory on each node. The file `log` gets each line once it is synced."""

    def __init__(self, rng, tops, names, log):
        self._rng, self._tops, self._names, self._log = rng, tops, names, log
        self._open, self._is_acting = [], False

    def _new(self):
        return f"{self._rng.getrandbits(48):012x}"

    def _append(self, descriptor):
        os.write(descriptor, line := f"\n{self._new()}\n".encode())
        os.fsync(descriptor)
        with self._log.open("ab") as log:
            log.write(line)

    def act(self):
        top, kind = self._rng.choice(self._tops), self._rng.choice(("append", "open", "replace", "rename", "create"))
        path, fresh = top / self._rng.choice(self._names), top / self._new()
        for each in self._open:
            with suppress(PermissionError):  # The files of a snapshot are immutable.
                self._append(each)
        with suppress(FileNotFoundError):
            if kind == "rename":
                path.rename(fresh)
                return
            if kind == "replace":
                self._open = [it for it in self._open if os.fstat(it).st_ino != path.stat().st_ino or os.close(it)]
                fresh.write_bytes(path.read_bytes())
            file = os.open(fresh if kind in ("replace", "create") else path, os.O_WRONLY | os.O_APPEND | os.O_CREAT)
            self._append(file)
            if kind == "replace":
                fresh.rename(path)
            self._open.append(file) if kind == "open" else os.close(file)

    def require_unused(self, paths):
        """This overlooks half of the open files, as a search overlooks a file that is opened just after it."""
        inodes = {os.fstat(each).st_ino for each in self._open}
        if any(each.stat().st_ino in inodes for each in paths) and self._rng.random() < 0.5:
            raise ClusterError("a program has a file open")

    def during(self, command, killed_at):
        """Runs a command in a new process, which ends at that change of a file. Returns whether it has succeeded."""

        def look(event, _):
            nonlocal killed_at
            if event in CHANGES and not self._is_acting:
                if (killed_at := killed_at - 1) == 0:
                    os._exit(9)
                if self._rng.random() < 0.2:
                    self._is_acting = True
                    self.act()
                    self._is_acting = False

        seed = self._new()
        if not (child := os.fork()):
            try:
                self._rng.seed(seed)
                sys.addaudithook(look)
                command()
                os._exit(0)
            except (ClusterError, OSError) as error:
                print(error, flush=True)
                os._exit(2 if self._is_acting or getattr(error, "errno", errno.ENOENT) != errno.ENOENT else 1)
            finally:
                traceback.print_exc()
                os._exit(2)
        status = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
        assert status in (0, 1, 9)
        return not status
