"""The system calls of the direct loop."""

import mmap
import os
import socket
import struct
from contextlib import ExitStack, closing, contextmanager

import pytest

from corral.fuse import protocol as p
from corral.fuse.direct.transfers import PAGE, Transfers
from corral.fuse.restart.ledger import STAMP

SLOTS, ROOM = 4, 3 * PAGE


def stamps():
    return memoryview(bytearray(SLOTS * STAMP))


@contextmanager
def connected(disk=-1):
    """Yields the calls, the socket that stands for the kernel, and the eventfd."""
    with ExitStack() as stack:
        kernel, fuse = map(stack.enter_context, socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET))
        fuse.setblocking(False)
        wake = os.eventfd(0)
        stack.callback(os.close, wake)
        try:
            calls = Transfers(memoryview(mmap.mmap(-1, SLOTS * ROOM)), SLOTS, fuse.fileno(), disk, wake, stamps())
        except OSError as error:
            pytest.skip(f"this kernel has no asynchronous I/O: {error}")
        yield stack.enter_context(closing(calls)), kernel, wake


def request_of(opcode, *, size=PAGE, kind=p.READ_LOCK_OWNER, flags=os.O_RDWR, extensions=0, extra=0):
    body = struct.pack("=QQIIQII", 5, 1, size, kind, 0, flags, 0)  # For FSYNC, that offset is the flag of fdatasync.
    body = {p.WRITE: body + bytes(PAGE), p.FSYNC: body[:16]}.get(opcode, body) + bytes(extra)
    return p.HEADER.pack(p.HEADER_SIZE + len(body), opcode, 100, 7, 0, 0, 1, extensions, 0) + body


def test_only_plain_reads_writes_and_data_syncs_are_transfers():
    plain = [p.READ, p.WRITE, p.FSYNC]
    others = [
        *(request_of(opcode, **odd) for opcode in plain for odd in ({"extensions": 1}, {"extra": 1})),
        *(request_of(opcode)[:length] for opcode in plain for length in (20, -1)),
        *(request_of(p.WRITE, flags=flags) for flags in (os.O_APPEND, os.O_SYNC)),
        *(request_of(opcode, size=(1 << 32) - 1) for opcode in (p.READ, p.WRITE)),
        *(request_of(opcode, kind=1) for opcode in (p.READ, p.WRITE)),  # These come from the page cache.
        request_of(p.GETATTR),
    ]
    with connected() as (transfers, kernel, _):
        for request, opcode in (*((request_of(each), each) for each in plain), *((each, 0) for each in others)):
            kernel.send(request)
            assert transfers.receive(0)[1] == opcode, request[: p.HEADER_BUFFER].hex()
            assert transfers.receive(0) is None


def test_every_result_arrives_once_while_the_ring_wraps(tmp_path):
    (tmp_path / "disk").write_bytes(b"".join(bytes([number]) * PAGE for number in range(SLOTS)))
    with (tmp_path / "disk").open("rb") as disk, connected(disk.fileno()) as (transfers, kernel, wake):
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


def test_the_slot_of_a_small_write_can_read_and_write_a_larger_unit(tmp_path):
    (tmp_path / "disk").write_bytes(b"u" * 2 * PAGE + bytes(2 * PAGE))
    with (tmp_path / "disk").open("r+b") as disk, connected(disk.fileno()) as (transfers, kernel, wake):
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


def test_the_end_of_the_connection_is_an_error_of_receive_but_not_of_reply():
    memory, wake = memoryview(mmap.mmap(-1, SLOTS * ROOM)), -1
    with closing(Transfers(memory, SLOTS, -1, -1, wake, stamps())) as transfers:
        with pytest.raises(OSError, match="Bad file descriptor"):
            transfers.receive(0)
        assert transfers.reply(0, 5) is False
