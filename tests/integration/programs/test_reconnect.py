"""Programs across a restart of a real corrald or of its lock service (docs/python/locks.md, After a restart)."""

import asyncio
import os
import random
import signal
import sys
import threading
import time
from collections.abc import Callable, Coroutine, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
import tooz
from tooz.coordination import ToozConnectionError, get_coordinator

import corral
from corral import recipes, sync
from corral.localcluster.cluster import LocalCluster
from corral.mount import processes
from tests.integration.localdisk import local_cluster
from tests.support.forms import sized

pytestmark = pytest.mark.slow


class Nodes:
    """Three nodes, of which node 2 restarts."""

    def __init__(self, cluster: LocalCluster, sockets: list[Path]) -> None:
        self.cluster = cluster
        self.one, self.two = sockets

    def start(self) -> None:
        self.cluster.start(2)
        self.cluster.wait_ready((1, 2, 3))

    def restart(self) -> None:
        self.cluster.stop(2)
        self.start()

    def crash(self) -> None:
        self.cluster.kill(2)
        self.start()

    def kill_lock_service(self) -> None:
        for process in self.cluster.participants(2):
            processes.send(process, signal.SIGKILL)


@pytest.fixture(scope="module")
def nodes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Nodes]:
    with local_cluster(tmp_path_factory.mktemp("reconnect") / "c", "--detect=3", nodes=3) as layout:
        yield Nodes(LocalCluster(layout, layout.load(), lambda _: None), [layout.node(n).socket for n in (1, 2)])


def run(story: Coroutine[Any, Any, None]) -> None:
    asyncio.run(asyncio.wait_for(story, 120))


def wait_lost(space: sync.Space) -> None:
    """Waits in another thread, so that this one does not learn of the loss."""
    waiting = threading.Thread(target=lambda: list(space.watch()))
    waiting.start()
    waiting.join()


@pytest.mark.parametrize("fault", [Nodes.restart, Nodes.crash, Nodes.kill_lock_service])
def test_a_lost_lock_is_reported_once_and_the_same_lockspace_works_again(
    nodes: Nodes, fault: Callable[[Nodes], None]
) -> None:
    with sync.connect(nodes.two) as cluster:
        space = cluster.lockspace("once")
        with space.lock("kept", keep=True) as kept:
            kept_token = kept.token
        held = space.lock("a")
        descriptors = len(os.listdir("/proc/self/fd"))
        fault(nodes)
        wait_lost(space)
        with pytest.raises(corral.LockLost):
            space.lock("b")
        with space.lock("a", timeout=60) as again:
            assert again.token > held.token
            assert not held.valid
            with pytest.raises(corral.LockLost):
                held.unlock()
            with pytest.raises(corral.WouldBlock):
                space.lock("a", wait=False)
        with space.lock("kept", keep=True) as kept:
            assert kept.token > kept_token
        assert cluster.lockspace("once").asynchronous is space.asynchronous
        assert space.state.state != "lost"
        assert len(os.listdir("/proc/self/fd")) <= descriptors


def test_a_thread_learns_of_its_loss_although_another_one_has_reconnected(nodes: Nodes) -> None:
    with sync.connect(nodes.two) as cluster, ThreadPoolExecutor(1) as other:
        space = cluster.lockspace("unaware")
        space.lock("a")
        nodes.kill_lock_service()
        wait_lost(space)
        other.submit(lambda: space.lock("b").unlock()).result()
        with pytest.raises(corral.LockLost):
            space.lock("b")
        space.lock("b").unlock()


def take_a_turn(space: sync.Space, rng: random.Random, own: str, last: dict[str, sync.Held]) -> None:
    """`last` has the latest holder of each name. No other thread uses the name `own`."""

    async def in_the_loop() -> None:
        async with space.asynchronous.lock(own, wait=False):
            pass

    name = rng.choice("abc")
    options = rng.choice([{}, {}, {"wait": False}, {"timeout": 0.001}, {"keep": True}, {"on_block": id}])
    with suppress(corral.WouldBlock, corral.TimedOut), space.lock(name, **options) as held:
        before, last[name] = last.get(name), held
        if before is not None and held.valid and before.token != held.token:  # A kept lock has the same token.
            assert not (before.valid and held.valid), "two threads have the lock"
        if rng.random() < 0.3:
            held.unlock(value=rng.choice([None, own]))
    for _ in range(3):  # A request that overtakes the unlock before it raises WouldBlock (CLIENT-5).
        if rng.random() < 0.1:
            space.call(in_the_loop())
        with space.lock(own, wait=False):
            pass


