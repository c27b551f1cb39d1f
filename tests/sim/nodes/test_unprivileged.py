"""Users without root share three simulated nodes with mounts and with the programs of root."""

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest

from corral.api.dlm import EX, NOQUEUE, ORPHAN, PERSISTENT, QUERY_ALL, QUERY_QUEUES, Request
from corral.api.gfs import ROOT, FileUse
from corral.base import shares
from corral.base.errors import Busy, ClusterError, LockLost
from corral.base.ids import NodeId
from corral.base.time import SECOND
from corral.base.world import World
from corral.cluster import Cluster
from corral.cman import group_table
from corral.cman.coordinator import RecoveryCoordinator
from corral.corrald import locklimits, lockservice
from corral.dlm.modes import EAGAIN, ENOMEM, EPERM
from corral.dlm.queries import Queries
from corral.dlm.recovery import Recovery
from corral.dlm.space import Space
from corral.gfs.cache.inodetable import InodeTable
from corral.ipc.answers import FILE_USES, NODES_ASK
from corral.node import control
from corral.node.events import service as events
from corral.node.groups import service as groups
from corral.node.ports import service as ports
from tests.simulator import harness
from tests.simulator.machine import Machine
from tests.simulator.simulation import Simulation
from tests.support.mounts.by_hand import MountsByHand
from tests.support.mounts.files import CALLER, DEVICE, SIZE
from tests.support.nodes.nodes import PATHS
from tests.support.plants.beside import caught_by

pytestmark = pytest.mark.slow

ROOT_USER, WEB, MAIL = 0, 33, 34
GLOCK = b"%8x%16x" % (1, 1)


class Shared(MountsByHand):
    """Each node also has a lock service, and all five sockets."""

    paths = PATHS._replace(event_socket="/run/event.sock", port_socket="/run/port.sock")

    def install(self, number: NodeId) -> Machine:
        async def locks(world: World) -> int:
            with suppress(ClusterError):
                await lockservice.serve(world, PATHS.socket, PATHS.lock_socket, PATHS.participants)
            return 1

        machine = super().install(number)
        machine.install("locks", locks)
        return machine

    def world_of(self, user: int, node: NodeId = 1) -> World:
        return self.sim.machines[f"n{node}"].attach(f"program of {user}", uid=user).world

    async def connect(self, user: int, node: NodeId = 1) -> Cluster:
        cluster = Cluster(PATHS.socket)
        await cluster._open_in(self.world_of(user, node))
        return cluster

    async def space(self, user: int, node: NodeId = 1, name: str = "work", size: int = 32) -> Any:
        return await (await self.connect(user, node)).lockspace(name, value_size=size)


def run(body: Callable[[Shared], Awaitable[None]], seed: int = 5) -> None:
    async def whole(sim: Simulation) -> dict[str, int]:
        sim.disk(DEVICE, SIZE)
        cluster = Shared(sim)
        await cluster.format()
        await cluster.until(cluster.settled, "the cluster to form")
        for number in cluster.numbers:
            sim.machines[f"n{number}"].launch("locks")
        await body(cluster)
        return {}

    harness.run(seed, whole)


async def status_of(space: Any, request: Request) -> int:
    status: asyncio.Future[int] = asyncio.get_running_loop().create_future()
    space.submit([request], lambda _handle, completion: status.set_result(completion.status))
    return await status


async def refusal_of(call: Awaitable[object]) -> str:
    with pytest.raises(ClusterError) as refusal:
        await call
    return str(refusal.value)


def test_a_lockspace_opens_at_once_after_the_refusal_of_another_value_size() -> None:
    async def body(cluster: Shared) -> None:
        await cluster.space(ROOT_USER, 1, size=64)
        second = await cluster.connect(ROOT_USER, 2)
        assert "64 bytes on node 1, not 32" in await refusal_of(second.lockspace("work"))
        assert await status_of(await second.lockspace("work", value_size=64), Request("lock", b"a", EX)) == 0

    run(body)


# --- the lockspace of a filesystem -----------------------------------------------------------------------------------


def test_an_unprivileged_user_cannot_open_the_lockspace_of_a_mounted_filesystem() -> None:
    async def body(cluster: Shared) -> None:
        await cluster.mount(1)
        before = cluster.oracle.nodes[1].parts.recovery.state.round
        for node, size in ((1, 4096), (2, 4096), (2, 32)):
            assert "belongs to the filesystem" in await refusal_of(cluster.space(WEB, node, "home", size))
        assert cluster.oracle.nodes[1].parts.recovery.state.round == before, "The mount has not paused for a round."
        await cluster.space(ROOT_USER, 2, "home", 4096)
        assert "belongs to the filesystem" in await refusal_of(cluster.space(WEB, 2, "home", 4096))
        await cluster.work(1, b"one")

    run(body)


