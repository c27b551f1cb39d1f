"""The direct threads between a socket that stands for /dev/fuse and a real file, beside their twin in Python."""

import ctypes
import errno
import mmap
import os
import select
import socket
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
from corral.fuse.direct.table import MAY_FLUSH, MAY_WRITE
from corral.fuse.direct.transfers import PAGE
from corral.fuse.restart.ledger import STAMP
from corral.gfs.disk.format import BLOCK, SHARED, UNWRITTEN
from corral.ipc.page import marked
from tests.support.engines.direct_threads import SEGMENT, Transfer, TwinThreads
from tests.unit.fuse.in_c import SANITIZER

FILE, HANDLE, MARK, BLOCKS = 7, 5, 3, 400
DATA = 128 << 10


class Rig:
    """Each sector of the disk begins with its own offset, and the writes keep it so."""

    def __init__(self, stack, make, path, slots, flags):
        path.write_bytes(content(0, BLOCKS * BLOCK))
        self.kernel, fuse = map(stack.enter_context, socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET))
        self.kernel.settimeout(60)
        fuse.setblocking(False)
        disk, self.requests, self.news = os.open(path, flags), *(os.eventfd(0, os.EFD_NONBLOCK) for _ in range(2))
        for fd in (disk, self.requests, self.news):
            stack.callback(os.close, fd)
        self.memory = memoryview(mmap.mmap(-1, slots * (PAGE + DATA), flags=mmap.MAP_PRIVATE))
        self.rows, self.lease = array("Q", [0] * (slots + 1)), array("Q", [marked(FOREVER, MARK)])
        self.arguments = {
            "memory": self.memory, "first": 0, "large": 2, "stamp": bytearray(STAMP), "rows": self.rows,
            "lease": self.lease, "mark": MARK, "fuse": fuse.fileno(), "disk": disk, "requests": self.requests,
            "news": self.news, "parallel": 4, "polls": True,
        }  # fmt: skip
        try:
            self.threads = make(**self.arguments)
        except OSError as error:
            pytest.skip(f"this kernel has no asynchronous I/O: {error}")
        stack.callback(self.threads.close)
        self.threads.start()

    def publish_all(self, file=FILE):
        """Gives a file all blocks of the disk but the first, each at its own place."""
        self.threads.permit(1, FOREVER, True, 512)
        self.threads.allow(file, HANDLE, MAY_WRITE | MAY_FLUSH)
        self.threads.publish(file, 0, BLOCKS, True, array("Q", [1]), array("Q", [1]), array("Q", [BLOCKS - 1]))

    def send(self, unique, opcode, offset=BLOCK, size=512, *, file=FILE, handle=HANDLE, flags=0, place=None):
        body = struct.pack("=QQIIQII", handle, offset, size, p.READ_LOCK_OWNER, 0, flags, 0)
        if opcode == p.FSYNC:
            body = struct.pack("=QII", handle, p.FSYNC_DATA_ONLY, 0)
        elif opcode == p.WRITE:
            body += content(offset if place is None else place, size)
        self.kernel.send(p.HEADER.pack(p.HEADER_SIZE + len(body), opcode, unique, file, 0, 0, 1, 0, 0) + body)

    def wait(self, *sources):
        ready = select.select(sources or [self.kernel, self.requests, self.news], [], [], 60)[0]
        assert ready, "the threads do nothing"
        return ready

    def reply(self):
        reply = self.kernel.recv(2 * DATA)
        length, error, unique = struct.unpack_from("=IiQ", reply)
        assert (length, error) == (len(reply), 0)
        return unique, reply[16:]

    def take(self):
        """Returns the number of the next queued request."""
        while (queued := self.threads.take()) is None:
            assert self.wait(self.requests, self.kernel) == [self.requests], "the threads have answered it"
        return self.give_back(queued[0])

    def give_back(self, index):
        unique = p.HEADER.unpack_from(self.memory, index * (PAGE + DATA) + PAGE - p.HEADER_BUFFER)[2]
        assert self.rows[index] == unique, "FUSE-13"
        self.threads.give_back(index)
        assert self.rows[-1] == unique, "FUSE-13"
        return unique


def content(offset, size):
    return b"".join((at % 2**64).to_bytes(512, "little") for at in range(offset, offset + size, 512))[:size]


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


def test_other_requests_keep_their_order_when_the_slots_are_full_and_after_a_stop(rigged):
    with rigged(slots=5) as rig:
        for unique in range(1, 31):
            rig.send(unique, p.GETATTR)
        assert [rig.take() for _ in range(10)] == list(range(1, 11))
        rig.threads.stop()
        begun, passed = rig.threads.progress()
        assert passed == 10 <= begun <= 15
        assert [rig.take() for _ in range(begun - passed)] == list(range(11, begun + 1))
        assert (rig.threads.take(), any(rig.rows[:-1])) == (None, False)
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
