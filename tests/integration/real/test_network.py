"""TLS connections and datagrams of the real World, with correct nodes and with all other callers."""

import asyncio
import contextlib
import errno
import logging
import os
import resource
import socket
import ssl
import struct
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from corral.base.world import Connection, Listener
from corral.deploy.authority import create_node
from corral.real.net import network as networks
from corral.real.net.address import parse
from corral.real.net.network import RealNetwork, TlsListener
from corral.real.net.stream import MESSAGE_LIMIT
from corral.real.net.transports import tcp, udp
from corral.real.pki.identity import NodeCertificate
from corral.real.world import RealWorld
from tests.support.real.worlds import Acceptor, Bench, Recorder, authority, eventually, node_certificate, on_loop

ANY = "127.0.0.1:0"


def tcp_of(network: RealNetwork) -> Any:
    return network._transport.provider


class Pair:
    """Node 1 listens, node 2 is connected to it."""

    def __init__(self) -> None:
        self.acceptor = Acceptor()
        self.handler = Recorder()
        self.server: RealWorld
        self.client: RealWorld
        self.listener: TlsListener
        self.connection: Connection

    @property
    def accepted(self) -> Any:
        return self.acceptor.connections[0]

    @property
    def accepted_handler(self) -> Recorder:
        return self.acceptor.handlers[0]


async def pair(bench: Bench) -> Pair:
    made = Pair()
    made.server, made.client = bench.world(1), bench.world(2)
    made.listener = await made.server.network.listen(ANY, made.acceptor)  # type: ignore[assignment]
    made.connection = await made.client.network.connect(made.listener.address, 1, made.handler)
    return made


# --- honest nodes ----------------------------------------------------------------------------------------------------


def test_both_sides_know_whom_they_talk_to(tmp_path: Path) -> None:
    async def body(bench: Bench) -> None:
        made = await pair(bench)
        assert made.connection.node == 1
        assert made.accepted.node == 2
        assert made.connection.credentials is None

    on_loop(tmp_path, body)


def test_a_node_whose_name_is_a_loopback_address_at_home_is_reached_by_others(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    hosts = {"alpha": "127.0.1.1"}  # as Debian's installer leaves it

    async def look_up(_transport: tcp.TcpTransport, address: str, kind: socket.SocketKind) -> list[Any]:
        host, port = parse(address)
        return socket.getaddrinfo(hosts.get(host, host), port, type=kind)

    async def body(bench: Bench) -> None:
        monkeypatch.setattr(tcp.TcpTransport, "_look_up", look_up)
        acceptor, got = Acceptor(), asyncio.Queue[bytes]()
        server, client = bench.world(1), bench.world(2)
        listener = await server.network.listen("alpha:0", acceptor)
        port = parse(listener.address)[1]
        await server.network.datagrams(f"alpha:{port}", lambda _source, payload: got.put_nowait(payload))
        hosts["alpha"] = "127.0.0.11"  # on every other machine
        assert (await client.network.connect(listener.address, 1, Recorder())).node == 1
        (await client.network.datagrams(ANY, lambda *_: None)).send(f"127.0.0.11:{port}", b"beat")
        assert await got.get() == b"beat"
        assert "alpha is 127.0.1.1 on this machine" in caplog.text

    on_loop(tmp_path, body)


class Hosts:
    """The event loop as a network sees it, on a machine whose /etc/hosts has these names."""

    def __init__(self, loop: asyncio.AbstractEventLoop, hosts: dict[str, list[str]]) -> None:
        self._loop = loop
        self._hosts = hosts

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loop, name)

    async def getaddrinfo(self, host: str, port: int, *, family: int = 0, type: int) -> list[Any]:
        all_of_it = [each for ip in self._hosts.get(host, [host]) for each in socket.getaddrinfo(ip, port, type=type)]
        found = [entry for entry in all_of_it if family in (0, entry[0])]
        if not found:
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return found


def has_ipv6() -> bool:
    with contextlib.suppress(OSError), socket.socket(socket.AF_INET6) as sock:
        sock.bind(("::1", 0))
        return True
    return False