def mount_after_unprivileged_users(size: int, seed: int) -> None:
    async def body(cluster: Shared) -> None:
        spaces = [await cluster.space(WEB, node, "home", size) for node in (1, 2, 3)]
        assert await status_of(spaces[1], Request("lock", GLOCK, EX, PERSISTENT)) == 0
        await cluster.mount(2, 1)
        assert not cluster.ended
        await cluster.work(1, b"one")
        for space in spaces:
            assert "belongs to the filesystem" in space.state.reason, "ACCESS-2"
        assert "belongs to the filesystem" in await refusal_of(cluster.space(MAIL, 3, "home", size))
        with pytest.raises(LockLost):
            await status_of(spaces[1], Request("lock", GLOCK, EX))

    run(body, seed)


@pytest.mark.parametrize(("size", "seed"), [(32, 1), (4096, 2), (4096, 3)])
def test_a_mount_takes_its_name_from_unprivileged_users(size: int, seed: int) -> None:
    mount_after_unprivileged_users(size, seed)


@caught_by("ACCESS-2", lambda: mount_after_unprivileged_users(4096, 2))
def test_plant_mounts_share_their_lockspace_with_unprivileged_users(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Recovery, "_differs", lambda _self, _message: False)
    patch.setattr(lockservice.LockService, "met_mount", lambda _self, _space: None)


