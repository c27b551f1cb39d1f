"""The C form of the direct loop's system calls beside its reference in Python."""

import mmap
import os
import socket
import struct
from contextlib import ExitStack, closing, contextmanager
from random import Random

import pytest

from corral.fuse import protocol as p
from corral.fuse.direct.transfers import PAGE, Transfers
from corral.fuse.restart.ledger import STAMP
from tests.support.forms import sized

SLOTS, ROOM = 4, 3 * PAGE


def stamps():
    return memoryview(bytearray(SLOTS * STAMP))


@contextmanager
def connected(make, disk=-1):
    """Yields the calls, the socket that stands for the kernel, and the eventfd."""
    with ExitStack() as stack:
        kernel, fuse = map(stack.enter_context, socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET))
        fuse.setblocking(False)
        wake = os.eventfd(0)
        stack.callback(os.close, wake)
        try:
            calls = make(memoryview(mmap.mmap(-1, SLOTS * ROOM)), SLOTS, fuse.fileno(), disk, wake, stamps())
        except OSError as error:
            pytest.skip(f"this kernel has no asynchronous I/O: {error}")
        yield stack.enter_context(closing(calls)), kernel, wake


def random_request(rng):
    """Returns a request of which each field is seldom unusual."""

    def mostly(usual, *others):
        return usual if rng.random() < 0.85 else rng.choice(others)

    opcode, size = rng.choice((p.READ, p.WRITE, p.FSYNC, p.GETATTR)), mostly(PAGE, 0, 1, 2 * PAGE, 2 * PAGE + 1)
    handle, offset = rng.getrandbits(rng.choice((8, 64))), rng.getrandbits(rng.choice((16, 64)))
    kind, flags = mostly(p.READ_LOCK_OWNER, 0, 1, 3), mostly(os.O_RDWR, os.O_APPEND, os.O_DSYNC, os.O_SYNC)
    body = struct.pack("=QQIIQII", handle, offset, mostly(size, (1 << 32) - 1, (1 << 32) - 80), kind, 0, flags, 0)
    body = {p.WRITE: body + bytes(size), p.FSYNC: body[:16]}.get(opcode, body)
    body = mostly(body, body[:-1], body + b"\0", b"", body[:16])
    length = mostly(p.HEADER_SIZE + len(body), 0, p.HEADER_BUFFER)
    request = p.HEADER.pack(length, opcode, rng.getrandbits(64), 7, 0, 0, 1, mostly(0, 1), 0) + body
    return mostly(request, request[:20])


def test_both_forms_read_and_answer_every_request_alike(calls_in_c):
    rng, opcodes = Random(1), set()
    with connected(Transfers) as reference, connected(calls_in_c) as compiled:
        for _ in range(sized(1500, 5000)):
            request, index, error = random_request(rng), rng.randrange(SLOTS), rng.choice((0, 0, 5))
            outcomes = []
            for calls, kernel, _ in (reference, compiled):
                kernel.send(request)
                received = calls.receive(index)
                outcomes.append((received, received[1] and calls.reply(index, error) and kernel.recv(ROOM)))
                assert calls.receive(index) is None
            assert outcomes[0] == outcomes[1], request[: p.HEADER_BUFFER].hex()
            opcodes.add(received[1])
    assert opcodes == {0, p.READ, p.WRITE, p.FSYNC}


def test_every_result_arrives_once_while_the_ring_wraps(calls, tmp_path):
    (tmp_path / "disk").write_bytes(b"".join(bytes([number]) * PAGE for number in range(SLOTS)))
    with (tmp_path / "disk").open("rb") as disk, connected(calls, disk.fileno()) as (transfers, kernel, wake):
        indexes, body = list(range(SLOTS)), struct.pack("=QQIIQII", 5, 0, PAGE, p.READ_LOCK_OWNER, 0, 0, 0)
        for index in indexes:
            kernel.send(p.HEADER.pack(p.HEADER_BUFFER, p.READ, 100 + index, 7, 0, 0, 1, 0, 0) + body)
            transfers.receive(index)
            transfers.prepare(index, index * PAGE)
        for _ in range(2000):
            assert transfers.submit(indexes, True) == []
            results = []
            while len(results) < SLOTS:
                os.eventfd_read(wake)
                results += transfers.collect()
            assert sorted(results) == [(index, PAGE) for index in indexes]
        transfers.reply(3, 0)
        assert kernel.recv(ROOM) == struct.pack("=IiQ", 16 + PAGE, 0, 103) + b"\3" * PAGE


def test_the_slot_of_a_small_write_can_read_and_write_a_larger_unit(calls, tmp_path):
    (tmp_path / "disk").write_bytes(b"u" * 2 * PAGE + bytes(2 * PAGE))
    with (tmp_path / "disk").open("r+b") as disk, connected(calls, disk.fileno()) as (transfers, kernel, wake):
        body = struct.pack("=QQIIQII", 5, 0, 512, 0, 0, 0, 0) + b"w" * 512
        kernel.send(p.HEADER.pack(p.HEADER_SIZE + len(body), p.WRITE, 100, 7, 0, 0, 1, 0, 0) + body)
        transfers.receive(0)
        for place, writes in ((0, False), (2 * PAGE, True)):
            transfers.prepare_unit(0, place, 2 * PAGE, writes)
            assert transfers.submit([0], True) == []
            os.eventfd_read(wake)
            assert transfers.collect() == [(0, 2 * PAGE)]
        transfers.reply(0, 0)
        assert kernel.recv(ROOM) == struct.pack("=IiQII", 24, 0, 100, 512, 0)
        for size in (-1, 2 * PAGE + 1):
            with pytest.raises(ValueError, match="does not fit"):
                transfers.prepare_unit(0, 0, size, False)
    assert (tmp_path / "disk").read_bytes() == b"u" * 4 * PAGE


def test_the_end_of_the_connection_is_an_error_of_receive_but_not_of_reply(calls):
    memory, wake = memoryview(mmap.mmap(-1, SLOTS * ROOM)), -1
    with closing(calls(memory, SLOTS, -1, -1, wake, stamps())) as transfers:
        with pytest.raises(OSError, match="Bad file descriptor"):
            transfers.receive(0)
        assert transfers.reply(0, 5) is False


def test_the_c_form_refuses_arguments_that_lead_outside_its_memory(calls_in_c):
    memory = memoryview(mmap.mmap(-1, SLOTS * ROOM))
    for wrong, slots in ((memory, 0), (memory, 5), (memory, 1 << 40), (memory[1:], 1), (memory[:PAGE], 1)):
        with pytest.raises(ValueError, match="whole pages"):
            calls_in_c(wrong, slots, -1, -1, -1, stamps())
    with pytest.raises(IndexError, match="no stamp"):
        calls_in_c(memory, SLOTS, -1, -1, -1, stamps()[1:]).receive(SLOTS - 1)
    with connected(calls_in_c) as (transfers, _, _):
        for index in (-1, SLOTS):
            with pytest.raises(IndexError):
                transfers.submit([index], True)
        with pytest.raises(TypeError):
            transfers.submit([0] * (SLOTS + 1), True)
        transfers.close()
        assert transfers.collect() == []
        with pytest.raises(IndexError):
            transfers.receive(0)
