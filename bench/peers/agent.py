"""Calls of functions in a node. The program is the side of the node, and `Node` that of the benchmark.

python -m bench.peers.agent HOST NUMBER
"""

import pickle
import socket
import sys
import traceback
from collections.abc import Callable
from typing import Any, Final, cast

from bench.peers import jobs

PORT: Final = 10700
PATIENCE: Final = 600  # seconds; a bound for a node that hangs


class JobFailed(Exception):
    """A function has raised an error in a node. The node can go on."""


class Link:
    def __init__(self, connection: socket.socket) -> None:
        with connection:
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            self._stream = connection.makefile("rwb")

    def send(self, message: object) -> None:
        pickle.dump(message, self._stream)
        self._stream.flush()

    def receive(self) -> Any:
        return pickle.load(self._stream)


class Node:
    """A node whose agent has connected. A call raises EOFError or OSError if the node is gone or hangs."""

    def __init__(self, connection: socket.socket) -> None:
        connection.settimeout(PATIENCE)
        self._link = Link(connection)
        self.number: int = self._link.receive()

    def start[**P, T](self, job: Callable[P, T], *arguments: P.args, **options: P.kwargs) -> Callable[[], T]:
        """Returns a function that waits for the result. Call it before the next job of this node."""
        self._link.send((job, arguments, options))

        def wait() -> T:
            result, error = self._link.receive()
            if error:
                raise JobFailed(f"node {self.number}: {error}")
            return cast(T, result)

        return wait

    def call[**P, T](self, job: Callable[P, T], *arguments: P.args, **options: P.kwargs) -> T:
        return self.start(job, *arguments, **options)()


def results[T](*started: Callable[[], T]) -> list[T]:
    """Waits for all these jobs, also if one fails, so that no answer stays in a link."""
    found, failures = [], []
    for wait in started:
        try:
            found.append(wait())
        except JobFailed as failure:
            failures.append(failure)
    if failures:
        raise failures[0]
    return found


def on_all[**P, T](nodes: list[Node], job: Callable[P, T], *arguments: P.args, **options: P.kwargs) -> list[T]:
    return results(*(node.start(job, *arguments, **options) for node in nodes))


def main() -> None:
    jobs.node = int(sys.argv[2])
    link = Link(socket.create_connection((sys.argv[1], PORT)))
    link.send(jobs.node)
    while True:
        job, arguments, options = link.receive()
        try:
            answer = job(*arguments, **options), ""
        except Exception:
            answer = None, traceback.format_exc(-2)
        link.send(answer)


if __name__ == "__main__":
    main()