@pytest.mark.parametrize(
    ("alpha", "seen"),
    [
        (["127.0.0.11", "127.0.0.12"], "127.0.0.12"),
        pytest.param(["::1", "127.0.0.11"], "127.0.0.11", marks=pytest.mark.skipif(not has_ipv6(), reason="no IPv6")),
        (["127.0.0.11", "192.0.2.1"], "127.0.0.11"),  # one of them belongs to another machine
        # /etc/hosts has an address for IPv4 that is only known at home.
        pytest.param(["::1", "127.0.1.1"], "127.0.0.12", marks=pytest.mark.skipif(not has_ipv6(), reason="no IPv6")),
    ],
)
def test_a_node_is_reached_at_every_address_of_its_name(
    tmp_path: Path, alpha: list[str], seen: str, caplog: pytest.LogCaptureFixture
) -> None:
    """Node 2 has only an IPv4 address, or gets the addresses of node 1 in another order."""

    async def body(bench: Bench) -> None:
        names = {"alpha": alpha, "beta": ["127.0.0.21"]}
        one, two = bench.world(1).network, bench.world(2).network
        tcp_of(one)._loop = Hosts(tcp_of(one)._loop, names)
        tcp_of(two)._loop = Hosts(tcp_of(two)._loop, {**names, "alpha": [seen]})
        got: dict[str, asyncio.Queue[bytes]] = {"alpha": asyncio.Queue(), "beta": asyncio.Queue()}
        listener = await one.listen("alpha:0", Acceptor())
        port = parse(listener.address)[1]
        here = await one.datagrams(f"alpha:{port}", lambda _source, payload: got["alpha"].put_nowait(payload))
        there = await two.datagrams("beta:0", lambda _source, payload: got["beta"].put_nowait(payload))
        assert (await two.connect(f"alpha:{port}", 1, Recorder())).node == 1
        assert (await two.connect(listener.address, 1, Recorder())).node == 1
        for sender, host, to in ((there, "alpha", port), (here, "beta", parse(there.address)[1])):
            while got[host].empty():
                sender.send(f"{host}:{to}", b"beat")
                await asyncio.sleep(0.01)
        assert ("alpha is also 192.0.2.1, which this machine does not have" in caplog.text) == ("192.0.2.1" in alpha)

    on_loop(tmp_path, body)


