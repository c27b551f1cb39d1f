"""The direct threads beside their twin in Python, and under the sanitizers."""

import ctypes
import errno
import os
import select
import struct
import subprocess
import sys
import threading
import time
from array import array
from contextlib import ExitStack, contextmanager
from pathlib import Path
from random import Random

import pytest

from corral.base.time import FOREVER
from corral.fuse import protocol as p
from corral.gfs.disk.format import BLOCK, SHARED, UNWRITTEN
from corral.ipc.page import marked
from tests.support.engines.direct_threads import SEGMENT, Transfer, TwinThreads
from tests.support.real.stories import until
from tests.support.real.threads_rig import BLOCKS, DATA, FILE, HANDLE, MARK, Rig, content, locked_page
from tests.unit.fuse.in_c import SANITIZER


@pytest.fixture
def rigged(threads_in_c, tmp_path):
    @contextmanager
    def open_rig(slots=40, flags=os.O_RDWR):
        with ExitStack() as stack:
            yield Rig(stack, threads_in_c, tmp_path / "disk", slots, flags)
        assert (tmp_path / "disk").read_bytes() == content(0, BLOCKS * BLOCK), "a write has reached a wrong place"

    return open_rig


def random_call(rng, file, base):
    first, end = sorted(base + rng.randrange(64) for _ in range(2))
    borders = sorted(rng.sample(range(base, base + 64), rng.randrange(2, 9)))
    starts, places = array("Q", borders[:-1]), array("Q", [rng.randrange(1, 300) for _ in borders[1:]])
    flags = rng.choices((0, SHARED, UNWRITTEN), (4, 1, 1), k=len(starts))
    sizes = array("Q", [high - low | flag << 32 for low, high, flag in zip(starts, borders[1:], flags, strict=True)])
    usual = [rng.random() < 0.9 for _ in range(4)]
    calls = {
        12: ("publish", file, first, end, usual[0], starts, places, sizes),
        6: ("allow", file, HANDLE, rng.choice((3, 7, rng.randrange(8)))),
        3: ("permit", usual[0], FOREVER * usual[1], usual[2], 512 if usual[3] else BLOCK),
        2: ("revoke", file, first, min(end, first + 9)),
        1.5: ("take_written",),
        1: ("count_writes", 1, 0),
        0.2: ("remove", file),
    }
    return rng.choices(list(calls.values()), list(calls))[0]


def test_the_threads_and_their_twin_treat_random_requests_alike(rigged):
    rng, served = Random(1), set()
    with rigged() as rig:
        twin = TwinThreads(lambda: 1, lambda: rig.lease[0] == marked(FOREVER, MARK))
        for unique in range(1, 3000):
            file, base = rng.choice((FILE, FILE + 1021)), rng.choice((0, 3 * SEGMENT - 32))
            name, *arguments = random_call(rng, file, base)
            assert getattr(rig.threads, name)(*arguments) == getattr(twin, name)(*arguments)
            leases = (marked(FOREVER, MARK), marked(FOREVER, MARK + 1), marked(1 << 22, MARK), 0)
            rig.lease[0] = rng.choices(leases, (50, 1, 1, 1))[0]
            opcode, handle = rng.choices((p.READ, p.WRITE, p.FSYNC), (8, 8, 1))[0], HANDLE + (rng.random() < 0.05)
            offset = (base + rng.randrange(64)) * BLOCK + rng.choices((0, 512, 100, 1 << 63), (20, 5, 1, 1))[0]
            size = rng.choices((BLOCK, 512, 3 * BLOCK, 0), (9, 3, 3, 1))[0] * (opcode != p.FSYNC)
            is_durable = opcode == p.WRITE and rng.random() < 0.1
            transfer = Transfer(0, 0, file, opcode, handle, offset, size, is_durable)
            place = twin.arrive(transfer)
            rig.send(unique, opcode, offset, size, file=file, handle=handle, flags=os.O_DSYNC * is_durable, place=place)
            if place is None:
                assert rig.take() == unique
            else:
                assert twin.end(transfer, size)
                payload = struct.pack("=II", size, 0) if opcode == p.WRITE else content(place, size)
                assert rig.reply() == (unique, payload)
                served.add((opcode, is_durable))
            usage = rig.threads.take_usage()[0]
            assert [each[:6] for each in usage] == [each[:6] for each in twin.take_usage()[0]]
    assert len(served) == 4


