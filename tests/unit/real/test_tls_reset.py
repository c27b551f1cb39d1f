"""A peer may reset a connection before its handshake has begun."""

import asyncio
import gc
import os
import select
import socket
import ssl
import struct

import pytest

from corral.real.net.stream import MessageStream
from corral.real.net.tls import connect_tls
from corral.real.turn import Turn


def test_a_socket_that_was_reset_is_closed_with_the_error():
    """The reset may come after any look at the socket. Newer versions of Python close the socket themselves."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        sock = socket.create_connection(server.getsockname())
        with server.accept()[0] as peer:
            peer.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    assert select.select([sock], [], [], 10)[0]
    sock.setblocking(False)
    context, closed = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), []
    context.check_hostname = False

    def hang_up(own):
        closed.append(own.fileno())
        own.close()

    async def connect():
        loop = asyncio.get_running_loop()
        stream = MessageStream(Turn(loop), lambda _error, _where: None, set())
        await connect_tls(loop, sock, context, stream, hang_up, server_side=False)

    number = sock.fileno()
    with pytest.raises(ConnectionResetError):
        asyncio.run(connect())
    assert not os.path.lexists(f"/proc/self/fd/{number}")
    gc.collect()
    assert closed in ([number], [])
