"""A wrong argument raises an error at the call: no lock is lost, and no caller waits for an answer."""

import asyncio
import sys
from types import SimpleNamespace

import pytest

import corral
from corral.api.dlm import Request
from corral.client.locks import SocketBackend
from corral.cluster import Cluster
from corral.dlm.modes import EINVAL, ENOTCONN
from corral.ipc.control import TO_LOCK_SERVICE

MODE = "a lock mode is|int object expected"  # the second one comes from compiled code


@pytest.mark.parametrize("value", [5, [1], bytearray(b"changes later")])
def test_a_value_that_is_not_bytes_is_refused_and_the_lock_stays(value):
    async def story():
        async with corral.local() as cluster:
            space = await cluster.lockspace("arguments")
            async with space.lock("a", corral.EX) as held:
                for change in (held.unlock, lambda value: held.convert(corral.NL, value=value)):
                    with pytest.raises(TypeError, match=f"bytes.* {type(value).__name__}"):  # or mypyc's wording
                        await change(value=value)
                assert held.mode == corral.EX
                await held.unlock(value=b"right")
            async with space.lock("a", corral.EX, timeout=60) as held:
                assert held.value_valid

    asyncio.run(story())


def test_a_timeout_beyond_the_range_is_no_timeout():
    async def story():
        async with corral.local() as cluster:
            space = await cluster.lockspace("arguments")
            for timeout in (sys.maxsize, float("inf")):
                async with space.lock("a", corral.EX, timeout=timeout):
                    pass
            with pytest.raises(ValueError, match="above zero"):
                await space.lock("a", corral.EX, timeout=float("nan"))

    asyncio.run(story())


def test_the_last_moment_of_a_timeout_is_still_a_timeout():
    async def story():
        async with corral.local() as cluster, asyncio.timeout(60):
            space = await cluster.lockspace("arguments")
            async with space.lock("a", corral.EX), space.lock("b", corral.PR), space.lock("b", corral.PR) as held:
                for waiting in (space.lock("a", timeout=1e-10), held.convert(corral.EX, timeout=1e-10)):
                    with pytest.raises(corral.TimedOut):
                        await waiting

    asyncio.run(story())


def test_a_request_that_fits_no_message_completes_as_invalid_and_the_others_continue():
    async def story():
        sent, ends = [], []
        loop = asyncio.get_running_loop()
        world = SimpleNamespace(future=loop.create_future, at_turn_end=ends.append)
        backend = SocketBackend(world, "arguments", 32)
        backend._end, backend._is_open = SimpleNamespace(write=sent.extend), True
        heard = []
        handles = backend.submit(
            [Request("lock", b"a", owner=owner) for owner in (1, 2**70, 3)],
            lambda handle, completion: heard.append((handle, completion.status)),
        )
        ends.pop()()
        assert heard == [(handles[1], EINVAL)]
        told = [request.owner for message in sent for _, _, request in TO_LOCK_SERVICE.decode(message).requests]
        assert told == [1, 3]

    asyncio.run(story())


@pytest.mark.parametrize("asks", ["lock", "submit"])
def test_a_callback_that_fails_is_reported_and_the_others_are_still_called(asks):
    """The second reader keeps its lock until another client requests it."""

    async def story():
        said = []
        asyncio.get_running_loop().set_exception_handler(lambda _loop, context: said.append(context))

        def fails(*_):
            raise KeyError("a mistake")

        async with corral.local() as cluster:
            space = await cluster.lockspace("arguments")
            if asks == "lock":
                held = await space.lock("a", corral.PR, on_block=fails)
            else:
                (handle,) = space.submit([Request("lock", b"a", corral.PR)], None, fails)
            async with space.lock("a", corral.PR, keep=True):
                pass
            writer = asyncio.ensure_future(space.lock("a", corral.EX, timeout=60)._acquire())
            await asyncio.sleep(0.01)
            if asks == "lock":
                await held.unlock()
            else:
                space.submit([Request("unlock", lock=handle)], fails)
            await writer
        assert {type(context["exception"]) for context in said} == {KeyError}
        assert "arguments" in said[0]["message"]

    asyncio.run(story())


@pytest.mark.parametrize(
    "wrong",
    [
        Request("lock", "text"),
        Request("lock", b"a", 5.0),
        Request("lock", b"a", True),
        Request("lock", b"a", flags="VALBLK"),
        Request("lock", b"a", value="text"),
        Request("lock", b"a", range=(1, 2, 3)),
        Request("lock", b"a", range=(1, "end")),
        Request(7, b"a"),
        Request("unlock", lock=None),
        Request("lock", b"a", timeout_ns=0.5),
    ],
    ids=str,
)
def test_a_field_of_a_wrong_type_is_refused_before_any_request_is_sent(wrong):
    async def story():
        async with corral.local() as cluster:
            space = await cluster.lockspace("arguments")
            heard = []
            with pytest.raises(TypeError, match=f"{wrong.op}: "):
                space.submit([Request("lock", b"b"), wrong], lambda *told: heard.append(told))
            await asyncio.sleep(0.001)
            assert heard == []

    asyncio.run(story())


def test_names_modes_and_flags_of_wrong_types_are_refused():
    async def story():
        async with corral.local() as cluster:
            space = await cluster.lockspace("arguments")
            for wrong in (("a", "b"), 5, bytearray(b"a")):
                with pytest.raises(TypeError):
                    space.lock(wrong)
            async with space.lock("a", keep=True) as held:
                with pytest.raises(TypeError, match=MODE):
                    await space.lock("a", 5.0, wait=False)  # equal to the mode of the kept lock
                with pytest.raises(TypeError, match=MODE):
                    await held.convert(3.0)
                await held.convert(corral.PR)

    asyncio.run(story())


def test_submitted_requests_complete_when_the_lockspace_is_lost():
    async def story():
        async with corral.local() as cluster:
            space = await cluster.lockspace("arguments")
            await space.lock("a")
            heard = []
            submitted = space.submit(
                [Request("lock", b"a", corral.EX), Request("lock", b"b"), Request("lock", b"a", corral.PR)],
                lambda handle, completion: heard.append((handle, completion.status)),
            )
            await asyncio.sleep(0.01)
            await space.close()
            await asyncio.sleep(0)
            first, second, third = submitted
            assert heard == [(second, 0), (first, ENOTCONN), (third, ENOTCONN)]
            assert space.submitted == {}

    asyncio.run(story())


@pytest.mark.parametrize(("name", "size"), [(5, 32), (b"orders", 32), ("orders", "32")])
def test_wrong_types_for_a_lockspace_raise_here_and_do_not_break_the_connection(name, size):
    with pytest.raises(TypeError, match=r"the name of a lockspace is a str|value_size is an int"):
        asyncio.run(Cluster("/nowhere").lockspace(name, value_size=size))