def test_a_failed_transfer_stays_under_way_and_stops_all_replies_until_python_has_it(rigged):
    with rigged(flags=os.O_RDONLY) as rig:
        rig.publish_all()
        rig.send(1, p.WRITE)
        rig.wait(rig.news)
        rig.publish_all()
        rig.send(2, p.READ)
        assert (rig.take(), [bool(each) for each in rig.threads.oldest()]) == (2, [False, True])
        assert rig.threads.revoke(FILE, 2, 3) == []
        ((index, _, file, *_),) = rig.threads.revoke(FILE, 1, 2)
        assert (file, rig.threads.take_results()) == (FILE, ([], [(index, -errno.EBADF)]))
        assert rig.give_back(index) == 1
        rig.publish_all()
        rig.send(3, p.READ)
        assert rig.reply()[0] == 3


def test_no_flush_is_answered_beside_an_error_that_the_loop_has_not_handled(rigged):
    with rigged(flags=os.O_RDWR | os.O_DIRECT) as rig:
        rig.publish_all()
        rig.calls.prepare_unit(0, 1, 1, False)
        rig.calls.submit([0], True)
        rig.wait(rig.news)
        rig.send(1, p.FSYNC)
        ready = rig.wait(rig.requests, rig.kernel)
        if rig.calls.collect() != [(0, -errno.EINVAL)]:
            pytest.skip("this filesystem takes direct reads of any alignment")
        assert (ready, rig.take()) == ([rig.requests], 1)
        rig.send(2, p.FSYNC)
        assert rig.take() == 2
        rig.threads.errors_handled()
        rig.send(3, p.FSYNC)
        assert rig.reply()[0] == 3


def test_other_requests_keep_their_order_when_the_slots_are_full_and_after_a_stop(rigged):
    with rigged(slots=5) as rig:
        for unique in range(1, 31):
            rig.send(unique, p.GETATTR)
        assert [rig.take() for _ in range(10)] == list(range(1, 11))
        rig.threads.stop()
        begun, passed = rig.threads.progress()
        assert passed == 10 <= begun <= 15
        assert [rig.take() for _ in range(begun - passed)] == list(range(11, begun + 1))
        assert (rig.threads.take(), any(rig.rows[:-2])) == (None, False)
        rig.threads.start()
        assert [rig.take() for _ in range(begun, 30)] == list(range(begun + 1, 31))


def test_requests_are_served_while_python_keeps_its_lock(rigged):
    libc, replies = ctypes.PyDLL(None), []  # These calls do not release the interpreter's lock.
    with rigged() as rig:
        rig.publish_all()
        kernel, rig.kernel = rig.kernel, type("Sender", (), {"send": lambda data: libc.write(fd, data, len(data))})
        fd, room = kernel.fileno(), ctypes.create_string_buffer(BLOCK)
        for opcode in (p.READ, p.WRITE, p.FSYNC):
            rig.send(opcode, opcode)
            libc.poll(ctypes.create_string_buffer(struct.pack("=ihh", fd, select.POLLIN, 0)), 1, 60_000)
            replies.append(libc.read(fd, room, BLOCK))
    assert replies == [16 + 512, 24, 16]


def test_each_request_ends_once_beside_revocations_and_stops(rigged):
    rng, count, room = Random(2), 6000, threading.Semaphore(48)
    answered, left, recalled = [], [], set()

    def send(rng):
        for unique in range(1, count + 1):
            room.acquire()
            opcode = rng.choices((p.READ, p.WRITE, p.FSYNC, p.GETATTR), (40, 40, 1, 4))[0]
            size = DATA if opcode == p.WRITE and rng.random() < 0.05 else 512
            rig.send(unique, opcode, (1 + unique % 300) * BLOCK, size, file=FILE + unique % 2)

    with rigged(slots=80) as rig:
        threads, sender = rig.threads, threading.Thread(target=send, args=(Random(3),), daemon=True)
        sender.start()
        while (before := len(answered) + len(left)) < count:
            if rig.kernel in rig.wait():
                unique, data = rig.reply()
                assert len(data) <= 8 or data == content((1 + unique % 300) * BLOCK, 512)
                answered.append(unique)
            file, choice = FILE + rng.randrange(2), rng.random()
            if choice < 0.002:
                threads.stop()
                threads.start()
            taken = threads.remove(file)[0] if choice < 0.05 else threads.revoke(file, 0, 99) if choice < 0.1 else []
            rig.publish_all(file)
            more, results = threads.take_results()
            recalled.update(each[0] for each in taken + more)
            for index, _ in results:
                recalled.remove(index)
                left.append(rig.give_back(index))
            left += [rig.give_back(queued[0]) for queued in iter(threads.take, None)]
            threads.take_usage(), threads.oldest(), threads.take_peaks()
            for _ in range(len(answered) + len(left) - before):
                room.release()
        sender.join()
    assert (sorted(answered + left), recalled) == (list(range(1, count + 1)), set())
    assert len(answered) > count // 4


