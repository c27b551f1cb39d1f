"""The guarantees of each `Transport` (api/transport.py), the sockets below corral's network.

`maker(node)` gives a `Machine`. `installed` makes one from the name of a provider. Guarantees that not every
implementation or test environment has:

REFUSAL   a connection to another machine is refused if no process listens there
CUTS      the test can cut a machine off. Needs `Machine.cut`
"""

import asyncio
import errno
import os
import socket
import time
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import AbstractAsyncContextManager, asynccontextmanager, closing, suppress
from typing import Any, Final, NamedTuple, NoReturn

from corral.api.transport import Bound, Datagrams, Listening, Transport
from corral.base.endpoints import port_of
from corral.real.net.transports.chosen import ChosenTransport
from corral.testing.suite import Check, Maker

REFUSAL: Final = "refusals from other machines"
CUTS: Final = "a network that can be cut"

SECONDS: Final = 20.0  # for each step
SILENCE_SECONDS: Final = 2.0  # An attempt without an answer is given up after this time.
CUT_SECONDS: Final = 7.0  # A network may change its answer when it has noticed the cut.
BLOCKED_SECONDS: Final = 2.0  # A call that takes longer has blocked.
POLL_SECONDS: Final = 0.01
INVALID: Final = ("", "no-port", ":7400", "host:70000", "::1:7400", "\udcff:7400")


def _not_given() -> NoReturn:
    raise AssertionError("this check calls a function that the maker has not given to Machine, see its needs")


class Machine(NamedTuple):
    """A transport under test, and a host at which it can listen. Within `async with cut()`, the machine is cut off from
    the others, and its processes go on."""

    transport: Transport
    host: str
    cut: Callable[[], AbstractAsyncContextManager[None]] = _not_given


@asynccontextmanager
async def installed(name: str, host: str, settings: Mapping[str, Any] | None = None) -> AsyncIterator[Machine]:
    """Loads a provider as corrald does. `settings` is the table `[comm.settings]`."""
    with closing(ChosenTransport(name, settings or {}, lambda _topic, _sentence: None).provider) as transport:
        yield Machine(transport, host)


async def _poll(attempt: Callable[[], Any], promise: str) -> Any:
    """Returns the first result that is not None."""
    deadline = time.monotonic() + SECONDS
    while (result := attempt()) is None:
        assert time.monotonic() < deadline, f"{promise}: not within {SECONDS:g} s"
        await asyncio.sleep(POLL_SECONDS)
    return result


def _from_any(bound: Bound, take: Callable[[socket.socket], Any]) -> Any:
    for sock in bound.sockets:
        assert not sock.getblocking(), "a bound socket is blocking"
        with suppress(BlockingIOError):
            return take(sock)
    return None


async def _dial(caller: Machine, address: str) -> socket.socket:
    """Connects, and tries again after a failure, because another machine may learn of a new address a moment later."""
    deadline = time.monotonic() + SECONDS
    while True:
        try:
            return await caller.transport.connect(address, "")
        except ConnectionRefusedError:
            raise AssertionError(f"a connection to {address} is refused, although a process listens there") from None
        except OSError as error:
            if time.monotonic() >= deadline:
                raise AssertionError(f"no connection to {address} within {SECONDS:g} s: {error}") from None
        await asyncio.sleep(POLL_SECONDS)


@asynccontextmanager
async def _connection(
    caller: Machine, callee: Machine, listening: Listening
) -> AsyncIterator[tuple[socket.socket, socket.socket]]:
    """Gives the caller's end and the callee's."""
    dialed, (accepted, _) = await asyncio.gather(
        _dial(caller, listening.address), _poll(lambda: _from_any(listening, listening.accept), "a call is accepted")
    )
    accepted.setblocking(False)
    try:
        assert not dialed.getblocking(), "a connected socket is blocking"
        yield dialed, accepted
    finally:
        for machine, sock in ((caller, dialed), (callee, accepted)):
            if sock.fileno() >= 0:
                machine.transport.hang_up(sock)


async def _carries(sender: socket.socket, receiver: socket.socket, content: bytes) -> None:
    loop = asyncio.get_running_loop()

    async def receive() -> bytes:
        received = bytearray()
        while len(received) < len(content) and (part := await loop.sock_recv(receiver, 1 << 16)):
            received += part
        return bytes(received)

    _, received = await asyncio.gather(loop.sock_sendall(sender, content), receive())
    assert received == content, "a connection has lost, changed or reordered bytes"


async def _failure(caller: Machine, address: str) -> OSError:
    try:
        async with asyncio.timeout(SILENCE_SECONDS):
            sock = await caller.transport.connect(address, "")
    except OSError as error:  # TimeoutError is one.
        return error
    caller.transport.hang_up(sock)
    raise AssertionError(f"a connection to {address!r} is made, although no listener can be reached there")


async def _passes(sender: Datagrams, address: str, receiver: Datagrams, payload: bytes) -> str:
    """Sends the datagram until it arrives. Returns the address of the sender as the receiver sees it."""

    def attempt() -> Any:
        if (way := sender.way_to(address)) is not None:
            with suppress(OSError):
                way[0].sendto(payload, way[1])
        return _from_any(receiver, lambda sock: sock.recvfrom(1 << 16))

    received, name = await _poll(attempt, f"a datagram to {address} arrives")
    assert received == payload, "a datagram was changed, cut or joined with another"
    return receiver.address_of(name)


