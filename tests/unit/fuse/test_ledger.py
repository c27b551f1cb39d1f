"""The ledger as a guardian finds it at any moment of a session, and the requests that fail after a failure."""

import asyncio
import errno
import os
import random
import struct
from contextlib import closing

import pytest

from corral.fuse import protocol as p
from corral.fuse import replies, requests
from corral.fuse.errors import LedgerError
from corral.fuse.restart import ledger as ledgers
from corral.fuse.restart import takeover
from corral.fuse.restart.backlog import head_of, read_backlog, write_backlog
from corral.fuse.restart.barred import Barred
from corral.fuse.restart.ledger import DEAD, FLOCKED, RETIRED, Ledger
from corral.fuse.restart.victims import mark_losses
from tests.support.models.memfs import F_WRLCK, MemoryFilesystem
from tests.support.plants.beside import caught_by
from tests.unit.fuse.kernel import Kernel, request


@pytest.fixture
def ledger():
    with closing(Ledger()) as made:
        yield made


def seen_by_guardian(ledger):
    with closing(Ledger(os.dup(ledger.fd))) as found:
        found.load()
        return found


def test_a_table_agrees_with_a_dictionary_also_in_another_process(ledger):
    rng, model = random.Random(1), {}
    for _ in range(3000):
        key = rng.randrange(1, 80)
        if rng.random() < 0.4:
            ledger.nodes.remove(key)
            model.pop(key, None)
        else:
            model[key] = rng.getrandbits(64), rng.getrandbits(64)
            ledger.nodes.put(key, *model[key])
        if rng.random() < 0.02:
            ledger.load()
    assert sorted(seen_by_guardian(ledger).nodes.rows()) == sorted((key, *row) for key, row in model.items())


def test_the_tables_of_release_a85930e_have_kept_their_places(ledger):
    tables = (ledger.requests, ledger.writers, ledger.barred, ledger.handles, ledger.nodes)
    assert [8 * table._first for table in tables] == [8192, 8396800, 9969664, 11542528, 61874176]
    assert (ledgers.VERSION, ledgers.SIZE) == (1, 464527360)


def test_a_full_table_is_marked_and_harms_no_other(ledger):
    for thread in range(1, (1 << 16) + 2):
        ledger.writers.put(thread, 1, 1)
    found = seen_by_guardian(ledger)
    assert (found.words[ledgers.OVERFLOWED], len(found.writers.at), found.barred.rows()) == (1, 1 << 16, [])
    assert found.words[ledger.barred._first] == 0


@pytest.mark.parametrize(("at", "byte", "cause"), [(0, b"x", "damaged"), (8, b"\2", "a newer version")])
def test_a_ledger_that_cannot_be_read_is_refused(ledger, at, byte, cause):
    os.pwrite(ledger.fd, byte, at)
    with pytest.raises(LedgerError, match=cause):
        Ledger(ledger.fd)


async def lock_twice(kernel):
    """Returns a node id, two handles of it, and the request with which the second one waits for the lock."""
    _, created = await kernel.ask(p.CREATE, struct.pack("=IIII", os.O_RDWR, 0o644, 0, 0) + b"f\0")
    node, first = replies.entry_node(created), replies.open_handle(created)
    second = replies.open_handle((await kernel.ask(p.OPEN, struct.pack("=II", os.O_RDONLY, 0), node=node))[1])
    locks = [struct.pack("=QQQQIIII", each, each, 0, 9, F_WRLCK, 0, p.LK_FLOCK, 0) for each in (first, second)]
    assert (await kernel.ask(p.SETLKW, locks[0], node=node))[0] == 0
    waiting = kernel.send(p.SETLKW, locks[1], node=node)
    assert await kernel.silent()
    return node, first, second, request(p.SETLKW, locks[1], node=node, unique=waiting)


