"""The simulator's TCP against Linux's. The figures were measured with real sockets between two network namespaces, with
the options of the product and CUBIC, and without TCP_RTO_MAX_MS and the linear time-outs of a SYN, which Linux 6.1
lacks. Under a loss of 30 % in each direction, the share of slow round trips must agree within a factor of two."""

import asyncio
import contextlib

import pytest

from corral.base.time import MILLISECOND, SECOND
from tests.simulator import tcp
from tests.simulator.links import Cut, Loss, Narrow
from tests.unit.simulator.rig import Recorder, simulate

ADDRESS = "10.0.0.1:7000"


class Echo(Recorder):
    def __init__(self, connection):
        super().__init__()
        self.connection = connection

    def received(self, messages):
        self.connection.send([bytes(200)])


class Caller(Recorder):
    def __init__(self, sim, process):
        super().__init__()
        self._sim, self._process = sim, process
        self._woken = asyncio.Event()

    def received(self, messages):
        self._woken.set()

    def broken(self, reason):
        super().broken(reason)
        self._woken.set()

    async def connect(self, **options):
        self.connection = await self._process.world.network.connect(ADDRESS, 1, self, **options)
        return self

    async def trip(self, size=200):
        """Returns the seconds until the answer or the break."""
        began = self._sim.now
        self._woken.clear()
        self.connection.send([bytes(size)])
        await self._woken.wait()
        return (self._sim.now - began) / SECOND


def measure(rule, each, count=1, *, lasts=None, **options):
    """Returns the results of `each` for `count` connections that were made before the rule."""

    async def body(sim):
        server, client = sim.machines["n1"].attach("server"), sim.machines["n2"].attach("client")
        await server.world.network.listen(ADDRESS, Echo)
        callers = [await Caller(sim, client).connect(**options) for _ in range(count)]
        sim.network.lay(rule, ["n1"], ["n2"], both=True)
        if lasts is not None:
            asyncio.get_running_loop().call_later(lasts, sim.network.heal)
        return await asyncio.gather(*map(each, callers))

    return simulate(body, latency_high=MILLISECOND // 5)


def share(times, *, over):
    return sum(each > over for each in times) / len(times)


@pytest.mark.parametrize(("cut", "linux"), [(3.6, 6.8), (7, 13.5)])
def test_the_pauses_double_so_a_cut_lasts_nearly_twice_as_long(cut, linux):
    assert measure(Cut(), Caller.trip, lasts=cut) == [pytest.approx(linux, rel=0.03)]


@pytest.mark.parametrize(("size", "count", "linux"), [(200, 40, {2: 0.047, 6: 0.012}), (8000, 40, {2: 0.29, 6: 0.16})])
def test_round_trips_under_loss_are_as_slow_as_on_linux(size, count, linux):
    async def trips(caller):
        times, end = [], caller._sim.now + 35 * SECOND
        while caller._sim.now < end and not caller.breaks:
            times.append(await caller.trip(size))
            await asyncio.sleep(0.5)
        return times

    times = [each for times in measure(Loss(0.3), trips, count) for each in times]
    for seconds, part in linux.items():
        assert part / 2 < share(times, over=seconds) < part * 2


def test_a_connect_under_loss_is_as_slow_as_on_linux():
    async def dial(caller):
        began = caller._sim.now
        with contextlib.suppress(TimeoutError):
            await caller.connect()
        return (caller._sim.now - began) / SECOND

    assert share(measure(Loss(0.3), dial, 600), over=2) == pytest.approx(0.31, abs=0.05)


@pytest.mark.parametrize(("cut", "connected"), [(0.5, 1), (1.5, 3)])
def test_a_syn_is_repeated_after_a_second_and_then_after_two(cut, connected):
    async def dial(caller):
        began = caller._sim.now
        await caller.connect()
        return (caller._sim.now - began) / SECOND

    assert measure(Cut(), dial, lasts=cut) == [pytest.approx(connected, abs=0.01)]


async def idle_for_a_minute(caller):
    await asyncio.sleep(60)
    return bool(caller.breaks)


@pytest.mark.parametrize(("interval", "linux"), [(5 * SECOND, 97), (tcp.KEEPALIVE_INTERVAL, 1)])
def test_the_interval_of_keepalive_decides_how_many_idle_connections_break_under_loss(monkeypatch, interval, linux):
    monkeypatch.setattr(tcp, "KEEPALIVE_INTERVAL", interval)
    assert sum(measure(Loss(0.3), idle_for_a_minute, 100)) == pytest.approx(linux, abs=5)


def test_large_packets_that_are_dropped_break_a_connection_unless_its_segments_are_small():
    async def send(caller):
        return await caller.trip(), await caller.trip(60_000), caller.breaks

    [(small, large, breaks)] = measure(Narrow(1348), send)
    assert (small < 0.01, round(large), breaks) == (True, 15, ["timed out"])
    [(_, large, breaks)] = measure(Narrow(1348), send, small_packets=True)
    assert (large < 0.01, breaks) == (True, [])


def test_links_without_a_fault_do_not_run_the_model(monkeypatch):
    async def body(sim):
        server, client = sim.machines["n1"].attach("server"), sim.machines["n2"].attach("client")
        await server.world.network.listen(ADDRESS, Echo)
        caller = await Caller(sim, client).connect()
        sim.network.lay(Loss(0.3), ["n1"], ["n2"], both=True)
        await caller.trip()
        sim.network.heal()
        await asyncio.sleep(20)
        for name in ("write", "_check_idle"):
            monkeypatch.delattr(tcp.Socket, name)
        monkeypatch.delattr(tcp, "pair")
        sim.network.lay(Cut(), ["n1"], ["n3"], both=True)
        other = await Caller(sim, client).connect()
        return max(await caller.trip(), await other.trip())

    assert simulate(body, machines=3) < 0.01
