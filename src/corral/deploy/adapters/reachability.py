"""Tests the ports between machines, before the corrald of a new node runs.

A refused connection or a lost datagram looks the same with and without a firewall, so the new node listens for the
test. It confirms datagrams over TCP, because a firewall without state may drop an answer to the port of the caller.
This file is sent to machines that have no corral yet, so it uses only the standard library.

    python3 - bind PORTS                        prints for each port why no program can listen there, or ""
    python3 - meet PORTS SECONDS OWN CALLERS    prints for each port why it is not reached, or "", and listens at the
                                                ports OWN until this number of callers have finished

PORTS and OWN are lists of `Port` as JSON.
"""

import json
import os
import select
import socket
import sys
import threading
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from typing import Any, Literal, NamedTuple

QUESTION, END = b"corral?", b"corral."  # Each is followed by random bytes.
DATAGRAM_MAX = 16
DATAGRAMS_MAX = 512
ATTEMPT_SECONDS = 2
LOOK_SECONDS = 0.1
UNTESTED = "the TCP port with its number is closed"


class Port(NamedTuple):
    protocol: Literal["TCP", "UDP"]
    host: str
    number: int
    source: str = ""  # The caller has this address on the link.
    is_idle: bool = False  # No program needs to listen there, so a refusal counts as an answer.

    def _open(self) -> tuple[socket.socket, Any]:
        kind = socket.SOCK_STREAM if self.protocol == "TCP" else socket.SOCK_DGRAM
        family, *_, place = socket.getaddrinfo(self.host, self.number, type=kind)[0]
        return socket.socket(family, kind), place

    def at_each_address(self) -> "list[Port]":
        """A name may have several addresses, and corrald tries them all."""
        with suppress(OSError):
            if len(found := socket.getaddrinfo(self.host, self.number, type=socket.SOCK_STREAM)) > 1:
                return [self._replace(host=str(each[4][0])) for each in found]
        return [self]

    @contextmanager
    def bound(self) -> Iterator[socket.socket]:
        own, place = self._open()
        # Debian gives the name of a machine a loopback address there. corrald then listens on all addresses too.
        if _is_loopback(place[0]) and self.host not in (place[0], "localhost"):
            place = ("", *place[1:])
        with own:
            own.setblocking(False)
            own.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, self.protocol == "TCP")
            own.bind(place)
            if self.protocol == "TCP":
                own.listen()
            yield own

    @contextmanager
    def connected(self) -> Iterator[socket.socket]:
        own, place = self._open()
        with own:
            own.settimeout(ATTEMPT_SECONDS)
            with suppress(OSError):  # Like corrald, it lets the kernel choose if that address is of no use.
                source = str(socket.getaddrinfo(self.source, 0, own.family)[0][4][0])
                if not _is_loopback(source):
                    own.bind((source, 0))
            own.connect(place)
            yield own


def _is_loopback(address: str) -> bool:
    return address.startswith("127.") or address == "::1"


def why_taken(port: Port) -> str:
    try:
        with port.bound():
            return ""
    except OSError as error:
        return _cause(error)


def _cause(error: OSError) -> str:
    return (error.strerror or "no answer").lower()


@contextmanager
def listening(ports: Sequence[Port], callers: int = 1) -> Iterator[threading.Event]:
    """Answers at the ports until the event is set, which happens when all callers have finished. It is set from the
    beginning if a port for datagrams is not free. Another program that listens at a TCP port serves the test too."""
    ended, stack = threading.Event(), ExitStack()
    sockets: list[socket.socket] = []
    received: set[bytes] = set()

    def serve() -> None:
        with stack:
            while not ended.is_set() and sum(each.startswith(END) for each in received) < callers:
                for each in select.select(sockets, [], [], LOOK_SECONDS)[0]:
                    with suppress(OSError):
                        _answer(each, received)
        ended.set()

    for port in sorted(ports, reverse=True):  # A datagram is read before the connection that asks for it.
        try:
            sockets.append(stack.enter_context(port.bound()))
        except OSError:
            if port.protocol == "UDP":
                ended.set()
    thread = threading.Thread(target=serve, daemon=True)
    thread.start()
    try:
        yield ended
    finally:
        ended.set()
        thread.join(ATTEMPT_SECONDS)


def _answer(own: socket.socket, received: set[bytes]) -> None:
    if own.type == socket.SOCK_STREAM:
        with own.accept()[0] as caller:
            caller.send(b"".join(received), socket.MSG_DONTWAIT)
    elif (datagram := own.recv(DATAGRAM_MAX)).startswith((QUESTION, END)) and len(received) < DATAGRAMS_MAX:
        received.add(datagram)


def meet(ports: Sequence[Port], seconds: float, own: Sequence[Port] = (), callers: int = 0) -> list[str]:
    """Returns for each port why it was not reached in this time, or ""."""
    deadline, end = time.monotonic() + seconds, END + os.urandom(8)

    def reason(port: Port) -> str:
        question, known = QUESTION + os.urandom(8), ""
        while all(causes := [_attempt(each, question) for each in port.at_each_address()]):
            known = next((cause for cause in causes if cause != UNTESTED), known)
            if time.monotonic() >= deadline:
                return known
            time.sleep(LOOK_SECONDS)
        return ""

    with listening(own, callers) as ended, ThreadPoolExecutor(len(ports) or 1) as threads:
        reasons = list(threads.map(reason, ports))
        for port in (each for given in ports if given.protocol == "UDP" for each in given.at_each_address()):
            with suppress(OSError), port.connected() as connection:
                connection.send(end)
        ended.wait(deadline - time.monotonic())
    return reasons


def _attempt(port: Port, question: bytes) -> str:
    try:
        with port.connected() as connection:
            if port.protocol == "TCP":
                return ""
            connection.send(question)
    except OSError as error:
        return "" if port.is_idle and isinstance(error, ConnectionRefusedError) else _cause(error)
    with suppress(OSError), port._replace(protocol="TCP").connected() as asking, asking.makefile("rb") as answer:
        return "" if question in answer.read(DATAGRAMS_MAX * DATAGRAM_MAX) else "no datagram arrives"
    return UNTESTED


def main(action: str, ports: Any, seconds: float = 0, own: Any = (), callers: int = 0) -> list[str]:
    ports, own = ([Port(*fields) for fields in each] for each in (ports, own))
    return [*map(why_taken, ports)] if action == "bind" else meet(ports, seconds, own, callers)


if __name__ == "__main__":
    print(f"\n{json.dumps(main(sys.argv[1], *map(json.loads, sys.argv[2:])))}")  # noqa: T201
