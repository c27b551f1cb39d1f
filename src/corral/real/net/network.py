"""Mutual TLS 1.3 connections over the sockets of any transport (World.network); the datagrams are in `datagrams`.

An owner sees a connection only when both sides have shown a certificate of the cluster's CA that names a node of this
cluster, and the owner of the listening side has accepted it (stream.GREETING). There is no mode without TLS.
Connections from other programs cost little: handshakes are limited in time and number (the oldest one is cancelled
first), and failures are counted and logged rarely (bounded_log.py).

The files of the certificate are looked at before each handshake, and every REVIEW_SECONDS while there are connections.
A connection ends when the certificate of its peer is no longer trusted (WORLD-12).
"""

import asyncio
import errno
import logging
import socket
import ssl
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from typing import Any, Final, final

from corral.base.causes import HANDSHAKE_STALLS
from corral.base.ids import NodeId
from corral.base.time import Instant
from corral.base.world import DEFAULT_TRANSPORT, Connection, ConnectionHandler, DatagramSocket, Listener
from corral.real.net.bounded_log import BoundedLog
from corral.real.net.counters import Counters
from corral.real.net.stream import GREETING, Fatal, MessageStream
from corral.real.net.streams import Streams
from corral.real.net.tls import connect_tls, first_byte
from corral.real.turn import Turn
lazy from corral.api.transport import Listening
lazy from corral.real.net.datagrams import RealDatagrams
lazy from corral.real.net.transports.chosen import ChosenTransport, TransportFault, connected
lazy from corral.real.pki.identity import NodeCertificate, names_of

HANDSHAKE_SECONDS: Final = 5.0  # connect included
REVIEW_SECONDS: Final = 1.0
TLS_HANDSHAKE: Final = b"\x16"  # Every connection with TLS begins with this byte.
HALF_OPEN_MAX: Final = 128  # handshakes under way on one listener; each costs up to 300 KiB
CONNECTIONS_MAX: Final = 1024  # authenticated connections on one listener
ACCEPT_BATCH: Final = 16  # connections taken in one loop turn
ACCEPT_PAUSE_SECONDS: Final = 0.5  # after accept failed for lack of descriptors

log = logging.getLogger("corral.network")


