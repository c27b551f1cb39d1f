"""Ports between programs on two nodes, beside ZeroMQ with CURVE encryption in the same run.

Each side is a process of its own. A round trip has one message of 100 bytes under way. A rate counts messages of 100
bytes from the first send until the receiver has confirmed the last one. ZeroMQ has a DEALER socket on each side, which
connect directly over TCP; the messages of corral pass the corralds of both nodes. asyncio runs on uvloop for both.

    python -m bench.ports [--runs 5] [--json FILE]          (ZeroMQ needs `pip install pyzmq`)
"""

import argparse
import contextlib
import multiprocessing
import time
from collections.abc import Callable, Iterator
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Final

import uvloop
from bench.common import HEADING, Results, Row, Spent, cluster, corralds

import corral

MESSAGE: Final = bytes(100)
LAST: Final = b"last"
TRIPS: Final = 3000
STREAMED: Final = 200_000
ADDRESS: Final = "tcp://127.0.0.1"


# --- corral ----------------------------------------------------------------------------------------------------------


async def _echo(socket: str) -> None:
    async with corral.connect(socket) as connected, await connected.port("bench") as port:
        async for item in port:
            if isinstance(item, corral.PortMessage) and item.request:
                await port.reply(item, item.data)


def serve(socket: str) -> None:
    uvloop.run(_echo(socket))


async def with_asyncio(socket: str, *, streams: bool) -> float:
    """Returns the seconds for each message."""
    async with corral.connect(socket) as connected, await connected.port("bench") as port:
        peer = port.peers[0] if port.peers else (await anext(port)).peer  # type: ignore[union-attr]
        begun = time.perf_counter()
        if streams:
            for _ in range(STREAMED):
                await port.send(MESSAGE, to=peer)
            await port.request(peer, LAST)
        else:
            for _ in range(TRIPS):
                await port.request(peer, MESSAGE)
        return (time.perf_counter() - begun) / (STREAMED if streams else TRIPS)


def with_threads(socket: str) -> float:
    with corral.sync.connect(socket) as connected, connected.port("bench") as port:
        peer = port.peers[0]
        begun = time.perf_counter()
        for _ in range(TRIPS):
            port.request(peer, MESSAGE)
        return (time.perf_counter() - begun) / TRIPS


# --- ZeroMQ ----------------------------------------------------------------------------------------------------------


async def _zmq_echo(secret: bytes, ports: Any) -> None:
    import zmq.asyncio

    socket = zmq.asyncio.Context().socket(zmq.DEALER)
    socket.curve_server, socket.curve_secretkey = True, secret
    ports.put(socket.bind_to_random_port(ADDRESS))
    while True:
        data = await socket.recv()
        if data[0]:
            await socket.send(data)


def zmq_serve(secret: bytes, ports: Any) -> None:
    uvloop.run(_zmq_echo(secret, ports))


@contextlib.contextmanager
def _zmq_client(context: Any, port: int, server_key: bytes) -> Iterator[Any]:
    import zmq

    socket = context.socket(zmq.DEALER)
    socket.curve_publickey, socket.curve_secretkey = zmq.curve_keypair()
    socket.curve_serverkey = server_key
    socket.connect(f"{ADDRESS}:{port}")
    try:
        yield socket
    finally:
        socket.close(0)
        context.term()
        time.sleep(0.1)  # The server must drop this connection before the next one gets all its answers.


async def zmq_with_asyncio(port: int, key: bytes, *, streams: bool) -> float:
    import zmq.asyncio

    asking = b"?" + MESSAGE[1:]
    with _zmq_client(zmq.asyncio.Context(), port, key) as socket:
        await socket.send(asking)
        await socket.recv()
        begun = time.perf_counter()
        for _ in range(STREAMED if streams else 0):
            await socket.send(MESSAGE)
        for _ in range(1 if streams else TRIPS):
            await socket.send(asking)
            await socket.recv()
        return (time.perf_counter() - begun) / (STREAMED if streams else TRIPS)


def zmq_with_threads(port: int, key: bytes) -> float:
    import zmq

    asking = b"?" + MESSAGE[1:]
    with _zmq_client(zmq.Context(), port, key) as socket:
        socket.send(asking)
        socket.recv()
        begun = time.perf_counter()
        for _ in range(TRIPS):
            socket.send(asking)
            socket.recv()
        return (time.perf_counter() - begun) / TRIPS


# --- the run ---------------------------------------------------------------------------------------------------------


@contextlib.contextmanager
def running(server: Callable[..., None], *arguments: Any) -> Iterator[int]:
    process = multiprocessing.get_context("spawn").Process(target=server, args=arguments)
    process.start()
    try:
        yield process.pid or 0
    finally:
        process.kill()
        process.join()


def measure(results: Results, runs: int) -> None:
    trip = Row("round trip, asyncio", "µs", "ZeroMQ")
    threads = Row("round trip, from a thread", "µs", "ZeroMQ")
    rate = Row("messages of 100 B, asyncio", "/s", "ZeroMQ")
    import zmq

    public, secret = zmq.curve_keypair()
    ports = multiprocessing.get_context("spawn").Queue()
    with cluster(nodes=2, detect=2) as layout, running(serve, str(layout.node(2).socket)) as pid:
        socket, pids = str(layout.node(1).socket), [pid, *corralds(layout, 1, 2)]
        with running(zmq_serve, secret, ports):
            port = ports.get()
            for _ in range(runs):
                with Spent(pids) as spent:
                    ours = uvloop.run(with_asyncio(socket, streams=False))
                theirs = uvloop.run(zmq_with_asyncio(port, public, streams=False))
                trip.add(ours * 1e6, cpu_us=spent.cpu / TRIPS * 1e6, beside=theirs * 1e6)
                threads.add(with_threads(socket) * 1e6, beside=zmq_with_threads(port, public) * 1e6)
                ours = uvloop.run(with_asyncio(socket, streams=True))
                rate.add(1 / ours, beside=1 / uvloop.run(zmq_with_asyncio(port, public, streams=True)))
    results.add(trip, threads, rate)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--runs", type=int, default=5)
    parser.add_argument("--json", type=Path)
    options = parser.parse_args()
    if find_spec("zmq") is None:
        raise SystemExit("ZeroMQ is not installed; run `pip install pyzmq` in this environment")
    results = Results("ports")
    print(HEADING)
    measure(results, options.runs)
    results.write(options.json)


if __name__ == "__main__":
    main()
