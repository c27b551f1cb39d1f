"""Random lock operations of several processes on local files and on mounts: every answer must be the same.

Each process exists twice, one for the files of this machine's kernel and one for those of the mounts. Where the kernel
makes a process wait, its twin must wait too, until something gives the lock back: an unlock, a close, an exit, a kill.
At most one process waits at a time: which of several is granted first is the kernel's own affair.
"""

import fcntl
import json
import os
import random
import select
import signal
import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

from corral.real import syscalls
from tests.integration import lock_process

FILES: Final = ("a", "b")
BYTES: Final = 8
TIMEOUT: Final = 60.0
WAITS: Final = "waits"
NO_CALL: Final = ("running", "-1")  # in /proc/PID/syscall; -1: sleeps outside of system calls, as for a page


class Process:
    def __init__(self) -> None:
        self.popen = subprocess.Popen(
            [sys.executable, "-S", lock_process.__file__], stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0
        )
        self.expect("ready")
        while (idle := self.system_call()) in NO_CALL:  # on its way to read the first request
            time.sleep(0.001)
        self.idle = idle

    def expect(self, answer: str) -> None:
        assert self.popen.stdout is not None
        found = self.popen.stdout.readline().decode().strip()
        assert found == answer, f"{found} instead of {answer}"

    def tell(self, order: Sequence[Any]) -> None:
        assert self.popen.stdin is not None
        self.popen.stdin.write(json.dumps(order).encode())

    def has_answered(self, seconds: float = 0) -> bool:
        return bool(select.select([self.popen.stdout], [], [], seconds)[0])

    def answer(self) -> Any:
        assert self.popen.stdout is not None
        assert self.has_answered(TIMEOUT), f"process {self.popen.pid} still waits: {self.system_call()}"
        return json.loads(self.popen.stdout.readline())

    def system_call(self) -> str:
        """Its number while the process sleeps in one."""
        return Path(f"/proc/{self.popen.pid}/syscall").read_text().split()[0]

    def is_blocked(self) -> bool:
        """In the requested system call."""
        return self.system_call() not in (*NO_CALL, self.idle)

    def is_in_line(self) -> bool:
        """The kernel marks waiting processes with an arrow; for the lock of an open file it does not name the
        process."""
        with open("/proc/locks") as table:
            waiting = {line.split()[5] for line in table if "->" in line}
        return not waiting.isdisjoint((str(self.popen.pid), "-1")) and self.is_blocked()

    def end(self) -> None:
        self.popen.kill()
        self.popen.wait()
        for stream in (self.popen.stdin, self.popen.stdout):
            assert stream is not None
            stream.close()


class Twins:
    """The same process, here and on a mount."""

    def __init__(self, here: Path, there: Path) -> None:
        self.tops = here, there
        self.slots: set[int] = set()
        self.begin()

    def begin(self) -> None:
        self.slots.clear()
        self.processes = Process(), Process()
        self.children: list[tuple[int, int]] = []
        self.waits = False

    def end(self) -> None:
        for pair in self.children:
            for child in pair:
                descriptor = syscalls.pidfd_open(child)
                syscalls.pidfd_send_signal(descriptor, signal.SIGKILL)
                select.select([descriptor], [], [])  # until it has closed its files
                os.close(descriptor)
        for process in self.processes:
            process.end()