@final
class RealNetwork:
    """The network of a real process. If `certificate` is None, only datagrams work; listen and connect raise."""

    def __init__(
        self,
        turn: Turn,
        certificate: NodeCertificate | None,
        now: Callable[[], Instant],
        fatal: Fatal,
    ) -> None:
        self.counters: Final = Counters()
        self._turn = turn
        self._loop = turn.loop
        self._certificate = certificate
        self._now = now
        self._fatal = fatal
        self._bounded_log = BoundedLog(log)
        self._chosen: ChosenTransport | None = None
        self.open_streams: Final = Streams()
        self._open: set[TlsListener | RealDatagrams] = set()
        # This takes over an accepted socket, with its host, if the peer does not begin with TLS (`corral join`).
        self.without_tls: Callable[[socket.socket, str], Awaitable[None]] | None = None
        self._reviewed = None if certificate is None else certificate.contexts
        self._review_timer: asyncio.TimerHandle | None = None

    def warn(self, source: str, sentence: str) -> None:
        self._bounded_log.warning(self._now(), source, sentence)

    def use(self, transport: str, settings: Mapping[str, Any]) -> None:
        before = self._chosen
        if before is None or (before.name, before.table) != (transport, settings):
            self._chosen = ChosenTransport(transport, settings, self.warn)
            if before is not None:
                before.close()

    @property
    def _transport(self) -> ChosenTransport:
        if self._chosen is None:
            self._chosen = ChosenTransport(DEFAULT_TRANSPORT, {}, self.warn)
        return self._chosen

    def _need_certificate(self) -> NodeCertificate:
        if self._certificate is None:
            raise OSError(errno.ENOKEY, "this process has no certificate, so it can neither listen nor connect")
        return self._certificate

    def _present_certificate(self) -> NodeCertificate:
        """Returns the certificate as its files are now, for a new connection. Ends the connections that they forbid."""
        certificate = self._need_certificate()
        certificate.refresh()
        if certificate.problem:
            self.warn("certificate", certificate.problem)
        if certificate.contexts is not self._reviewed:
            self._reviewed = certificate.contexts
            for stream in list(self.open_streams):
                if stream.node is not None and (refusal := self._distrust(stream, stream.node)):
                    log.info("a connection with node %d is ended: %s", stream.node, refusal)
                    stream.drop()
        return certificate

    def _distrust(self, stream: MessageStream, node: NodeId) -> str:
        """Returns why the certificate of this peer is not trusted now, or "". Then it is checked again regularly."""
        if self._review_timer is None:
            self._review_timer = self._loop.call_later(REVIEW_SECONDS, self._review)
        return self._need_certificate().contexts.refusal(node, stream.extra("peercert"))

    def _review(self) -> None:
        self._review_timer = self._loop.call_later(REVIEW_SECONDS, self._review) if self.open_streams else None
        self._present_certificate()

    # --- connections ------------------------------------------------------------------------------------------------

    async def listen(
        self, address: str, accept: Callable[[Connection], ConnectionHandler], *, beside: Sequence[Listener] = ()
    ) -> Listener:
        certificate = self._need_certificate()
        ours = [sock for each in beside if isinstance(each, TlsListener) for sock in each._socks]
        transport = self._transport
        with transport.blaming("listen"):
            listening = await transport.provider.listen(address, ours)
            listener = TlsListener(self, transport, listening, certificate, accept)
        self._open.add(listener)
        return listener

    async def connect(
        self,
        address: str,
        node: NodeId,
        handler: ConnectionHandler,
        *,
        source: str = "",
        small_packets: bool = False,
        reached: Callable[[], None] = lambda: None,
    ) -> Connection:
        certificate, transport = self._present_certificate(), self._transport
        stream = MessageStream(self._turn, self._fatal, self.open_streams)
        cause = f"did not answer within {HANDSHAKE_SECONDS:g} s: is it reachable?"
        try:
            async with asyncio.timeout(HANDSHAKE_SECONDS):
                with transport.blaming("connect"):
                    connect = transport.provider.connect
                    if small_packets:
                        connect = getattr(transport.provider, "connect_with_small_packets", connect)
                    sock = connected(await connect(address, source))
                cause = HANDSHAKE_STALLS
                reached()
                context = certificate.client_context
                await connect_tls(self._loop, sock, context, stream, transport.hang_up, server_side=False)
                self._check_node(stream, address, node)
                try:
                    greeting = await stream.greeting()
                except ConnectionError as error:
                    raise ConnectionAbortedError(
                        errno.ECONNABORTED, f"{address} refused this node: {error}; its log has the reason"
                    ) from None
                if greeting != GREETING:
                    raise ConnectionAbortedError(errno.ECONNABORTED, f"{address} does not speak corral's protocol")
                self._check_node(stream, address, node)  # The trust may have changed during the wait.
        except TimeoutError:
            stream.refuse("timed out")
            raise TimeoutError(errno.ETIMEDOUT, f"{address} {cause}") from None
        except BaseException as error:
            stream.refuse("not connected")
            if isinstance(error, ssl.SSLError):
                raise _tls_error(address, error) from None
            raise
        stream.node = node
        stream.open(handler)
        return stream

    def _check_node(self, stream: MessageStream, address: str, node: NodeId) -> None:
        certified = self._identity(stream)
        if certified == node:
            if not (refusal := self._distrust(stream, node)):
                return
            sentence = f"{address} cannot be trusted: {refusal}; `corral cert issue {node}` makes a new one"
        elif stream.extra("peercert"):
            found = "a host outside this cluster" if certified is None else f"node {certified}"
            sentence = f"{address} is {found}, not node {node}: check the addresses in the configuration"
        else:
            sentence = f"{address} broke the connection during the handshake; its log has the reason"
        raise ConnectionAbortedError(errno.ECONNABORTED, sentence)

    def _identity(self, stream: MessageStream) -> NodeId | None:
        """The node of our cluster that the peer's certificate names; None if it names none."""
        certificate: dict[str, Any] | None = stream.extra("peercert")
        names = names_of(certificate) if certificate else None
        if names is None or names[0] != self._need_certificate().cluster:
            return None
        return names[1]

    # --- datagrams --------------------------------------------------------------------------------------------------

    async def datagrams(
        self, address: str, deliver: Callable[[str, bytes], None], *, beside: Sequence[DatagramSocket] = ()
    ) -> DatagramSocket:
        ours = [sock for each in beside if isinstance(each, RealDatagrams) for sock in each.sockets]
        transport = self._transport
        with transport.blaming("open a datagram socket"):
            bound = await transport.provider.datagrams(address, ours)
            datagrams = RealDatagrams(
                self._loop, transport, bound, deliver, self.counters, self._fatal, self._open.discard
            )
        self._open.add(datagrams)
        return datagrams

    # --- end --------------------------------------------------------------------------------------------------------

    def close(self) -> None:
        """Closes listeners and datagram sockets at once; connections send what is possible first."""
        if self._review_timer is not None:
            self._review_timer.cancel()
        for item in list(self._open):
            item.close()
        self.open_streams.close()
        if self._chosen is not None:
            self._chosen.close()


