"""The suite over `tcp` and the example of the guide, and transports with faults. tests/tipc has `tipc`."""

import asyncio
import errno
import re
import socket
from pathlib import Path
from typing import Any

import pytest
import uvloop

from corral.base.errors import ProviderError
from corral.config.providers import TRANSPORTS
from corral.real.net.transports import tcp, tipc, udp
from corral.real.net.transports.chosen import ChosenTransport
from corral.testing import Check, transport
from tests.conformance.rigs import each
from tests.support.packages import install
from tests.support.plants.beside import caught_by
from tests.support.real.worlds import Acceptor, Bench, Recorder, eventually, on_loop

ANY = "127.0.0.1:0"
PAGE = Path(__file__).parents[2] / "docs/python/transports.md"


def on_tcp(node: int) -> Any:
    return transport.installed("tcp", f"127.0.0.{node}")


@each(transport.CHECKS, lacks={transport.CUTS})
def test_tcp(check: Check) -> None:
    """tests/tipc runs the suite once more over `tcp`, on a network that it can cut."""
    check.run(on_tcp, run=uvloop.run)


@each(transport.CHECKS, lacks={transport.CUTS})
def test_the_example_of_the_guide(check: Check, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    source, test = re.findall(r"^```python\n(.*?)^```$", PAGE.read_text(), re.MULTILINE | re.DOTALL)
    (tmp_path / "unix_transport.py").write_text(source)
    install(monkeypatch, tmp_path, TRANSPORTS, unix="unix_transport:UnixTransport")
    names: dict[str, Any] = {}
    exec(test, names)
    names["test_unix"](check)


def one_listener() -> None:
    Check(transport.an_address_has_one_listener_until_that_closes).run(on_tcp)


@caught_by("WORLD-17", one_listener)
def test_plant_listeners_share_an_address(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(socket, "SO_REUSEADDR", socket.SO_REUSEPORT)


def test_tipc_is_certain_only_about_its_own_machine() -> None:
    for status in (errno.EHOSTUNREACH, errno.ECONNREFUSED, errno.ETIMEDOUT):
        for is_local in (False, True):
            error = tipc._not_connected("host:1", tipc._Service(64, 1, is_local), status)
            assert isinstance(error, ConnectionRefusedError) == (is_local and status != errno.ETIMEDOUT)


@caught_by("WORLD-16", test_tipc_is_certain_only_about_its_own_machine)
def test_plant_a_missing_name_is_a_refusal(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(tipc, "_not_connected", lambda *_: ConnectionRefusedError())


# --- faults of a provider (WORLD-18) ---------------------------------------------------------------------------------


def fail(*_: object) -> None:
    raise KeyError("a bug")


async def nothing(*_: object) -> None:
    return None


class Failing:
    __init__ = fail


def test_a_transport_that_cannot_start_is_one_sentence(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def without_tipc(_kind: object) -> None:
        raise OSError(errno.EAFNOSUPPORT, "Address family not supported by protocol")

    install(monkeypatch, tmp_path, TRANSPORTS, failing=Failing)
    monkeypatch.setattr(tipc, "_socket", without_tipc)
    for name, table, sentence in (
        ("failing", {}, r"the transport failing cannot start \(KeyError: 'a bug'\)"),
        ("absent", {}, "no installed package provides the transport 'absent'"),
        ("tipc", {}, "the transport tipc cannot start: this kernel has no TIPC; run `modprobe tipc`"),
        ("tipc", {"realms": "x"}, "comm.settings.*realm"),
    ):
        with pytest.raises(ProviderError, match=sentence):
            ChosenTransport(name, table, print)


@pytest.mark.parametrize("fault", [fail, nothing])
@pytest.mark.parametrize("method", ["listen", "connect", "datagrams"])
def test_a_fault_in_making_a_socket_is_an_os_error(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, method: str, fault: Any
) -> None:
    monkeypatch.setattr(tcp.TcpTransport, method, fault)
    arguments = (ANY, 2, Recorder()) if method == "connect" else (ANY, Acceptor())

    async def body(bench: Bench) -> None:
        with pytest.raises(OSError, match=r"the transport tcp cannot .* \(\w+Error: ") as raised:
            await getattr(bench.world(1).network, method)(*arguments)
        assert not isinstance(raised.value, ConnectionRefusedError)

    on_loop(tmp_path, body)


def test_other_faults_are_logged_and_pass(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    async def body(bench: Bench) -> None:
        one, two, acceptor, got = bench.world(1).network, bench.world(2).network, Acceptor(), []
        listener = await one.listen(ANY, acceptor)
        datagrams = await one.datagrams(ANY, lambda _sender, payload: got.append(payload))
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(udp.UdpSockets, "address_of", fail)
            datagrams.send(datagrams.address, b"lost")
            patch.setattr(udp.UdpSockets, "way_to", fail)
            datagrams.send(datagrams.address, b"lost")
            patch.setattr(tcp._TcpListening, "accept", fail)
            connecting = asyncio.ensure_future(two.connect(listener.address, 1, Recorder()))
            await eventually(
                lambda: bool(bench.bugs) or ("name the sender" in caplog.text and "accept a" in caplog.text)
            )
        datagrams.send(datagrams.address, b"later")
        connection = await connecting
        assert got == [b"later"]
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(tcp.TcpTransport, "hang_up", fail)
            connection.close()
            await acceptor.handlers[0].wait_broken()
            await eventually(lambda: not two.open_streams)
        for task in ("send a datagram", "close a connection"):
            assert f"the transport tcp cannot {task} (KeyError: 'a bug')" in caplog.text
        assert "Traceback" not in caplog.text

    on_loop(tmp_path, body)


def survives_a_fault(tmp_path: Path) -> None:
    async def body(bench: Bench) -> None:
        world = bench.world(1)
        datagrams = await world.network.datagrams(ANY, print)
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(udp.UdpSockets, "way_to", fail)
            world.call_at(0, lambda: datagrams.send(ANY, b"heartbeat"))
            await eventually(lambda: bool(bench.bugs or world.network.counters.datagrams_dropped))

    on_loop(tmp_path, body)


@caught_by("WORLD-18", survives_a_fault)
def test_plant_an_exception_of_a_transport_escapes(patch: pytest.MonkeyPatch) -> None:
    def report(_transport, _task, error):
        raise error

    patch.setattr(ChosenTransport, "report", report)