async def bytes_arrive_in_order_until_the_peer_hangs_up(maker: Maker) -> None:
    async with maker(1) as one, maker(2) as two:
        with closing(await one.transport.listen(f"{one.host}:0", ())) as listening:
            async with _connection(two, one, listening) as (dialed, accepted):
                await _carries(dialed, accepted, os.urandom(2 << 20))
                await _carries(accepted, dialed, os.urandom(2 << 20))
                two.transport.hang_up(dialed)
                with suppress(ConnectionError):
                    assert await asyncio.get_running_loop().sock_recv(accepted, 1) == b"", "bytes follow the end"


async def an_address_has_one_listener_until_that_closes(maker: Maker) -> None:
    async with maker(1) as first, maker(1) as second:
        for bind in ("listen", "datagrams"):
            with closing(await getattr(first.transport, bind)(f"{first.host}:0", ())) as bound:
                address = bound.address
                assert port_of(address), "port 0 is not replaced by the chosen port"
                with closing(await getattr(second.transport, bind)(f"{second.host}:0", ())) as other:
                    assert other.address != address, "port 0 has chosen a port that is in use"
                try:
                    (await getattr(second.transport, bind)(address, ())).close()
                except OSError as error:
                    found = error.errno
                else:
                    found = None
                assert found == errno.EADDRINUSE, f"a second `{bind}` at {address} does not raise EADDRINUSE"
            (await getattr(second.transport, bind)(address, ())).close()


async def a_connection_outlives_its_listener(maker: Maker) -> None:
    async with maker(1) as one, maker(2) as two:
        listening = await one.transport.listen(f"{one.host}:0", ())
        async with _connection(two, one, listening) as (dialed, accepted):
            listening.close()
            await _failure(two, listening.address)
            await _carries(dialed, accepted, b"still here")


async def an_address_without_a_listener_refuses(maker: Maker) -> None:
    async with maker(1) as one, maker(2) as two:
        with closing(await one.transport.listen(f"{one.host}:0", ())) as listening:
            address = listening.address
        error = await _failure(two, address)
        assert isinstance(error, ConnectionRefusedError), f"a closed address gives {error!r} instead of a refusal"


async def a_machine_that_is_cut_off_does_not_refuse(maker: Maker) -> None:
    async with maker(1) as one, maker(2) as two:
        with closing(await one.transport.listen(f"{one.host}:0", ())) as listening:
            async with _connection(two, one, listening), one.cut():
                end = time.monotonic() + CUT_SECONDS
                while time.monotonic() < end:
                    error = await _failure(two, listening.address)
                    assert not isinstance(error, ConnectionRefusedError), "a live process is reported as gone"
                    await asyncio.sleep(10 * POLL_SECONDS)


async def hanging_up_does_not_wait_for_a_peer_that_does_not_read(maker: Maker) -> None:
    async with maker(1) as one, maker(2) as two:
        with closing(await one.transport.listen(f"{one.host}:0", ())) as listening:
            async with _connection(two, one, listening) as (dialed, _):
                for _ in range(3):  # Buffers on the way take more after a pause.
                    with suppress(BlockingIOError):
                        while True:
                            dialed.send(bytes(1 << 16))
                    await asyncio.sleep(10 * POLL_SECONDS)
                begun = time.monotonic()
                two.transport.hang_up(dialed)
                assert time.monotonic() - begun < BLOCKED_SECONDS, "`hang_up` blocks the event loop"
                assert dialed.fileno() < 0, "`hang_up` leaves the socket open"


async def a_datagram_arrives_whole_and_can_be_answered(maker: Maker) -> None:
    async with maker(1) as one, maker(2) as two:
        with (
            closing(await one.transport.listen(f"{one.host}:0", ())) as listening,
            closing(await one.transport.datagrams(listening.address, ())) as here,
            closing(await two.transport.datagrams(f"{two.host}:0", ())) as there,
        ):
            sender = await _passes(there, listening.address, here, os.urandom(1200))
            await _passes(here, sender, there, b"answer")


async def an_invalid_address_is_an_error_and_no_refusal(maker: Maker) -> None:
    async with maker(1) as one:
        with closing(await one.transport.datagrams(f"{one.host}:0", ())) as datagrams:
            for address in INVALID:
                assert not isinstance(await _failure(one, address), ConnectionRefusedError), f"{address!r} refuses"
                assert datagrams.way_to(address) is None, f"there is a way to {address!r}"
                with suppress(OSError), closing(await one.transport.listen(address, ())):
                    raise AssertionError(f"the transport listens at {address!r}")


CHECKS: Final = (
    Check(bytes_arrive_in_order_until_the_peer_hangs_up),
    Check(an_address_has_one_listener_until_that_closes),
    Check(a_connection_outlives_its_listener),
    Check(an_address_without_a_listener_refuses, {REFUSAL}),
    Check(a_machine_that_is_cut_off_does_not_refuse, {CUTS}),
    Check(hanging_up_does_not_wait_for_a_peer_that_does_not_read),
    Check(a_datagram_arrives_whole_and_can_be_answered),
    Check(an_invalid_address_is_an_error_and_no_refusal),
)