@final
class TlsListener:
    """Accepts connections, limits the number of unfinished handshakes, and passes on the nodes of this cluster."""

    def __init__(
        self,
        network: RealNetwork,
        transport: ChosenTransport,
        listening: Listening,
        certificate: NodeCertificate,
        accept: Callable[[Connection], ConnectionHandler],
    ) -> None:
        self._network = network
        self._loop = network._loop
        self._transport = transport
        self._listening = listening
        self._socks, self._address = transport.opened(listening)
        self._certificate = certificate
        self._accept = accept
        self._half_open: dict[asyncio.Task[None], str] = {}  # the oldest first → its host
        self._closed = False
        self._resume()

    @property
    def address(self) -> str:
        return self._address

    def close(self) -> None:
        if self._closed:
            return
        self._closed = True
        self._network._open.discard(self)
        for sock in self._socks:
            self._loop.remove_reader(sock.fileno())
        self._transport.release(self._listening)
        for task in self._half_open:
            task.cancel()

    def _acceptable(self, listening: socket.socket) -> None:
        for _ in range(ACCEPT_BATCH):
            try:
                with self._transport.blaming("accept a connection"):
                    sock, host = self._listening.accept(listening)
                    connected(sock)
            except BlockingIOError, InterruptedError, ConnectionAbortedError:
                return
            except OSError as error:  # no descriptors or no memory; the connections wait in the backlog
                self._pause(error)
                return
            self._begin(sock, str(host))

    def _pause(self, error: OSError) -> None:
        network = self._network
        network.counters.accepts_failed += 1
        if not isinstance(error, TransportFault):  # The log has that already.
            reason = error.strerror or error
            network.warn(
                "accept", f"cannot accept connections on {self._address}: {reason}; raise the limit of open files"
            )
        for sock in self._socks:
            self._loop.remove_reader(sock.fileno())
        self._loop.call_later(ACCEPT_PAUSE_SECONDS, self._resume)

    def _resume(self) -> None:
        if not self._closed:
            for sock in self._socks:
                self._loop.add_reader(sock.fileno(), self._acceptable, sock)

    def _begin(self, sock: socket.socket, host: str) -> None:
        network = self._network
        if len(network.open_streams) >= CONNECTIONS_MAX:
            network.counters.connections_refused += 1
            self._transport.hang_up(sock)
            return
        if len(self._half_open) >= HALF_OPEN_MAX:
            # A normal handshake takes milliseconds, so the oldest one most likely comes from a peer that never finishes
            # it.
            oldest = next(iter(self._half_open))
            source = self._half_open.pop(oldest)
            oldest.cancel()
            network.counters.half_open_dropped += 1
            self._warn(source, f"{source} holds unfinished handshakes on {self._address}; the oldest is cancelled")
        task = self._loop.create_task(self._handshake(sock, host), name=f"handshake with {host}")
        self._half_open[task] = host
        task.add_done_callback(partial(self._ended, sock))

    def _ended(self, sock: socket.socket, task: asyncio.Task[None]) -> None:
        self._half_open.pop(task, None)
        if task.cancelled():
            self._hang_up(sock)  # A task that is cancelled before its first step runs nothing of its coroutine.
        elif (error := task.exception()) is not None:
            self._network._fatal(error, "accepting a connection")

    def _hang_up(self, sock: socket.socket) -> None:
        if sock.fileno() >= 0:  # Otherwise TLS has taken it over.
            self._transport.hang_up(sock)

    async def _handshake(self, sock: socket.socket, host: str) -> None:
        network = self._network
        stream = MessageStream(
            network._turn, network._fatal, network.open_streams, lambda stream: self._established(stream, host)
        )
        try:
            async with asyncio.timeout(HANDSHAKE_SECONDS):
                if network.without_tls is not None and await first_byte(self._loop, sock) not in (b"", TLS_HANDSHAKE):
                    await network.without_tls(sock, host)
                    return
                context = network._present_certificate().server_context
                await connect_tls(self._loop, sock, context, stream, self._transport.hang_up, server_side=True)
        except OSError as error:  # ssl.SSLError, a time-out and a broken connection are all OSErrors
            stream.refuse("the handshake failed")
            self._hang_up(sock)
            network.counters.handshakes_failed += 1
            if not _has_ended(error):
                self._warn(host, f"{host} failed to authenticate to {self._address}: {_why(error)}")
        except asyncio.CancelledError:
            stream.refuse("gave way")
            raise

    def _established(self, stream: MessageStream, host: str) -> None:
        """The handshake is complete: accepts the connection if the certificate names a node of this cluster."""
        network = self._network
        node = network._identity(stream)
        if node is None:
            network.counters.strangers += 1
            stream.refuse("its certificate names another cluster")
            self._warn(
                host,
                f"{host} showed a certificate of our CA that does not name a node of cluster "
                f"{self._certificate.cluster!r}: give it one made for this cluster",
            )
            return
        if refusal := network._distrust(stream, node):
            network.counters.handshakes_failed += 1
            stream.refuse(refusal)
            self._warn(host, f"node {node} at {host} is refused: {refusal}; `corral cert issue {node}` makes a new one")
            return
        stream.node = node
        if self._closed:
            stream.refuse("no longer listening")
            return
        try:
            stream.accept(self._accept)
        except Exception as error:
            network._fatal(error, "accepting a connection")

    def _warn(self, source: str, sentence: str) -> None:
        self._network.warn(source, sentence)


