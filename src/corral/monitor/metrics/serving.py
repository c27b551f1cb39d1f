"""Serves the metrics by HTTP, or writes them to a file for the textfile collector of node_exporter."""

import asyncio
import socket
import sys
import threading
import time
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from socketserver import ThreadingMixIn
from typing import Any, Final, final
from wsgiref.simple_server import WSGIRequestHandler, WSGIServer, make_server

from prometheus_client import CollectorRegistry, generate_latest, make_wsgi_app
from prometheus_client.core import Metric
from prometheus_client.registry import Collector

from corral.base.errors import ClusterError
from corral.monitor.metrics.families import families
from corral.monitor.metrics.scrape import scrape
from corral.real.atomic import write_file

REQUESTS_MAX: Final = 8  # at a time; further ones are refused
READ_MAX: Final = 64 << 10
BUSY: Final = b"HTTP/1.0 503 Service Unavailable\r\nRetry-After: 1\r\nContent-Length: 0\r\n\r\n"
READER_S: Final = 5.0  # for a client that does not send or read


@final
class Scraper(Collector):
    """Asks corrald at each scrape. Scrapes at the same time wait for each other, so that corrald has one caller."""

    def __init__(self, corrald: str) -> None:
        self._corrald = corrald
        self._alone = threading.Lock()

    def collect(self) -> Iterable[Metric]:
        with self._alone:
            begun = time.monotonic()
            found = asyncio.run(scrape(self._corrald))
            return families(found, time.monotonic() - begun)

    def describe(self) -> Iterable[Metric]:
        """Describes no metrics, so that the registry does not ask corrald."""
        return ()


def registry(corrald: str) -> CollectorRegistry:
    found = CollectorRegistry()
    found.register(Scraper(corrald))
    return found


class Server(ThreadingMixIn, WSGIServer):
    daemon_threads = True

    def __init__(self, *arguments: Any) -> None:
        self._free = threading.BoundedSemaphore(REQUESTS_MAX)
        super().__init__(*arguments)

    def process_request(self, request: Any, client_address: Any) -> None:
        if self._free.acquire(blocking=False):
            super().process_request(request, client_address)
        else:
            request.setblocking(False)
            with suppress(OSError):
                request.recv(READ_MAX)  # unread bytes would make the kernel discard the answer
            with suppress(OSError):
                request.send(BUSY)
            self.shutdown_request(request)

    def process_request_thread(self, request: Any, client_address: Any) -> None:
        try:
            super().process_request_thread(request, client_address)
        finally:
            self._free.release()

    def handle_error(self, request: Any, client_address: Any) -> None:
        """A client that disconnects or is too slow is not worth a traceback."""
        if not isinstance(sys.exception(), OSError):
            super().handle_error(request, client_address)


class Server6(Server):
    address_family = socket.AF_INET6


class Handler(WSGIRequestHandler):
    timeout = READER_S

    def log_message(self, format: str, *arguments: Any) -> None:
        """Logs nothing, because every scrape would add a line."""


def serve(corrald: str, host: str, port: int) -> WSGIServer:
    """A server that listens. Its `serve_forever` answers."""
    try:
        kind = Server6 if ":" in host else Server
        return make_server(host, port, make_wsgi_app(registry(corrald)), kind, Handler)
    except OSError as error:
        reason = f"cannot listen at {host} port {port} ({error.strerror or error})"
        raise ClusterError(f"{reason}; choose another address with --listen") from None


def write(corrald: str, path: str) -> None:
    try:
        # node_exporter runs as another user.
        write_file(Path(path), generate_latest(registry(corrald)), 0o644, durable=False)
    except OSError as error:
        raise ClusterError(f"{path} cannot be written ({error.strerror or error}); name another file") from None