class Beside:
    def __init__(self, reference: Path, mounts: Sequence[Path], seed: int) -> None:
        """`mounts`: one directory, once for each process, as the process sees it."""
        self.rng = random.Random(seed)
        self.tops = reference, mounts[0]
        self.done: list[str] = []
        self.answers: set[str] = set()
        for top in self.tops:
            for name in FILES:
                (top / name).touch()
        self.twins = [Twins(reference, mount) for mount in mounts]

    def run(self, steps: int) -> None:
        choices = (
            [self.lock_record] * 16
            + [self.lock_whole] * 8
            + [self.ask] * 4
            + [self.open] * 6
            + [self.close] * 2
            + [self.duplicate, self.child, self.execute, self.kill, self.interrupt, self.replace]
        )
        for _ in range(steps):
            self.rng.choice(choices)(self.rng.choice(self.twins))

    def end(self) -> None:
        for twins in self.twins:
            twins.end()

    # --- one step ----------------------------------------------------------------------------------------------------

    def order(self, twins: Twins, *order: Any, wait: bool = False) -> None:
        here, there = twins.processes
        here.tell(order)
        while wait and not here.has_answered(0.001):
            if here.is_in_line():
                there.tell(order)
                while not there.is_blocked():
                    self.check(not there.has_answered(), order, WAITS, "done")
                    time.sleep(0.001)
                twins.waits = True
                self.note(twins, order, WAITS)
                return
        there.tell(order)
        self.compare(twins, order)

    def compare(self, twins: Twins, order: Sequence[Any]) -> None:
        expected, found = (process.answer() for process in twins.processes)
        self.note(twins, order, expected)
        if order[0] == "child_keeps":
            twins.children.append((expected, found))
        elif isinstance(expected, list):  # several may be in the way
            self.check(isinstance(found, list), order, expected, found)
        else:
            self.check(found == expected, order, expected, found)
        self.settle()

    def settle(self) -> None:
        """Whether the process that waits goes on, now that something has changed."""
        for twins in self.twins:
            here, there = twins.processes
            while twins.waits:
                if here.has_answered():
                    twins.waits = False
                    self.compare(twins, ["waited"])
                elif here.is_in_line():
                    self.check(not there.has_answered(), ["goes on"], WAITS, "done")
                    break

    def note(self, twins: Twins, order: Sequence[Any], answer: Any) -> None:
        self.done.append(f"{self.twins.index(twins)}: {' '.join(map(str, order))} -> {answer}")
        self.answers.add(answer if isinstance(answer, str) else json.dumps(answer))

    def check(self, right: bool, order: Sequence[Any], expected: Any, found: Any) -> None:
        assert right, "\n".join([*self.done[-60:], f"{order}: {expected} here, {found} there"])

    # --- what processes do -------------------------------------------------------------------------------------------

    def open(self, twins: Twins) -> None:
        if not twins.waits:
            flags = self.rng.choice((os.O_RDWR, os.O_RDWR, os.O_RDONLY))
            self.open_file(twins, self.rng.randrange(lock_process.SLOTS), self.rng.choice(FILES), flags)

    def open_file(self, twins: Twins, slot: int, name: str, flags: int) -> None:
        for process, top in zip(twins.processes, twins.tops, strict=True):
            process.tell(["open_file", slot, str(top / name), flags])
        self.compare(twins, ["open_file", slot, name, flags])
        twins.slots.add(slot)

    def slot(self, twins: Twins) -> int | None:
        """One that is open, of a process that does not wait."""
        return None if twins.waits or not twins.slots else self.rng.choice(sorted(twins.slots))

    def close(self, twins: Twins) -> None:
        slot = self.slot(twins)
        if slot is not None:
            twins.slots.remove(slot)
            self.order(twins, "close", slot)

    def duplicate(self, twins: Twins) -> None:
        slot = self.slot(twins)
        if slot is not None:
            to = self.rng.randrange(lock_process.SLOTS)
            self.order(twins, "duplicate", slot, to)
            twins.slots.add(to)

    def range(self) -> tuple[int, int]:
        """The first byte, and how many; 0: up to the end of any file."""
        start = self.rng.randrange(BYTES)
        return start, self.rng.randrange(BYTES - start + 1)

    def may_wait(self) -> bool:
        return self.rng.random() < 0.5 and not any(twins.waits for twins in self.twins)

    def lock_record(self, twins: Twins) -> None:
        slot = self.slot(twins)
        if slot is not None:
            kind = self.rng.choice((fcntl.F_UNLCK, fcntl.F_RDLCK, fcntl.F_WRLCK))
            now, wait = self.rng.choice(((fcntl.F_SETLK, fcntl.F_SETLKW), (fcntl.F_OFD_SETLK, fcntl.F_OFD_SETLKW)))
            waits = self.may_wait()
            self.order(twins, "record", slot, wait if waits else now, kind, *self.range(), wait=waits)

    def lock_whole(self, twins: Twins) -> None:
        slot = self.slot(twins)
        if slot is not None:
            operation = self.rng.choice((fcntl.LOCK_UN, fcntl.LOCK_SH, fcntl.LOCK_EX))
            waits = self.may_wait()
            self.order(twins, "flock", slot, operation | (0 if waits else fcntl.LOCK_NB), wait=waits)

    def ask(self, twins: Twins) -> None:
        slot = self.slot(twins)
        if slot is not None:
            command = self.rng.choice((fcntl.F_GETLK, fcntl.F_OFD_GETLK))
            self.order(twins, "record", slot, command, self.rng.choice((fcntl.F_RDLCK, fcntl.F_WRLCK)), *self.range())

    # --- how the owner of a lock ends ---------------------------------------------------------------------------------

    def child(self, twins: Twins) -> None:
        if twins.waits:
            return
        if twins.children:
            pair = twins.children.pop()
            for process, child in zip(twins.processes, pair, strict=True):
                process.tell(["child_ends", child])
            self.compare(twins, ["child_ends"])
        else:
            self.order(twins, self.rng.choice(("child_keeps", "child_closes")))

    def execute(self, twins: Twins) -> None:
        if not twins.waits:
            for process in twins.processes:
                process.tell(["execute"])
                process.expect("ready")
            self.note(twins, ["execute"], None)

    def kill(self, twins: Twins) -> None:
        self.note(twins, ["kill"], None)
        twins.end()
        twins.begin()
        self.settle()

    def interrupt(self, _twins: Twins) -> None:
        for twins in self.twins:
            if twins.waits:
                twins.waits = False
                for process in twins.processes:
                    process.popen.send_signal(signal.SIGUSR1)
                self.compare(twins, ["interrupt"])

    def replace(self, _twins: Twins) -> None:
        """A new file of the same name, perhaps with the inode number of one that was locked."""
        name = self.rng.choice(FILES)
        self.done.append(f"a new {name}")
        for top in self.tops:
            (top / name).unlink()
            (top / name).touch()
