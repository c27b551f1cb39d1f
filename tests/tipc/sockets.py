"""Runs in the guest: the suite for transports between its nodes, and the checks that only TIPC needs."""

import asyncio
import errno
import socket
import tempfile
from collections.abc import AsyncIterator, Callable, Collection
from contextlib import asynccontextmanager, closing, suppress
from pathlib import Path
from typing import Any
from unittest import mock

import uvloop

from corral.real.net.transports import tipc
from corral.testing import Check, Lacking
from corral.testing import transport as suite
from corral.testing.suite import Maker
from tests.support.real.worlds import Acceptor, Bench, Recorder, eventually, node_certificate, on_loop
from tests.tipc.namespaces import cut_off, on_node

ETH_P_ALL = 3
SO_RCVBUFFORCE = 33
SECRET = b"a secret of the cluster"


class OnNode:
    """A transport or a network, which makes its sockets in the namespace of a node."""

    def __init__(self, inner: Any, node: int) -> None:
        self._inner, self._node = inner, node

    def __getattr__(self, name: str) -> Any:
        method = getattr(self._inner, name)

        async def call(*arguments: Any) -> Any:
            with on_node(self._node):
                return await method(*arguments)

        return call if name in ("listen", "connect", "datagrams") else method


def machines(name: str, host: str) -> Maker:
    @asynccontextmanager
    async def maker(node: int) -> AsyncIterator[suite.Machine]:
        @asynccontextmanager
        async def cut() -> AsyncIterator[None]:
            with cut_off(node):
                yield

        async with suite.installed(name, host.format(node)) as machine:
            yield suite.Machine(OnNode(machine.transport, node), machine.host, cut)

    return maker


def run_suite(title: str, maker: Maker, lacks: Collection[str]) -> None:
    for check in suite.CHECKS:
        try:
            check.run(maker, lacks=lacks, run=uvloop.run)
        except Lacking as skipped:
            print(f"{title}: skipped {skipped}")
        else:
            print(f"{title}: {check}")


def require_caught(promise: Callable[..., Any], name: str, bug: Callable[..., Any]) -> None:
    """The check must fail while `bug` replaces the function `name` of the transport."""
    with mock.patch.object(tipc, name, bug):
        try:
            Check(promise).run(machines("tipc", "node{}"), run=uvloop.run)
        except AssertionError as error:
            print(f"the planted bug in {name} is caught: {error}")
            return
    raise AssertionError(f"{promise.__name__} passes with a bug in {name}")


async def error_of(attempt: Any) -> OSError:
    try:
        await attempt
    except OSError as error:
        return error
    raise AssertionError("the attempt has succeeded")


def network_of(bench: Bench, node: int, *, authority: int = 0, realm: str = "") -> Any:
    network = bench.world(identity=node_certificate(node, serial=authority)).network
    network.use("tipc", {"realm": realm})
    return OnNode(network, node)


async def reach(network: Any, address: str, node: int) -> Any:
    while True:
        with suppress(OSError):
            return await network.connect(address, node, Recorder())
        await asyncio.sleep(0.05)


async def the_wire_has_no_clear_text_of_a_connection(bench: Bench) -> None:
    one, two, acceptor, heard = network_of(bench, 1), network_of(bench, 2), Acceptor(), []
    await one.datagrams("node1:7400", lambda _sender, payload: heard.append(payload))
    await one.listen("node1:7400", acceptor)
    with socket.socket(socket.AF_PACKET, socket.SOCK_RAW | socket.SOCK_NONBLOCK) as tap:
        tap.setsockopt(socket.SOL_SOCKET, SO_RCVBUFFORCE, 8 << 20)
        tap.bind(("port1", ETH_P_ALL))
        (await reach(two, "node1:7400", 1)).send([SECRET * 1000])
        assert await acceptor.handlers[0].wait_messages(1) == [SECRET * 1000]
        (await two.datagrams("node2:7400", lambda *_: None)).send("node1:7400", b"an unsealed datagram")
        await eventually(lambda: bool(heard))
        wire = b""
        with suppress(BlockingIOError):
            while True:
                wire += tap.recv(1 << 16)
    assert b"an unsealed datagram" in wire, "the tap does not see the traffic"
    assert len(wire) > 1000 * len(SECRET), "the tap does not see the connection"
    assert SECRET not in wire


async def a_foreign_certificate_is_refused_on_both_sides(bench: Bench) -> None:
    one, two, foreign = network_of(bench, 1), network_of(bench, 2), network_of(bench, 2, authority=1)
    ours, theirs = Acceptor(), Acceptor()
    await one.listen("node1:7400", ours)
    await reach(two, "node1:7400", 1)
    assert "cannot be trusted" in str(await error_of(foreign.connect("node1:7400", 1, Recorder())))
    # This caller trusts our authority, so the listener must be the one that refuses.
    context = foreign._need_certificate().client_context
    context.load_verify_locations(cadata=node_certificate(1).contexts.issuer_der)
    assert "refused this node" in str(await error_of(foreign.connect("node1:7400", 1, Recorder())))
    assert len(ours.connections) == 1
    await foreign.listen("node2:7400", theirs)
    assert "not from our cluster's CA" in str(await error_of(two.connect("node2:7400", 2, Recorder())))
    assert not theirs.connections


async def a_name_belongs_to_one_machine_and_one_realm(bench: Bench) -> None:
    one, two, blue = network_of(bench, 1), network_of(bench, 2), network_of(bench, 2, realm="blue")
    await one.listen("127.0.0.1:7400", Acceptor())
    await one.listen("node1:7400", Acceptor())
    await reach(two, "node1:7400", 1)
    assert (await error_of(two.listen("node1:7400", Acceptor()))).errno == errno.EADDRINUSE
    assert "tipc bearer enable" in str(await error_of(blue.connect("node1:7400", 1, Recorder())))
    assert isinstance(await error_of(two.connect("127.0.0.1:7400", 1, Recorder())), ConnectionRefusedError)
    with closing(await blue.listen("node1:7400", Acceptor())), closing(await two.listen("127.0.0.1:7400", Acceptor())):
        assert (await blue.connect("node1:7400", 2, Recorder())).node == 2


def main() -> None:
    run_suite("tipc", machines("tipc", "node{}"), {suite.REFUSAL})
    run_suite("tipc on one machine", lambda _node: suite.installed("tipc", "127.0.0.1"), {suite.CUTS})
    run_suite("tcp", machines("tcp", "192.0.2.{}"), ())
    require_caught(suite.hanging_up_does_not_wait_for_a_peer_that_does_not_read, "_close", lambda sock: sock.close())
    require_caught(
        suite.a_machine_that_is_cut_off_does_not_refuse, "_not_connected", lambda *_: ConnectionRefusedError()
    )
    for body in (
        the_wire_has_no_clear_text_of_a_connection,
        a_foreign_certificate_is_refused_on_both_sides,
        a_name_belongs_to_one_machine_and_one_realm,
    ):
        with tempfile.TemporaryDirectory() as directory:
            on_loop(Path(directory), body, within=30)
        print(f"tipc: {body.__name__}")


if __name__ == "__main__":
    main()
