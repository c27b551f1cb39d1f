"""Record locks of processes on one node, beside the kernel's own fcntl on a file."""

import errno
import fcntl
import multiprocessing
import os
import random
import struct
import time
from unittest import mock

import pytest

from corral.api.gfs import LockRange
from corral.gfs.cache.graces import Graces
from corral.gfs.filelocks.locktable import RecordTable
from corral.gfs.filelocks.recordlocks import RecordLocks
from corral.gfs.locking.glock import PLOCK
from corral.gfs.locking.glocks import Glocks
from corral.gfs.locking.ranges import F_RDLCK, F_UNLCK, F_WRLCK
from tests.support.gfs.world import World

SIZE = 12  # bytes of the small world
WAITS = 1  # in the place of an error


class Ours:
    """Answers as the kernel's processes do; `ended` takes what became of those who waited."""

    def __init__(self):
        self.world = World()
        self.records = RecordLocks(self.world, Glocks(self.world, None), 0, Graces(self.world))
        self.ended = {}

    def _settled(self):
        while self.world.step():
            pass

    def set(self, owner, start, end, kind, wait):
        """0, a negative errno, or WAITS."""
        answers = []

        async def process():
            try:
                await self.records.set(PLOCK, 1, owner, owner, LockRange(start, end, kind), wait=wait)
                answers.append(0)
            except OSError as error:
                answers.append(-error.errno)
            if waited:
                self.ended[owner] = answers[0]

        waited = []
        self.world.spawn(process(), "process")
        self._settled()
        waited.append(True)
        return answers[0] if answers else WAITS

    def close(self, owner):
        self.world.run(self.records.drop_owner(PLOCK, 1, owner))
        self._settled()

    def conflict(self, owner, start, end, kind):
        return self.world.run(self.records.conflict(PLOCK, 1, owner, LockRange(start, end, kind)))

    def of(self, owner):
        glock = self.records._locks.table.get(PLOCK, 1)
        return () if glock.cached is None else glock.cached.own.of(owner)


FLOCK = "hhqqi4x"  # short l_type, l_whence; off_t l_start, l_len; pid_t l_pid


def process(path, orders):
    """One owner, which carries out orders on the file and replies to each."""
    file = os.open(path, os.O_RDWR)
    while (order := orders.recv()) is not None:
        command, start, end, kind = order
        if command == "close":  # any close gives back all of the process's locks on that file
            os.close(os.open(path, os.O_RDWR))
            orders.send(0)
            continue
        lock = struct.pack(FLOCK, kind, os.SEEK_SET, start, end - start + 1, 0)
        try:
            found = struct.unpack(FLOCK, fcntl.fcntl(file, command, lock))
            orders.send(found if command == fcntl.F_GETLK else 0)
        except OSError as error:
            orders.send(-error.errno)


class Kernel:
    def __init__(self, path, owners):
        path.write_bytes(bytes(SIZE))
        context = multiprocessing.get_context("forkserver")  # a fork of a process with threads may never run
        self.pipes, self.processes = {}, {}
        for owner in owners:
            self.pipes[owner], theirs = context.Pipe()
            self.processes[owner] = context.Process(target=process, args=(path, theirs), daemon=True)
            self.processes[owner].start()

    def order(self, owner, *order):
        self.pipes[owner].send(order)

    def answer(self, owner):
        assert self.pipes[owner].poll(60), f"owner {owner} still waits"
        return self.pipes[owner].recv()

    def has_answered(self, owner):
        return self.pipes[owner].poll(0)

    def wait_for_waiting(self, count):
        """Waits until so many are queued. The order matters, because the last one to wait gets the error for a cycle.
        /proc/locks marks waiting requests with an arrow."""
        pids = {str(child.pid) for child in self.processes.values()}
        while True:
            with open("/proc/locks") as table:
                if len({line.split()[5] for line in table if "->" in line} & pids) >= count:
                    return
            time.sleep(0.001)

    def end(self):
        for pipe, child in zip(self.pipes.values(), self.processes.values(), strict=True):
            if child.is_alive():
                child.kill()
            child.join()
            pipe.close()