class NameServer:
    """The event loop as a network sees it, with a name server that can fail or hang."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self.fails = self.hangs = False
        self.ready = asyncio.Event()  # it answers when this is set
        self.ready.set()
        self.beta = "127.0.0.1"
        self.asked = 0

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loop, name)

    async def getaddrinfo(self, host: str, port: int, **named: Any) -> list[Any]:
        self.asked += 1
        if self.hangs:
            await asyncio.sleep(60)
        if self.fails:
            raise socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution")
        await self.ready.wait()
        return socket.getaddrinfo(self.beta if host == "beta" else host, port, **named)


@pytest.mark.parametrize("trouble", ["fails", "hangs"])
def test_a_node_stays_reachable_by_its_name_while_no_name_server_answers(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, trouble: str
) -> None:
    monkeypatch.setattr(udp, "NAME_SECONDS", 0.0)

    async def body(bench: Bench) -> None:
        server, client = bench.world(1), bench.world(2)
        names = tcp_of(client.network)._loop = NameServer(tcp_of(client.network)._loop)
        got: asyncio.Queue[bytes] = asyncio.Queue()
        receiver = await server.network.datagrams(ANY, lambda _source, payload: got.put_nowait(payload))
        sender = await client.network.datagrams(ANY, lambda *_: None)
        listener = await server.network.listen(ANY, Acceptor())
        beats, calls = (f"beta:{parse(each.address)[1]}" for each in (receiver, listener))
        assert (await client.network.connect(calls, 1, Recorder())).node == 1
        while got.empty():
            sender.send(beats, b"beat")
            await asyncio.sleep(0.01)
        setattr(names, trouble, True)
        asked = names.asked
        while not got.empty():
            got.get_nowait()
        for _ in range(20):
            sender.send(beats, b"late")
            await asyncio.sleep(0.01)
        assert names.asked > asked
        await eventually(lambda: got.qsize() >= 20)
        assert (await client.network.connect(calls, 1, Recorder())).node == 1

    on_loop(tmp_path, body)


def test_a_slow_name_server_is_asked_once_and_its_answer_serves_the_next_connection(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tcp, "LOOK_UP_SECONDS", 0.01)

    async def body(bench: Bench) -> None:
        server, client = bench.world(1), bench.world(2)
        names = tcp_of(client.network)._loop = NameServer(tcp_of(client.network)._loop)
        before, after = [await server.network.listen(f"127.0.0.{host}:0", Acceptor()) for host in (1, 2)]

        async def reached(listener: Listener) -> bool:
            try:
                await client.network.connect(f"beta:{parse(listener.address)[1]}", 1, Recorder())
            except ConnectionRefusedError:
                return False
            return True

        assert await reached(before)
        names.beta = "127.0.0.2"
        names.ready.clear()
        asked = names.asked
        assert await reached(before), "the last address counts until the new one is known"
        assert await reached(before)
        assert names.asked == asked + 1
        names.ready.set()
        await eventually(lambda: not tcp_of(client.network)._looking_up)
        names.fails = True
        assert await reached(after), "another port of a known host, while no name server answers"
        assert not await reached(before)

    on_loop(tmp_path, body)


def test_messages_of_all_sizes_arrive_whole_and_in_order_both_ways(tmp_path: Path) -> None:
    sizes = (0, 1, 100, 16_384, 65_536, 300_000, MESSAGE_LIMIT, 3)

    async def body(bench: Bench) -> None:
        made = await pair(bench)
        messages = [bytes([index]) * size for index, size in enumerate(sizes)]
        for message in messages:
            made.connection.send([message])
            made.accepted.send([message])
        assert await made.handler.wait_messages(len(sizes)) == messages
        assert await made.accepted_handler.wait_messages(len(sizes)) == messages
        assert made.connection.pending == 0

    on_loop(tmp_path, body)


def test_pending_counts_what_a_peer_that_does_not_read_leaves_here(tmp_path: Path) -> None:
    async def body(bench: Bench) -> None:
        made = await pair(bench)
        made.accepted._transport.pause_reading()
        for _ in range(8):
            made.connection.send([bytes(MESSAGE_LIMIT)])
            await asyncio.sleep(0.01)
        assert made.connection.pending > 2 * MESSAGE_LIMIT
        made.accepted._transport.resume_reading()
        await made.accepted_handler.wait_messages(8)
        await eventually(lambda: made.connection.pending == 0)

    on_loop(tmp_path, body)


def test_what_was_sent_before_close_arrives_and_both_sides_break_once(tmp_path: Path) -> None:
    async def body(bench: Bench) -> None:
        made = await pair(bench)
        made.connection.send([b"last"])
        made.connection.close()
        made.connection.close()
        assert await made.accepted_handler.wait_broken() == "closed by the peer"
        assert await made.handler.wait_broken() == "closed by this side"
        await asyncio.sleep(0.05)
        assert made.accepted_handler.messages == [b"last"]
        assert (len(made.handler.breaks), len(made.accepted_handler.breaks)) == (1, 1)
        made.accepted.send([b"ignored"])

    on_loop(tmp_path, body)


def test_an_address_without_listener_refuses(tmp_path: Path) -> None:
    async def body(bench: Bench) -> None:
        made = await pair(bench)
        address = made.listener.address
        made.listener.close()
        with pytest.raises(ConnectionRefusedError, match=f"no process listens on {address}"):
            await made.client.network.connect(address, 1, Recorder())
        assert made.handler.breaks == [], "closing the listener breaks no connection"

    on_loop(tmp_path, body)


def test_a_host_that_cannot_be_reached_is_logged_with_the_reason(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def body(bench: Bench) -> None:
        made = await pair(bench)
        address = made.listener.address

        async def unreachable(_socket: object, name: object) -> None:
            raise OSError(errno.EHOSTUNREACH, f"Connect call failed {name}")  # the text of asyncio

        monkeypatch.setattr(asyncio.get_running_loop(), "sock_connect", unreachable)
        with pytest.raises(OSError, match=f"{address}: No route to host$"):
            await made.client.network.connect(address, 1, Recorder())

    on_loop(tmp_path, body)


def test_a_peer_that_is_another_node_is_an_error_but_not_a_refusal(tmp_path: Path) -> None:
    async def body(bench: Bench) -> None:
        made = await pair(bench)
        with pytest.raises(ConnectionAbortedError, match=r"is node 1, not node 3: check the addresses"):
            await made.client.network.connect(made.listener.address, 3, Recorder())

    on_loop(tmp_path, body)


def test_without_a_certificate_there_are_no_connections(tmp_path: Path) -> None:
    async def body(bench: Bench) -> None:
        world = bench.world()
        with pytest.raises(OSError, match="no certificate"):
            await world.network.listen(ANY, Acceptor())
        with pytest.raises(OSError, match="no certificate"):
            await world.network.connect(ANY, 1, Recorder())

    on_loop(tmp_path, body)


def test_a_taken_address_is_a_sentence(tmp_path: Path) -> None:
    async def body(bench: Bench) -> None:
        made = await pair(bench)
        with pytest.raises(OSError, match=r"cannot listen on 127\.0\.0\.1:\d+: Address already in use"):
            await made.client.network.listen(made.listener.address, Acceptor())

    on_loop(tmp_path, body)


# --- strangers before the handshake ends -----------------------------------------------------------------------------


def attacked(tmp_path: Path, attack: Callable[[str], None], check: Callable[[RealWorld], None]) -> None:
    """Lets `attack(address)` loose on node 1 in a thread, then checks. Nothing of it may reach `accept`, everything it
    cost must be given back, and an honest node must still get in."""

    async def body(bench: Bench) -> None:
        world, acceptor = bench.world(1), Acceptor()
        listener = await world.network.listen(ANY, acceptor)
        (await bench.world(3).network.connect(listener.address, 1, Recorder())).close()
        await eventually(lambda: bool(acceptor.handlers and acceptor.handlers[0].breaks))
        acceptor.connections.clear()
        await eventually(lambda: not world.network.open_streams)
        before = len(os.listdir("/proc/self/fd"))
        await asyncio.to_thread(attack, listener.address)
        assert isinstance(listener, TlsListener)
        await eventually(lambda: not listener._half_open and not world.network.open_streams)
        await eventually(lambda: len(os.listdir("/proc/self/fd")) <= before)
        assert acceptor.connections == []
        check(world)
        await bench.world(2).network.connect(listener.address, 1, Recorder())
        await eventually(lambda: len(acceptor.connections) == 1)

    on_loop(tmp_path, body)


def tls_attack(context: ssl.SSLContext | None = None, payload: bytes = b"") -> Callable[[str], None]:
    """Connects with TLS and this context, sends, and waits until the other side ends it."""

    def attack(address: str) -> None:
        host, port = address.split(":")
        with contextlib.suppress(OSError), socket.create_connection((host, int(port)), 10) as plain:
            used = context or ssl._create_unverified_context()
            with used.wrap_socket(plain, server_hostname=None if context else host) as secure:
                secure.sendall(payload)
                while secure.recv(4096):
                    pass

    return attack


def plain_attack(payload: bytes) -> Callable[[str], None]:
    def attack(address: str) -> None:
        host, port = address.split(":")
        with contextlib.suppress(OSError), socket.create_connection((host, int(port)), 10) as plain:
            plain.sendall(payload)
            while plain.recv(4096):
                pass

    return attack


def old_tls() -> ssl.SSLContext:
    """A node's own certificate, but TLS 1.2."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    context.maximum_version = ssl.TLSVersion.TLSv1_2
    home = authority("home")
    context.load_cert_chain(f"{home}/node-2.crt", f"{home}/node-2.key")
    return context


