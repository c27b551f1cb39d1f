"""Tests the ports between a new node and the members, before the corrald of the new node runs.

A refused connection or a lost datagram looks the same with and without a firewall, so the new node listens for the
test. This file is sent to machines that have no corral yet, so it uses only the standard library.

    python3 - listen SECONDS PORTS     answers at these ports until a caller has finished
    python3 - call SECONDS PORTS       prints for each port why it is not reached, or ""

PORTS is a list of `Port` as JSON.
"""

import json
import select
import socket
import sys
import threading
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from typing import Any, Literal, NamedTuple

QUESTION, ANSWER, END = b"corral port?", b"corral port!", b"corral port."
ATTEMPT_SECONDS = 2
LOOK_SECONDS = 0.1


class Port(NamedTuple):
    protocol: Literal["TCP", "UDP"]
    host: str
    number: int
    source: str = ""  # The caller has this address on the link.
    is_idle: bool = False  # No program needs to listen there, so a refusal counts as an answer.

    def open(self) -> tuple[socket.socket, Any]:
        """Returns a new socket, and the address of the port for it."""
        kind = socket.SOCK_STREAM if self.protocol == "TCP" else socket.SOCK_DGRAM
        family, *_, place = socket.getaddrinfo(self.host, self.number, type=kind)[0]
        return socket.socket(family, kind), place


@contextmanager
def listening(ports: Sequence[Port]) -> Iterator[threading.Event]:
    """Answers at the ports until the event is set, which a caller does when it has finished. The event is set from the
    beginning if a port for datagrams is not free. Another program that listens at a TCP port serves the test too."""
    ended, stack = threading.Event(), ExitStack()
    sockets: list[socket.socket] = []

    def serve() -> None:
        with stack:
            while not ended.is_set():
                for each in select.select(sockets, [], [], LOOK_SECONDS)[0]:
                    with suppress(OSError):
                        if _answer(each) == END:
                            ended.set()

    for port in ports:
        try:
            own, place = port.open()
            stack.enter_context(own).setblocking(False)
            own.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, port.protocol == "TCP")
            own.bind(place)
            if port.protocol == "TCP":
                own.listen()
            sockets.append(own)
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


def _answer(own: socket.socket) -> bytes:
    if own.type == socket.SOCK_STREAM:
        own.accept()[0].close()
        return b""
    data, sender = own.recvfrom(64)
    if data == QUESTION:
        own.sendto(ANSWER, sender)
    return data


def call(ports: Sequence[Port], seconds: float) -> list[str]:
    """Returns for each port why it was not reached in this time, or ""."""
    deadline = time.monotonic() + seconds

    def reason(port: Port) -> str:
        while (cause := _attempt(port, QUESTION)) and time.monotonic() < deadline:
            time.sleep(LOOK_SECONDS)
        return cause

    with ThreadPoolExecutor(len(ports) or 1) as threads:
        reasons = list(threads.map(reason, ports))
    for port in ports:
        if port.protocol == "UDP":
            _attempt(port, END)
    return reasons


def _attempt(port: Port, datagram: bytes) -> str:
    try:
        own, place = port.open()
        with own:
            own.settimeout(ATTEMPT_SECONDS)
            with suppress(OSError):  # Like corrald, it lets the kernel choose if that address is of no use.
                source = str(socket.getaddrinfo(port.source, 0, own.family)[0][4][0])
                if not source.startswith("127.") and source != "::1":
                    own.bind((source, 0))
            own.connect(place)
            if port.protocol == "UDP":
                own.send(datagram)
                if datagram == QUESTION and own.recv(64) != ANSWER:
                    return "another program answers"
    except OSError as error:
        if not (port.is_idle and isinstance(error, ConnectionRefusedError)):
            return (error.strerror or "no answer").lower()
    return ""


if __name__ == "__main__":
    SECONDS, PORTS = float(sys.argv[2]), [Port(*each) for each in json.loads(sys.argv[3])]
    if sys.argv[1] == "call":
        print(f"\n{json.dumps(call(PORTS, SECONDS))}")  # noqa: T201
    else:
        with listening(PORTS) as ENDED:
            ENDED.wait(SECONDS)