@pytest.mark.parametrize(("seed", "fault"), [(1, Nodes.restart), (2, Nodes.crash), (3, Nodes.kill_lock_service)])
def test_threads_and_the_loop_share_a_connection_across_a_restart(
    nodes: Nodes, seed: int, fault: Callable[[Nodes], None]
) -> None:
    ends, is_back, turns = threading.Event(), threading.Event(), [0] * 5
    last: dict[str, sync.Held] = {}

    def work(number: int, space: sync.Space) -> None:
        rng, losses = random.Random(seed * 100 + number), 0
        while not ends.is_set():
            if not number and first.lost_reason:
                is_back.wait(0.1)  # The thread of node 1 has no competitor while node 2 is away.
            try:
                take_a_turn(space, rng, f"{number} {losses}", last)
                turns[number] += 1
            except corral.LockLost:
                assert number, "node 1 has had no fault"
                losses += 1

    def wait_turns() -> None:
        goals, deadline = [each + sized(50, 150) for each in turns], time.monotonic() + 120
        while any(map(int.__lt__, turns, goals)) and not any(each.done() for each in workers):
            assert time.monotonic() < deadline, f"a thread stands still: {turns}"
            time.sleep(0.02)

    interval = sys.getswitchinterval()
    with ThreadPoolExecutor(5) as pool, sync.connect(nodes.one) as one, sync.connect(nodes.two) as two:
        spaces = [cluster.lockspace(f"stress {seed}") for cluster in (one, two, two, two, two)]
        first = spaces[1].asynchronous.present
        workers = [pool.submit(work, *each) for each in enumerate(spaces)]
        try:
            sys.setswitchinterval(1e-5)
            wait_turns()
            fault(nodes)
            is_back.set()
            wait_turns()
        finally:
            sys.setswitchinterval(interval)
            ends.set()
        for each in workers:
            each.result(60)
        assert first.lost_reason
        for name in "abc":  # No request has left a lock behind.
            spaces[0].lock(name, timeout=60).unlock()


def test_a_thread_that_leads_learns_of_the_loss_before_it_gets_another_lock(nodes: Nodes) -> None:
    with sync.connect(nodes.two) as cluster:
        space = cluster.lockspace("leads")
        election = recipes.blocking.Election(space, "primary")
        leadership = election.stand()
        nodes.kill_lock_service()
        wait_lost(space)
        with pytest.raises(corral.LockLost):
            space.lock("b")
        assert election.stand(timeout=60).token > leadership.token


def test_a_subscription_a_watch_a_group_and_a_queue_across_a_crash(nodes: Nodes) -> None:
    async def story() -> None:
        async with corral.connect(nodes.one) as one, corral.connect(nodes.two) as two:
            source, channel = await one.channel("news"), await two.channel("news")
            assert await channel.last_id() == 0
            before = await source.publish("t", "before")
            assert await channel.last_id() == before
            events, views, group = channel.subscribe(), two.watch(), await two.group("talk")
            await channel.last_id()  # corrald has the subscription now
            while not (await anext(views)).active:
                pass
            async with (
                recipes.Queue(await one.lockspace("jobs", value_size=64), "q", transient=True),
                recipes.Queue(await two.lockspace("jobs", value_size=64), "q") as queue,
            ):
                await queue.put("job")
                element = await queue.take()
                await asyncio.to_thread(nodes.cluster.kill, 2)
                assert not (await anext(views)).active
                meanwhile = await source.publish("t", "meanwhile")
                await asyncio.to_thread(nodes.start)
                assert (await anext(events)).id == meanwhile
                while not (await anext(views)).active:
                    pass
                with pytest.raises(corral.NotMember):
                    await group.send("old")
                await (await two.group("talk")).send("new", quorum=True)
                with pytest.raises(corral.LockLost, match="open it again"):
                    await queue.length()
                assert not element.valid
                await queue.open()
                with pytest.raises(corral.LockLost):
                    await element.done()
                assert (await queue.take()).data == b"job"

    run(story())