def test_the_ledger_has_what_the_kernel_has_and_waits_for():
    async def story():
        async with Kernel(MemoryFilesystem()) as kernel:
            node, first, second, waiting = await lock_twice(kernel)
            last = kernel.send(p.LOOKUP, b"f\0")
            await kernel.answer()
            found = seen_by_guardian(kernel.session.ledger)
            assert set(found.unanswered()) == {head_of(waiting)[2], last}, "FUSE-13"
            assert [(each, lookups) for each, _, lookups in found.nodes.rows()] == [(node, 2)]
            assert found.handles.rows() == [(first, node, os.O_RDWR | FLOCKED), (second, node, os.O_RDONLY)]
            kernel.send(p.RELEASE, struct.pack("=QIIQ", first, 0, p.RELEASE_FLOCK_UNLOCK, first), node=node)
            kernel.send(p.FORGET, struct.pack("=Q", 1), node=node)
            assert [(await kernel.answer())[1] for _ in range(2)] == [0, 0]
            assert await kernel.silent()
            found = seen_by_guardian(kernel.session.ledger)
            assert (found.requests.at, found.nodes.get(node)[1]) == ({}, 1)
            assert found.handles.rows() == [(second, node, FLOCKED)]

    asyncio.run(story())


@caught_by("FUSE-13", test_the_ledger_has_what_the_kernel_has_and_waits_for)
def test_plant_a_waiting_request_is_not_recorded(patch):
    patch.setattr(ledgers.Table, "add", lambda self, key: None)


def test_a_request_that_is_passed_on_keeps_its_bytes_and_gets_no_reply():
    async def story():
        async with Kernel(MemoryFilesystem()) as kernel:
            *_, waiting = await lock_twice(kernel)
            fd = write_backlog(await takeover.pass_on(kernel.session, lambda _future: False))
            assert read_backlog(fd) == [waiting]
            os.ftruncate(fd, len(waiting) - 1)
            assert read_backlog(fd) == []
            os.close(fd)
            with pytest.raises(BlockingIOError):
                kernel.socket.recv(100)
            kernel.session.device.close()

    asyncio.run(story())


class Adding(MemoryFilesystem):
    """Has added the first of the requested journals, and waits for the gate of the changes."""

    async def add_journals(self, _count):
        await asyncio.Event().wait()


def test_a_command_that_must_not_run_twice_gets_an_error_and_is_not_passed_on():
    async def story():
        async with Kernel(Adding()) as kernel:
            kernel.send(p.IOCTL, struct.pack("=QIIQII", 1, 0, p.IOCTL_ADD_JOURNALS, 2, 0, 0))
            assert await kernel.silent()
            assert kernel.session.requests.runs_command
            assert await takeover.pass_on(kernel.session, lambda _future: False) == [], "RESTART-24"
            assert struct.unpack_from("=Ii", kernel.socket.recv(100))[1] == -errno.EBUSY
            kernel.session.device.close()

    asyncio.run(story())


@caught_by("RESTART-24", test_a_command_that_must_not_run_twice_gets_an_error_and_is_not_passed_on)
def test_plant_every_ioctl_is_repeated(patch):
    patch.setattr(requests, "_ONLY_ONCE", frozenset())


def test_a_session_goes_on_if_its_hand_over_is_called_off():
    class Making(MemoryFilesystem):
        async def unlink(self, *_arguments):
            await asyncio.Event().wait()

    async def story():
        async with Kernel(Making()) as kernel:
            kernel.send(p.UNLINK, b"file\0")
            assert await kernel.silent()
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(takeover.pass_on(kernel.session, lambda _future: False), 0.01)
            assert (await kernel.ask(p.STATFS))[0] == 0, "RESTART-22"

    asyncio.run(story())


def test_only_files_that_could_be_written_or_had_a_lock_are_dead(ledger):
    for number, flags in enumerate((os.O_RDONLY, os.O_RDONLY | FLOCKED, os.O_WRONLY, os.O_RDWR), 1):
        ledger.nodes.put(10 + number, 7, 1)
        ledger.handles.put(number, 10 + number, flags)
    assert mark_losses(ledger) == ({13, 14}, {12}, {14})
    assert [handle for handle, _, flags in ledger.handles.rows() if flags & DEAD] == [2, 3, 4]
    assert [node for node, generation, _ in ledger.nodes.rows() if generation == RETIRED] == [14]
    assert mark_losses(ledger) == (set(), set(), set())
    refuses = Barred(ledger, kills=False).refuses
    assert [refuses(p.FSYNC, 0, (handle, 0, 0)) for handle in (1, 2, 3)] == [False, True, True]
    assert refuses(p.SETATTR, 0, (p.FATTR_FH, 0, 3))
    assert not refuses(p.RELEASE, 0, (3, 0, 0, 0))
