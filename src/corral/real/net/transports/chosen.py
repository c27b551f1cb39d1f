"""The transport that a process uses. Its code may come from any package, so every call of it is guarded (WORLD-18)."""

import errno
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from socket import SOCK_STREAM, socket
from typing import Any, Final, final

from corral.api.transport import Bound, Transport, Warn
from corral.base.errors import ProviderError
from corral.config.providers import FAULTS, TRANSPORTS
from corral.config.toml import WrongSetting


class TransportFault(OSError):
    """A transport has raised an exception that its contract does not allow."""


@final
class ChosenTransport:
    """Loads a provider with its table of settings. Raises ProviderError."""

    def __init__(self, name: str, table: Mapping[str, Any], warn: Warn) -> None:
        self.name: Final = name
        self.table: Final = dict(table)
        self._warn: Final = warn
        try:
            settings = TRANSPORTS.settings(name, table, ("comm", "settings"))
        except WrongSetting as error:
            raise ProviderError(f"{error}; install the same version of the transport {name} everywhere") from None
        with TRANSPORTS.blaming(name, "start", table):
            try:
                self.provider: Final[Transport] = TRANSPORTS.load(name)(settings, warn)
            except OSError as error:
                raise ProviderError(f"the transport {name} cannot start: {error.strerror or error}") from None

    @contextmanager
    def blaming(self, task: str) -> Iterator[None]:
        """Lets only OSError pass. `task` continues "cannot"."""
        try:
            yield
        except OSError:
            raise
        except FAULTS as error:
            raise TransportFault(errno.EPROTO, self.report(task, error)) from None

    def report(self, task: str, error: BaseException) -> str:
        """Warns of a fault of the provider, and returns the sentence."""
        sentence = str(TRANSPORTS.blame(self.name, task, error, self.table))
        self._warn(task, sentence)
        return sentence

    @contextmanager
    def surviving(self, task: str) -> Iterator[None]:
        """Lets no exception pass."""
        try:
            yield
        except FAULTS as error:
            self.report(task, error)

    def opened(self, bound: Bound) -> tuple[tuple[socket, ...], str]:
        """Returns the sockets and the address, or closes them and raises. Call it within `blaming`."""
        try:
            sockets = tuple(bound.sockets)
            if not sockets:
                raise ValueError("it has returned no socket")
            return tuple(map(usable, sockets)), str(bound.address)
        except Exception:
            self.release(bound)
            raise

    def release(self, bound: Bound) -> None:
        with self.surviving("close its sockets"):
            bound.close()

    def hang_up(self, connection: socket) -> None:
        with self.surviving("close a connection"):
            self.provider.hang_up(connection)
        connection.close()  # This does nothing unless the provider has failed.

    def close(self) -> None:
        with self.surviving("end"):
            self.provider.close()


def usable(sock: socket) -> socket:
    """Checks a socket from a provider. A blocking one would stop the event loop."""
    if not isinstance(sock, socket):
        raise TypeError(f"it has returned {type(sock).__name__} instead of a socket")
    sock.setblocking(False)
    return sock


def connected(sock: socket) -> socket:
    """Checks a connection from a provider."""
    if usable(sock).type != SOCK_STREAM:
        sock.close()
        raise TypeError("its connection is not of the type SOCK_STREAM")
    return sock