@pytest.mark.parametrize("seed", range(3))
def test_a_mount_succeeds_while_unprivileged_users_try_to_open_its_lockspace(seed: int) -> None:
    async def body(cluster: Shared) -> None:
        async def insist(node: NodeId) -> None:
            program = await cluster.connect(WEB, node)
            while True:
                with suppress(ClusterError):
                    await (await program.lockspace("home", value_size=4096)).release(2)
                await cluster.sleep(SECOND // 50)

        clients = [asyncio.ensure_future(insist(node)) for node in cluster.numbers]
        await cluster.sleep(SECOND // 10 * seed)
        await cluster.mount(1, 2)
        assert not cluster.ended
        await cluster.work(2, b"two")
        for client in clients:
            assert client.cancel()

    run(body, seed)


# --- the locks of other users ----------------------------------------------------------------------------------------


def test_an_unprivileged_user_ends_only_its_own_locks() -> None:
    async def body(cluster: Shared) -> None:
        async def leave_orphan(user: int, name: bytes) -> None:
            space = await cluster.space(user)
            assert await status_of(space, Request("lock", name, EX, PERSISTENT)) == 0
            await space.close()
            await cluster.sleep(SECOND // 10)

        async def held() -> list[bytes]:
            """Returns the names that have a lock."""
            other = await cluster.space(ROOT_USER, 3)
            names = (b"of root", b"of mail", b"of web")
            found = [name for name in names if await status_of(other, Request("lock", name, EX, NOQUEUE)) == EAGAIN]
            await other.close()
            return found

        here, there = await cluster.space(WEB), await cluster.space(WEB, 2)
        for user, name in ((ROOT_USER, b"of root"), (MAIL, b"of mail"), (WEB, b"of web")):
            await leave_orphan(user, name)
        for name in (b"of root", b"of mail"):
            assert await status_of(here, Request("lock", name, EX, ORPHAN)) == EPERM, "ACCESS-3"
        for space in (there, here):
            assert await status_of(space, Request("purge", lock=1)) == EPERM
            assert await held() == [b"of root", b"of mail"], "ACCESS-3"
        with pytest.raises(Busy, match="another user"):
            await here.release(2)
        root = await cluster.space(ROOT_USER)
        assert await status_of(root, Request("purge")) == 0
        assert await held() == []
        async with root.lock("held") as lock:
            with pytest.raises(Busy, match="use sudo"):
                await (await cluster.space(WEB)).release(2)
            assert lock.valid, "ACCESS-3"
        await root.close()
        await leave_orphan(WEB, b"of web")
        own = await cluster.space(WEB)
        assert await status_of(own, Request("lock", b"of web", EX, ORPHAN)) == 0
        await (await cluster.space(WEB)).release(2)

    run(body)


@caught_by("ACCESS-3", test_an_unprivileged_user_ends_only_its_own_locks)
def test_plant_unprivileged_users_may_end_all_locks(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Space, "may_end", lambda _self, _uid, _client: True)


# --- names and limits ------------------------------------------------------------------------------------------------


def test_each_socket_refuses_the_names_of_corral_and_serves_the_others() -> None:
    async def body(cluster: Shared) -> None:
        for kind in ("lockspace", "group", "port"):
            program = await cluster.connect(WEB)
            assert "choose another name" in await refusal_of(getattr(program, kind)("corral:events")), "ACCESS-1"
            await getattr(program, kind)("own")
        assert "another channel" in await refusal_of((await program.channel("corral")).publish("fence", b""))
        assert await (await program.channel("own")).publish("topic", b"data")
        await anext((await program.channel("corral")).subscribe("*"))
        assert "use sudo" in await refusal_of(program.ask("fence.check"))

    run(body)


class Answered:
    """Implements `ConnectionHandler` for a connection that sends nothing."""

    is_broken = False

    def received(self, messages: list[bytes]) -> None: ...

    def broken(self, reason: str) -> None:
        self.is_broken = True


@pytest.mark.interpreted
def test_unprivileged_users_leave_connections_lockspaces_and_memory_to_others(monkeypatch: pytest.MonkeyPatch) -> None:
    for module, limit in ((control, "CALLERS_MAX"), (groups, "CALLERS_MAX"), (events, "CALLERS_MAX")):
        monkeypatch.setattr(module, limit, 32)
    monkeypatch.setattr(ports, "MEMBERS_MAX", 32)
    monkeypatch.setattr(lockservice, "CLIENTS_MAX", 32)
    monkeypatch.setattr(lockservice, "SPACES_MAX", 8)
    monkeypatch.setattr(locklimits, "MEMORY_MAX", 8 * (locklimits.LOCK_BYTES + 64))

    async def body(cluster: Shared) -> None:
        async def accepted(user: int, socket: str, count: int) -> int:
            world, handlers = cluster.world_of(user, 2), [Answered() for _ in range(count)]
            for handler in handlers:
                await world.local.connect(socket, handler)
            await cluster.sleep(SECOND // 10)
            return sum(not handler.is_broken for handler in handlers)

        await cluster.sleep(SECOND)
        paths = cluster.paths
        for socket in (paths.socket, paths.lock_socket, paths.group_socket, paths.event_socket, paths.port_socket):
            counts = [await accepted(user, socket, count) for user, count in ((WEB, 40), (MAIL, 40), (ROOT_USER, 2))]
            assert counts == [24, 4, 2], f"ACCESS-5 at {socket}"
        spaces = [await cluster.space(WEB, 1, f"space {number}") for number in range(6)]
        assert "at most 6 lockspaces" in await refusal_of(cluster.space(WEB, 1, "one more"))
        mail = await cluster.space(MAIL, 1, "mail")
        assert "at most 7 lockspaces" in await refusal_of(cluster.space(MAIL, 1, "one more"))
        root = await cluster.space(ROOT_USER, 1, "root")
        for space, expected in ((spaces[0], [0] * 6 + [ENOMEM]), (mail, [0, ENOMEM]), (root, [0] * 9)):
            asked = [Request("lock", b"%d" % number, EX) for number in range(len(expected))]
            assert [await status_of(space, request) for request in asked] == expected
        await spaces[0].close()
        await cluster.sleep(SECOND // 10)
        assert await status_of(spaces[1], Request("lock", b"again", EX)) == 0

    run(body)


@caught_by("ACCESS-5", test_unprivileged_users_leave_connections_lockspaces_and_memory_to_others)
def test_plant_unprivileged_users_have_no_share(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(shares.Shares, "room", lambda _self, _uid: 1 << 60)


class Stuck:
    """This handler of a service never finishes its round."""

    def stop(self) -> None: ...

    async def start(self, round: object) -> None:
        await asyncio.Event().wait()

    def finish(self, round: object) -> None: ...


def test_services_and_lockspaces_of_unprivileged_users_neither_delay_mounts_nor_keep_them_out(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(group_table, "TABLE_MAX", 2048)

    async def body(cluster: Shared) -> None:
        program = await cluster.connect(WEB, 3)
        stuck = asyncio.ensure_future(program.service("home", Stuck(), filesystems=["home"]))
        for length in (60, 1):
            with pytest.raises(ClusterError, match="as many as it can keep"):  # noqa: PT012
                for number in range(100):
                    await program.lockspace(str(number).ljust(length, "x"))
        await cluster.mount(1, 2)
        assert not cluster.ended, "ACCESS-4"
        cluster.kill(1)
        await cluster.work(2, b"two")
        assert stuck.cancel()

    run(body)


@caught_by("ACCESS-4", test_services_and_lockspaces_of_unprivileged_users_neither_delay_mounts_nor_keep_them_out)
def test_plant_no_room_is_kept_for_mounts(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(RecoveryCoordinator, "_limit", lambda _self, limit, _message: limit)


# --- paths -----------------------------------------------------------------------------------------------------------


def test_an_unprivileged_user_sees_only_the_paths_that_every_user_can_list() -> None:
    async def body(cluster: Shared) -> None:
        await cluster.mount(1)
        filesystem, answers = cluster.mounted[1], cluster.members[1].answers

        async def make(name: bytes, mode: int) -> int:
            upper = await filesystem.mkdir(ROOT, name, mode, CALLER)
            lower = await filesystem.mkdir(upper.ino, b"below", 0o755, CALLER)
            return (await filesystem.mknod(lower.ino, b"file", 0o100600, 0, CALLER)).ino

        async def lose_pages(inode: Any) -> None:
            filesystem.content.lost_pages.add(inode, OSError("the quota is full"))

        async def paths(user: int, node: NodeId) -> list[str]:
            program = await cluster.connect(user, node)
            if node == 1:
                (mount,) = await FILE_USES.ask(program, public=False)
            else:
                (answer,) = await NODES_ASK.ask(program, question=FILE_USES.what, nodes=[1])
                (mount,) = FILE_USES.read(msgspec.msgpack.decode(answer.body))
            return [use.path for use in mount.files or ()]

        directories = ((b"open", 0o755), (b"closed", 0o700), (b"unlisted", 0o711))
        files = [await cluster.on(1, make(name, mode)) for name, mode in directories]

        async def file_uses(_limit: int, _images: bool) -> list[FileUse]:
            return [FileUse(file, 1, 1, 0, 0, 0, 0) for file in files]

        answers.images = SimpleNamespace(file_uses=file_uses)
        for node in (1, 2):
            assert await paths(WEB, node) == ["/open/below/file", "", ""], "ACCESS-6"
            assert await paths(ROOT_USER, node) == [f"/{name.decode()}/below/file" for name, _ in directories]
        logged = [answers.name_lock(b"%8x%16x" % (2, filesystem.volume.kernel.number_of(file))) for file in files]
        assert ["/below/file" in text for text in logged] == [True, False, False], "ACCESS-6"
        lost = filesystem.content.lost_pages
        for file, text in zip(files, logged, strict=True):
            inode = filesystem.volume.inodes.by_number[filesystem.volume.kernel.number_of(file)]
            await cluster.on(1, lose_pages(inode))
            assert text.endswith(lost.file), "ACCESS-6 in health"
        cluster.oracle.nodes[1].parts.control.unprivileged_questions.viewers = frozenset({WEB})
        assert await paths(WEB, 1) == await paths(ROOT_USER, 1)

    run(body)


@caught_by("ACCESS-6", test_an_unprivileged_user_sees_only_the_paths_that_every_user_can_list)
def test_plant_every_directory_is_listable(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(InodeTable, "is_listable", lambda _self, _ino: True)


async def flood_with_queries(cluster: Shared, count: int) -> tuple[list[int], int]:
    """An unprivileged user of each node sends queries, and then a lock. Returns all statuses of the user on node 1, and
    the most queries that one engine has begun in one step or has had under way."""
    root, *clients = [await cluster.space(user, node) for user, node in ((ROOT_USER, 2), (WEB, 1), (WEB, 2))]
    held, most = await root.lock("crowded", EX), 0
    begin, stepping = Queries.begin, Counter()

    def counted(queries: Queries, now: int, *request: Any) -> int:
        nonlocal most
        stepping[queries] += 1
        asyncio.get_running_loop().call_soon(stepping.subtract, [queries])
        most = max(most, stepping[queries], len(queries._queries) + 1)
        return begin(queries, now, *request)

    requests = [Request("query", b"crowded", flags=QUERY_ALL | QUERY_QUEUES)] * count + [
        Request("lock", b"last", EX, NOQUEUE)
    ]
    statuses: list[list[int]] = [[], []]
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Queries, "begin", counted)
        for client, found in zip(clients, statuses, strict=True):
            client.submit(requests, lambda _handle, completion, found=found: found.append(completion.status))
        await cluster.until(lambda: all(len(found) == len(requests) for found in statuses), "the answers")
    assert held.valid
    assert sorted(found.pop() for found in statuses) == [EAGAIN, 0]
    return statuses[0], most


@pytest.mark.interpreted
def test_the_queries_of_unprivileged_users_run_one_at_a_time() -> None:
    async def body(cluster: Shared) -> None:
        assert await flood_with_queries(cluster, 50) == ([0] * 50, 1), "ACCESS-7"

    run(body)


@caught_by("ACCESS-7", test_the_queries_of_unprivileged_users_run_one_at_a_time)
def test_plant_queries_are_not_paced(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(locklimits.QueryQueue, "add", lambda queue, operations: queue._begin(operations))


@pytest.mark.interpreted
def test_a_full_queue_refuses_the_queries_and_keeps_the_other_requests(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(locklimits, "QUEUED_MAX", 10)

    async def body(cluster: Shared) -> None:
        assert await flood_with_queries(cluster, 50) == ([ENOMEM] * 50, 0)

    run(body)