@pytest.mark.interpreted
@pytest.mark.parametrize("depth", [1, 30])
def test_replies_that_wait_for_a_page_hold_up_nothing_else(rigged, depth):
    """FUSE-41. Each read waits in a thread of its own, or is left to Python."""
    with rigged() as rig:
        rig.publish_all()
        with locked_page() as first:
            for unique in range(first, first + depth):
                rig.send(unique, p.READ)
            until(lambda: rig.threads.stalls()[0], "a reply to wait")
            rig.send(1, p.GETATTR)
            assert rig.take() == 1
            left = []

            def is_idle():
                left.extend(rig.give_back(index) for index, _ in rig.threads.take_results()[1])
                return rig.threads.oldest() == (0, 0)

            until(is_idle, "the file to have no transfer under way")
            assert depth - 3 <= len(left) < depth
            rig.send(2, p.WRITE)
            if rig.wait(rig.kernel, rig.news) == [rig.kernel]:
                assert rig.reply()[0] == 2
            else:
                assert [rig.give_back(index) for index, _ in rig.threads.take_results()[1]] == [2]
            rig.threads.stop()
            rig.threads.close()
            assert rig.threads.stalls()[0]
        answered = [rig.reply()[0] for _ in range(depth - len(left))]
        assert sorted(answered + left) == list(range(first, first + depth))
        until(lambda: rig.threads.stalls() == (0, 0), "the threads to end")


def switches():
    """Returns for each direct thread how often it has left its processor."""
    texts = [path.read_text() for path in sorted(Path("/proc/self/task").glob("*/status"))]
    return [text[text.index("voluntary_ctxt") :] for text in texts if text.startswith("Name:\tdirect\n")]


def test_idle_threads_sleep(rigged):
    with rigged() as rig:
        rig.publish_all()
        for unique in range(1, 100):
            rig.send(unique, p.READ)
            rig.reply()
        for _ in range(100):
            before = switches()
            time.sleep(0.1)
            if switches() == before:
                break
        assert len(before) >= 2
        assert switches() == before


def test_arguments_that_lead_outside_the_memory_are_refused(rigged, threads_in_c):
    with rigged() as rig:
        for name, wrong in {
            "memory": rig.memory[1:],
            "rows": bytearray(),
            "stamp": bytearray(8),
            "lease": b"x",
        }.items():
            with pytest.raises(ValueError, match="wrong size"):
                threads_in_c(**rig.arguments | {name: wrong})
        for index in (0, 40, 1 << 40):
            with pytest.raises(IndexError):
                rig.threads.give_back(index)
        for arrays in ([bytes(8 * 257)] * 3, [bytes(16), bytes(8), bytes(16)]):
            with pytest.raises(ValueError, match="leaf"):
                rig.threads.publish(FILE, 0, 1, True, *arrays)
        rig.threads.close()
        with pytest.raises(OSError, match="Bad file"):
            rig.threads.start()


@pytest.mark.slow
@pytest.mark.interpreted
@pytest.mark.parametrize(("sanitizer", "library"), [("thread", "libtsan.so"), ("address,undefined", "libasan.so")])
@pytest.mark.usefixtures("threads_in_c")
def test_the_c_passes_these_tests_under_a_sanitizer(sanitizer, library):
    path = subprocess.check_output(["cc", f"-print-file-name={library}"], text=True).strip()
    if not os.path.isabs(path):
        pytest.skip(f"the C compiler has no {library}")
    settings = [
        f"LD_PRELOAD={path}",
        f"{SANITIZER}={sanitizer}",
        "TSAN_OPTIONS=halt_on_error=1",
        "ASAN_OPTIONS=detect_leaks=0",
    ]
    program = "import os, pytest; del os.environ['LD_PRELOAD']; raise SystemExit(pytest.main())"
    files = [Path(__file__).with_name(f"test_{name}.py") for name in ("threads", "transfers", "direct")]
    # The sanitizers need fixed addresses, which a newer kernel may give to something else at random.
    command = ["setarch", "-R", "env", *settings, sys.executable, "-c", program, "-xs", "-m", "not slow", *files]
    done = subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
    assert done.returncode == 0, done.stdout
