"""Programs on two nodes that change a directory between the steps of its snapshots and restores.

Each change adds a line that no other one has, and the programs themselves remove none. No mode of a file
returns soon.
"""

import errno
import os
import pickle
import stat
import sys
import traceback
from contextlib import suppress

from corral import ClusterError
from corral.snapshots.restore_notes import HIDDEN
from tests.support.guests.files import CHANGES

KINDS = ("append", "open", "replace", "rename", "rename to another name", "create", "chmod")


def state_in(subject, manifest):
    """Returns the state of a snapshot, in the form of `Programs.states`."""
    files = {it.path: (subject.path_of(manifest, it).read_bytes(), it.owner.mode) for it in manifest.items}
    return files | {path: (None, owner.mode) for path, owner in manifest.directories.items()}


class Programs:
    """`tops` has the directory on each node. The file `log` gets each line once it is synced."""

    def __init__(self, rng, tops, names, log):
        self._rng, self._tops, self._names, self._log = rng, tops, names, log
        self._open, self._is_acting = [], False
        self._states, self._logs_states, self._contents = log.with_name("states"), False, {}

    def _log_state(self):
        """Hidden clones do not count, because the next command removes them."""
        if not self._logs_states:
            return
        top, state = self._tops[0], {}
        for path in (up / name for up, _, names in top.walk() for name in names if not name.startswith(HIDDEN)):
            status = path.stat()
            if (version := (status.st_ino, status.st_size, status.st_mtime_ns)) not in self._contents:
                self._contents[version] = path.read_bytes()
            state[str(path.relative_to(top))] = self._contents[version], stat.S_IMODE(status.st_mode)
            if path.parent != top:
                state[path.parent.name] = None, stat.S_IMODE(path.parent.stat().st_mode)
        with self._states.open("ab") as log:
            pickle.dump(state, log)

    def states(self):
        """Yields `{path: (content, mode)}` for each state that the directory has had during the last command."""
        with self._states.open("rb") as log:
            while log.peek():
                yield pickle.load(log)

    def _new(self):
        return f"{self._rng.getrandbits(48):012x}"

    def _append(self, descriptor):
        os.write(descriptor, line := f"\n{self._new()}\n".encode())
        os.fsync(descriptor)
        with self._log.open("ab") as log:
            log.write(line)
        self._log_state()

    def _rename(self, old, new):
        old.rename(new)
        self._log_state()

    def perhaps_act(self, chance, kinds=KINDS):
        if self._rng.random() < chance:
            self._is_acting = True
            self._act(self._rng.choice(kinds))
            self._is_acting = False

    def _act(self, kind):
        top = self._rng.choice(self._tops)
        (path, other), fresh = (top / each for each in self._rng.sample(self._names, 2)), top / self._new()
        kind = kind if path.exists() else "append"  # This makes a newcomer where a file has left.
        for each in self._open:
            with suppress(PermissionError):  # The files of a snapshot are immutable.
                self._append(each)
        with suppress(FileNotFoundError):
            if kind == "chmod":  # A line follows, which the former mode has never covered.
                changed = self._rng.choice((path, path if path.parent == top else path.parent))
                changed.chmod(0o700 | (changed.stat().st_mode + 1) & 0o77)
                self._log_state()
            if kind.startswith("rename"):
                self._rename(path, fresh)
                if kind != "rename":
                    self._rename(other, path)
                return
            if kind == "replace":
                self._open = [it for it in self._open if os.fstat(it).st_ino != path.stat().st_ino or os.close(it)]
                fresh.write_bytes(path.read_bytes())
            file = os.open(fresh if kind in ("replace", "create") else path, os.O_WRONLY | os.O_APPEND | os.O_CREAT)
            self._log_state()
            self._append(file)
            if kind == "replace":
                self._rename(fresh, path)
            self._open.append(file) if kind == "open" else os.close(file)

    def require_unused(self, paths):
        """This overlooks half of the open files, as a search overlooks a file that is opened just after it."""
        inodes = {os.fstat(each).st_ino for each in self._open}
        if any(each.stat().st_ino in inodes for each in paths) and self._rng.random() < 0.5:
            raise ClusterError("a program has a file open")

    def during(self, command, killed_at, *, logs_states=False):
        """Runs a command in a new process, which ends at that change of a file. Returns whether it has succeeded."""

        def look(event, _):
            nonlocal killed_at
            if event in CHANGES and not self._is_acting:
                if (killed_at := killed_at - 1) == 0:
                    os._exit(9)
                self.perhaps_act(0.2)

        seed = self._new()
        self._states.write_bytes(b"")
        if not (child := os.fork()):
            try:
                self._rng.seed(seed)
                self._logs_states = logs_states
                self._log_state()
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