def gullible(identity: NodeCertificate) -> ssl.SSLContext:
    """Shows its own certificate and accepts any other."""
    identity.client_context.verify_mode = ssl.CERT_NONE
    return identity.client_context


HELLO_WITHOUT_END = b"\x16\x03\x01\x40\x00" + bytes(100)


@pytest.mark.parametrize(
    ("attack", "said"),
    [
        (plain_attack(b"GET / HTTP/1.0\r\n\r\n"), "http request"),
        (plain_attack(bytes(range(256)) * 64), "only nodes with a certificate"),
        (plain_attack(struct.pack("<I", 5) + b"hello"), "only nodes with a certificate"),
        (tls_attack(), "peer did not return a certificate"),
        (tls_attack(old_tls()), "unsupported protocol"),
        (tls_attack(gullible(node_certificate(2, "home", 1))), "made with this cluster's CA"),
        (tls_attack(gullible(node_certificate(2, "other"))), "made with this cluster's CA"),
    ],
    ids=["http", "garbage", "plaintext frames", "no certificate", "TLS 1.2", "another CA", "another cluster"],
)
def test_who_cannot_authenticate_is_counted_and_named_and_costs_nothing(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, attack: Callable[[str], None], said: str
) -> None:
    caplog.set_level(logging.WARNING, "corral.network")

    def check(world: RealWorld) -> None:
        assert world.network.counters.handshakes_failed == 1
        assert len(caplog.messages) == 1
        assert "127.0.0.1 failed to authenticate" in caplog.messages[0]
        assert said in caplog.messages[0]

    attacked(tmp_path, attack, check)


