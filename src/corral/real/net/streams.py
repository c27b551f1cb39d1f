"""The living streams of one kind, for the end of the process and for its forked children."""

from socket import socket
from typing import cast, final

from corral.real.fork import owned_by
from corral.real.net.stream import MessageStream


@final
class Streams(set[MessageStream]):
    """Each stream adds and removes itself."""

    def __init__(self) -> None:
        super().__init__()
        self.connecting: set[socket] = set()  # of streams that may not have added themselves yet
        owned_by(self)

    def own_descriptors(self) -> list[int]:
        sockets = [*self.connecting, *(stream.extra("socket") for stream in self)]
        descriptors = [cast(int, sock.fileno()) for sock in sockets]
        return [descriptor for descriptor in descriptors if descriptor >= 0]

    def close(self) -> None:
        """Closes all streams; each sends what is possible first."""
        for stream in list(self):
            stream.close()

    def drop(self) -> None:
        """Breaks all streams at once, without sending their queued data."""
        for stream in list(self):
            stream.drop()