def in_the_way(kind, start, end, theirs):
    return kind != F_UNLCK and theirs[0] <= end and start <= theirs[1] and F_WRLCK in (kind, theirs[2])


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(6))
def test_random_histories_go_as_in_the_kernel(tmp_path, seed):
    """Which of several that wait for the same bytes comes first, and which of several blockers the kernel follows to
    look for a cycle, is its own affair: such steps are left out."""
    rng = random.Random(seed)
    owners = (1, 2, 3)
    kernel, ours = Kernel(tmp_path / "file", owners), Ours()
    waits = {}  # owner -> (start, end, kind)
    seen = set()
    try:
        for _ in range(250):
            owner = rng.choice([owner for owner in owners if owner not in waits])
            start, end = sorted((rng.randrange(SIZE), rng.randrange(SIZE)))
            kind = rng.choice((F_UNLCK, F_RDLCK, F_WRLCK))
            choice = rng.random()
            if choice < 0.04:
                kernel.order(owner, "close", 0, 0, F_UNLCK)
                assert kernel.answer(owner) == 0
                ours.close(owner)
            elif choice < 0.2 and kind != F_UNLCK:
                kernel.order(owner, fcntl.F_GETLK, start, end, kind)
                told, _, where, length, pid = kernel.answer(owner)
                assert (told == fcntl.F_UNLCK) == (ours.conflict(owner, start, end, kind) is None)
                if told != fcntl.F_UNLCK:
                    theirs = next(other for other in owners if kernel.processes[other].pid == pid)
                    assert (where, where + length - 1, told) in ours.of(theirs)
            else:
                if any(in_the_way(kind, start, end, entry) for entry in waits.values()):
                    continue
                blockers = {
                    other
                    for other in owners
                    for span in ours.of(other)
                    if other != owner and in_the_way(kind, start, end, span)
                }
                wait = rng.random() < 0.6 and len(blockers) <= 1 and len(waits) < len(owners) - 1
                kernel.order(owner, fcntl.F_SETLKW if wait else fcntl.F_SETLK, start, end, kind)
                status = ours.set(owner, start, end, kind, wait)
                seen.add(status)
                if status == WAITS:
                    waits[owner] = (start, end, kind)
                    kernel.wait_for_waiting(len(waits))
                else:
                    assert kernel.answer(owner) == status
            for waiter, status in ours.ended.items():
                assert kernel.answer(waiter) == status
                del waits[waiter]
            ours.ended.clear()
            assert not [waiter for waiter in waits if kernel.has_answered(waiter)]
        assert {0, WAITS, -errno.EAGAIN} <= seen
    finally:
        kernel.end()


@pytest.mark.slow
def test_the_kernel_refuses_the_same_cycle(tmp_path):
    kernel, ours = Kernel(tmp_path / "file", (1, 2, 3)), Ours()
    try:
        for owner in (1, 2, 3):
            kernel.order(owner, fcntl.F_SETLK, owner, owner, F_WRLCK)
            assert kernel.answer(owner) == ours.set(owner, owner, owner, F_WRLCK, False) == 0
        for owner in (1, 2):
            kernel.order(owner, fcntl.F_SETLKW, owner + 1, owner + 1, F_RDLCK)
            assert ours.set(owner, owner + 1, owner + 1, F_RDLCK, True) == WAITS
        kernel.wait_for_waiting(2)
        kernel.order(3, fcntl.F_SETLKW, 1, 1, F_RDLCK)
        assert kernel.answer(3) == ours.set(3, 1, 1, F_RDLCK, True) == -errno.EDEADLK
        kernel.order(3, "close", 0, 0, F_UNLCK)
        assert kernel.answer(3) == 0
        ours.close(3)
        assert kernel.answer(2) == 0
        assert ours.ended == {2: 0}
        assert not kernel.has_answered(1)
    finally:
        kernel.end()


def test_an_unlock_examines_each_waiting_request_only_a_few_times():
    """The mount serves no other request during that time."""
    ours, count = Ours(), 60
    assert [ours.set(owner, 0, 0, F_WRLCK, True) for owner in range(1, count + 1)] == [0] + [WAITS] * (count - 1)
    with mock.patch.object(RecordTable, "blocker", autospec=True, side_effect=RecordTable.blocker) as blocker:
        ours.close(1)
    assert list(ours.ended.values()) == [0]
    assert blocker.call_count < 4 * count