def test_a_subscription_reports_a_gap_when_all_nodes_were_down(tmp_path: Path) -> None:
    async def story(cluster: LocalCluster, socket: Path) -> None:
        async with corral.connect(socket) as connected:
            channel = await connected.channel("news")
            events = channel.subscribe()
            first = await channel.publish("t")
            assert (await anext(events)).id == first
            await asyncio.to_thread(cluster.stop, 1)
            await asyncio.to_thread(cluster.start, 1)
            second = await channel.publish("t")
            assert isinstance(await anext(events), corral.Lost)
            assert (await anext(events)).id == second

    with local_cluster(tmp_path / "c", nodes=1) as layout:
        run(story(LocalCluster(layout, layout.load(), lambda _: None), layout.node(1).socket))


def test_each_wait_has_a_bound_and_without_reconnect_the_connection_ends(nodes: Nodes) -> None:
    async def story() -> None:
        async with (
            corral.connect(nodes.two, reconnect=0.5) as short,
            corral.connect(nodes.two, reconnect=False) as never,
            corral.connect(nodes.two) as patient,
        ):
            space, old, waits = [await cluster.lockspace("bound") for cluster in (short, never, patient)]
            events, old_events = (await short.channel("c")).subscribe(), (await never.channel("c")).subscribe()
            views = never.watch()
            await anext(views)
            await asyncio.to_thread(nodes.cluster.stop, 2)
            async for _ in views:
                pass
            with pytest.raises(corral.LockLost, match=r"waited 0\.5 s for the lock service .*no corrald answers"):
                await space.lock("a")
            with pytest.raises(corral.NotMember, match=r"waited 0\.5 s for the event service"):
                await anext(events)
            with pytest.raises(corral.NotMember, match=r"waited 0\.5 s for the group service"):
                await short.group("g")
            with pytest.raises(corral.TimedOut, match="waits for the lock service"):
                await waits.lock("a", timeout=0.1)
            waiting = asyncio.ensure_future(patient.ask("timing"))
            await asyncio.sleep(0)
            await patient.close()
            with pytest.raises(corral.NotMember, match="was closed"):
                await waiting
            await asyncio.to_thread(nodes.start)
            for _ in range(100):  # each call waits again, but only for half a second
                with suppress(corral.LockLost):
                    await space.lock("a")
                    break
            assert space.valid
            with pytest.raises(corral.LockLost):
                await old.lock("a")
            with pytest.raises(corral.NotMember, match="connect again"):
                await never.lockspace("bound")
            with pytest.raises(corral.NotMember):
                await anext(old_events)

    run(story())


def test_a_tooz_coordinator_reports_its_losses_and_works_again(nodes: Nodes) -> None:
    busy, idle = (get_coordinator(f"corral://{nodes.two}", name) for name in (b"busy", b"idle"))
    elected: list[object] = []
    busy.start()
    idle.start()
    busy.join_group_create(b"workers")
    busy.watch_elected_as_leader(b"workers", elected.append)
    busy.run_watchers()
    lock = busy.get_lock(b"job")
    assert lock.acquire()
    nodes.restart()
    with pytest.raises(ToozConnectionError, match="lost lock b'job', the leadership of b'workers', its place in all"):
        busy.heartbeat()
    busy.run_watchers()
    assert len(elected) == 2
    busy.join_group_create(b"workers")
    idle.heartbeat()
    assert idle.get_members(b"workers").get() == {b"busy"}
    other = threading.Thread(target=lock.acquire)
    other.start()
    other.join()
    assert not lock.acquired  # the new lock belongs to the other thread
    assert not lock.release()
    assert not idle.get_lock(b"job").acquire(blocking=False)
    busy.stop()
    idle.stop()
    with pytest.raises(tooz.ToozError, match="true or false"):
        get_coordinator(f"corral://{nodes.two}?reconnect=maybe", b"wrong").start()
