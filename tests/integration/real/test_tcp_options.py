"""The options of the transport `tcp` have their effect in the kernel, between two network namespaces."""

import asyncio
import ctypes
import os
import socket
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest

from corral.config.providers import NoSettings
from corral.real.net.transports import tcp
from tests.support.real import netns

pytestmark = [pytest.mark.slow, pytest.mark.root, pytest.mark.skipif(bool(netns.missing()), reason=netns.missing())]

CLONE_NEWNET = 0x40000000


def inside(network, node, call):
    """Returns the result of `await call(transport)`. It runs in a thread of its own, which enters the namespace."""

    async def main():
        return await call(tcp.TcpTransport(NoSettings(), lambda source, sentence: pytest.fail(sentence)))

    def run():
        with open(network.enter(node)[1].removeprefix("--net=")) as namespace:
            if ctypes.CDLL(None, use_errno=True).setns(namespace.fileno(), CLONE_NEWNET):
                raise OSError(os.strerror(ctypes.get_errno()))
        return asyncio.run(main())

    with ThreadPoolExecutor(1) as thread:
        return thread.submit(run).result()


@pytest.fixture
def network():
    made = netns.Network(2)
    yield made
    made.close()


@pytest.fixture
def connect(network):
    """Returns a function that connects node 1 to node 2 with that method of the transport, and returns both ends."""
    with ExitStack() as stack:
        listening = inside(network, 2, lambda transport: transport.listen(network.address(2), ()))
        stack.callback(listening.close)
        listening.sockets[0].settimeout(5)

        def connected(method="connect"):
            caller = inside(network, 1, lambda transport: getattr(transport, method)(network.address(2), ""))
            ends = caller, listening.accept(listening.sockets[0])[0]
            for end in ends:
                stack.enter_context(end).settimeout(5)
            return ends

        yield connected


def passes(source, target, size):
    source.sendall(bytes(size))
    while size:
        received = target.recv(size)
        assert received
        size -= len(received)


def test_an_idle_connection_repeats_a_lost_probe_each_second(network, connect):
    caller, callee = connect()
    network.lose("eth0")
    time.sleep(7.7)
    for end in (caller, callee):
        assert end.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 4)[3] >= 3  # tcpi_probes: those without an answer
    network.heal()
    passes(caller, callee, 1)


def test_data_arrives_within_a_second_after_a_cut(network, connect):
    caller, callee = connect()
    try:
        caller.getsockopt(socket.IPPROTO_TCP, tcp.TCP_RTO_MAX_MS)
    except OSError:
        pytest.skip("needs Linux 6.15, for TCP_RTO_MAX_MS")
    network.lose("eth0")
    for end in (caller, callee):
        end.sendall(b"x")
    time.sleep(3.6)  # Pauses that double would end after 3.4 and 6.7 s.
    network.heal()
    for end in (caller, callee):
        end.settimeout(2)
        assert end.recv(1) == b"x"


def test_only_small_packets_pass_a_port_that_drops_large_ones(network, connect):
    for node in (1, 2):
        network.run(node, "ip", "link", "set", "eth0", "gso_max_segs", "1")
        network.run(node, "nft", "add", "rule", "ip", "faults", "arrive", "meta length > 1280 drop")
    caller, callee = connect("connect_with_small_packets")
    passes(caller, callee, 10_000)
    passes(callee, caller, 10_000)
    caller, callee = connect()
    callee.settimeout(0.5)
    with pytest.raises(TimeoutError):
        passes(caller, callee, 10_000)