def test_a_certificate_of_our_ca_for_another_cluster_is_a_stranger(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As when two clusters share a CA: the signature is good, the name is not."""
    caplog.set_level(logging.WARNING, "corral.network")
    monkeypatch.setattr("corral.deploy.authority.cluster_of", lambda *_: "neighbours")
    create_node(authority("home"), 9)
    monkeypatch.undo()
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    home = authority("home")
    context.load_cert_chain(f"{home}/node-9.crt", f"{home}/node-9.key")

    def check(world: RealWorld) -> None:
        assert world.network.counters.strangers == 1
        assert "does not name a node of cluster 'home'" in caplog.messages[0]

    try:
        attacked(tmp_path, tls_attack(context), check)
    finally:
        for suffix in ("crt", "key"):
            os.unlink(f"{home}/node-9.{suffix}")


def test_an_attempt_that_is_given_up_is_no_failure_to_authenticate(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.WARNING, "corral.network")

    def give_up(address: str) -> None:
        host, port = address.split(":")
        with socket.create_connection((host, int(port)), 10) as connection:
            connection.shutdown(socket.SHUT_WR)
            while connection.recv(4096):  # Otherwise the check could come before the node has accepted it.
                pass

    def check(world: RealWorld) -> None:
        assert world.network.counters.handshakes_failed == 1
        assert not caplog.messages

    attacked(tmp_path, give_up, check)


def test_a_thousand_failures_of_one_source_are_one_line(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.WARNING, "corral.network")

    def attack(address: str) -> None:
        for _ in range(100):
            plain_attack(b"nonsense, and enough of it to be read as a TLS record\n")(address)

    def check(world: RealWorld) -> None:
        assert world.network.counters.handshakes_failed == 100
        assert len(caplog.messages) == 1

    attacked(tmp_path, attack, check)


def test_who_begins_a_handshake_and_stops_is_dropped_in_time(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def check(world: RealWorld) -> None:
        assert world.network.counters.handshakes_failed == 2
        monkeypatch.undo()

    def attack(address: str) -> None:
        monkeypatch.setattr(networks, "HANDSHAKE_SECONDS", 0.5)  # not for the nodes before and after
        plain_attack(HELLO_WITHOUT_END)(address)
        plain_attack(b"")(address)

    attacked(tmp_path, attack, check)


def test_held_places_give_way_to_honest_nodes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Slow loris: more unfinished handshakes than there are places, held open; the honest node gets in all the same."""

    async def body(bench: Bench) -> None:
        world, acceptor = bench.world(1), Acceptor()
        listener = await world.network.listen(ANY, acceptor)
        assert isinstance(listener, TlsListener)
        host, port = listener.address.split(":")
        with contextlib.ExitStack() as held:
            for number in range(networks.HALF_OPEN_MAX + 40):
                sock = held.enter_context(socket.socket())
                sock.setblocking(False)
                await asyncio.get_running_loop().sock_connect(sock, (host, int(port)))
                with contextlib.suppress(OSError):
                    sock.send(HELLO_WITHOUT_END)
                assert len(listener._half_open) <= networks.HALF_OPEN_MAX, number
            await eventually(lambda: world.network.counters.half_open_dropped >= 40)
            await bench.world(2).network.connect(listener.address, 1, Recorder())
            await eventually(lambda: len(acceptor.connections) == 1)
        await eventually(lambda: not listener._half_open)

    on_loop(tmp_path, body)


def test_a_client_refuses_a_server_of_another_ca(tmp_path: Path) -> None:
    async def body(bench: Bench) -> None:
        acceptor = Acceptor()
        impostor = bench.world(identity=node_certificate(1, "home", 1))
        listener = await impostor.network.listen(ANY, acceptor)
        with pytest.raises(ConnectionAbortedError, match="its certificate is not from our cluster's CA"):
            await bench.world(2).network.connect(listener.address, 1, Recorder())
        assert acceptor.connections == []

    on_loop(tmp_path, body)


def test_a_server_that_never_answers_is_a_timeout_not_a_refusal(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(networks, "HANDSHAKE_SECONDS", 0.2)

    async def body(bench: Bench) -> None:
        with socket.create_server(("127.0.0.1", 0)) as silent:
            address = f"127.0.0.1:{silent.getsockname()[1]}"
            with pytest.raises(TimeoutError, match=r"accepts the connection, but the handshake stalls: .* MTU"):
                await bench.world(2).network.connect(address, 1, Recorder())

    on_loop(tmp_path, body)


def test_a_client_that_the_server_refuses_learns_it_from_connect(tmp_path: Path) -> None:
    """In TLS 1.3 the client's handshake ends before the server has judged its certificate: the greeting closes that."""

    async def body(bench: Bench) -> None:
        acceptor = Acceptor()
        listener = await bench.world(1).network.listen(ANY, acceptor)
        wrong = node_certificate(2, "home", 1)
        wrong.client_context.verify_mode = ssl.CERT_NONE
        handler = Recorder()
        with pytest.raises(ConnectionAbortedError, match="its log has the reason"):
            await bench.world(identity=wrong).network.connect(listener.address, 1, handler)
        assert acceptor.connections == []
        assert handler.breaks == []

    on_loop(tmp_path, body)


# --- authenticated, but hostile --------------------------------------------------------------------------------------


def test_an_oversize_message_breaks_only_its_connection(tmp_path: Path) -> None:
    async def body(bench: Bench) -> None:
        made = await pair(bench)
        other = Recorder()
        await bench.world(3).network.connect(made.listener.address, 1, other)
        made.connection._transport.write(struct.pack("<I", 0xFFFFFFFF) + b"x")  # type: ignore[attr-defined]
        assert "4294967295 bytes" in await made.accepted_handler.wait_broken()
        await made.handler.wait_broken()
        assert other.breaks == []

    on_loop(tmp_path, body)


def test_a_killed_peer_breaks_the_connection(tmp_path: Path) -> None:
    async def body(bench: Bench) -> None:
        made = await pair(bench)
        made.connection.drop()  # type: ignore[attr-defined]
        assert await made.accepted_handler.wait_broken()
        assert made.accepted_handler.messages == []

    on_loop(tmp_path, body)


# --- datagrams -------------------------------------------------------------------------------------------------------


def test_datagrams_bring_their_senders_address(tmp_path: Path) -> None:
    async def body(bench: Bench) -> None:
        got: list[tuple[str, bytes]] = []
        first = await bench.world().network.datagrams(ANY, lambda address, payload: got.append((address, payload)))
        second = await bench.world().network.datagrams(ANY, lambda address, payload: got.append((address, payload)))
        second.send(first.address, b"to first")
        await eventually(lambda: len(got) == 1)
        assert got == [(second.address, b"to first")]
        first.send(got[0][0], b"back")
        await eventually(lambda: len(got) == 2)
        assert got[1] == (first.address, b"back")

    on_loop(tmp_path, body)


def test_sending_a_datagram_never_raises_and_counts_the_loss(tmp_path: Path) -> None:
    async def body(bench: Bench) -> None:
        world = bench.world()
        sender = await world.network.datagrams(ANY, lambda address, payload: None)
        for address in ("127.0.0.1:1", "127.0.0.1:1", "no such thing", "[::1]:9", "255.255.255.255:9", ""):
            sender.send(address, b"x")
        sender.send("127.0.0.1:9", bytes(70_000))
        sender.close()
        sender.send("127.0.0.1:9", b"closed")
        assert world.network.counters.datagrams_dropped >= 4

    on_loop(tmp_path, body)


def test_host_names_are_looked_up_without_stopping_the_loop(tmp_path: Path) -> None:
    async def body(bench: Bench) -> None:
        got: list[bytes] = []
        target = await bench.world().network.datagrams(ANY, lambda address, payload: got.append(payload))
        network = bench.world().network
        names = tcp_of(network)._loop = NameServer(tcp_of(network)._loop)
        sender = await network.datagrams(ANY, lambda address, payload: None)
        name = f"localhost:{target.address.split(':')[1]}"
        names.ready.clear()
        asked = names.asked
        sender.send(name, b"by name")
        await eventually(lambda: names.asked > asked)
        sender.send(target.address, b"by number")
        await eventually(lambda: bool(got))
        assert got == [b"by number"]  # the loop sends and receives while the name server has not answered
        got.clear()
        names.ready.set()

        def arrived() -> bool:
            sender.send(name, b"x")
            return bool(got)

        await eventually(arrived)

    on_loop(tmp_path, body)


# --- no descriptors left ---------------------------------------------------------------------------------------------


def test_without_descriptors_callers_wait_and_are_served_later(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """accept fails with EMFILE: it is logged once, the loop does not spin on it, and the caller is accepted
    afterwards."""
    caplog.set_level(logging.WARNING, "corral.network")

    async def body(bench: Bench) -> None:
        world = bench.world(1)
        listener = await world.network.listen(ANY, Acceptor())
        await bench.world(2).network.connect(listener.address, 1, Recorder())  # everything is imported and open
        host, port = listener.address.split(":")
        soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
        with socket.socket() as caller:
            caller.setblocking(False)
            resource.setrlimit(resource.RLIMIT_NOFILE, (caller.fileno(), hard))
            try:
                with contextlib.suppress(BlockingIOError):
                    caller.connect((host, int(port)))
                await eventually(lambda: world.network.counters.accepts_failed > 0)
                await asyncio.sleep(0.1)
                assert world.network.counters.accepts_failed < 5  # one for each half second, also if we stalled
            finally:
                resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
            assert "raise the limit of open files" in caplog.text
            assert isinstance(listener, TlsListener)
            await eventually(lambda: len(listener._half_open) == 1)

    on_loop(tmp_path, body)


def test_a_listener_closes_connections_whose_handshake_has_not_begun(tmp_path: Path) -> None:
    """Python reports a socket that was not closed, and pytest makes that report an error."""

    async def body(bench: Bench) -> None:
        listener = await bench.world(1).network.listen("127.0.0.1:0", lambda _: Recorder())
        assert isinstance(listener, TlsListener)
        host, port = listener.address.split(":")
        with socket.create_connection((host, int(port))):
            listener._acceptable(listener._socks[0])
            assert len(listener._half_open) == 1
            listener.close()
            await eventually(lambda: not listener._half_open)

    on_loop(tmp_path, body)