def _has_ended(error: OSError) -> bool:
    """Returns whether the other side just ended the connection, as correct nodes do when they give up an attempt."""
    return isinstance(error, ssl.SSLEOFError | ssl.SSLZeroReturnError | ConnectionError)


def _why(error: OSError) -> str:
    """The reason of a failed handshake, in words that help the operator of the other machine to repair it."""
    if isinstance(error, ssl.SSLCertVerificationError):
        return f"{error.verify_message}; it needs a certificate made with this cluster's CA"
    if isinstance(error, ssl.SSLError):
        reason = (error.reason or str(error)).replace("_", " ").lower()
        return f"{reason}; only nodes with a certificate of this cluster's CA may connect"
    if isinstance(error, TimeoutError):
        return f"no handshake within {HANDSHAKE_SECONDS:g} s"
    return error.strerror or str(error) or "the connection broke"


def _tls_error(address: str, error: ssl.SSLError) -> OSError:
    if isinstance(error, ssl.SSLCertVerificationError):
        reason = f"its certificate is not from our cluster's CA ({error.verify_message})"
        reason += "; check the clocks, and give a node that has missed a rotation new files with `corral cert issue`"
    else:
        reason = (error.reason or str(error)).replace("_", " ").lower()
    return ConnectionAbortedError(errno.ECONNABORTED, f"{address} cannot be trusted: {reason}")
