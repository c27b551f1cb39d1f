"""The lock service: a participant that runs lockspaces for light clients (docs/internals/design/processes.md).

It is a separate process, so that heavy use of locks cannot delay a heartbeat. Clients connect to its Unix socket. Each
lockspace that a client opens is joined here once and shared by all clients. A client that disconnects loses its locks
at once, without a round. `locklimits.py` has the rules for clients that are not operators.

  RESTART-25  A planned end of this process takes no lock from a client that unlocks within the time for finishing.
"""

import argparse
import asyncio
import logging
import sys
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, Final, final

from corral.api.dlm import IV, Completion, LockWaits
from corral.base.errors import ClusterError, ConfigurationError, PeerError
from corral.base.ids import NAME_MAX
from corral.base.shares import Shares, crowded, unprivileged_uid
from corral.base.text import printable
from corral.base.time import MILLISECOND, SECOND, Instant, from_seconds
from corral.base.world import Connection, Timer, World
from corral.corrald.locklimits import FilesystemNames, LockShares, Operation, QueryQueue, is_filesystem
from corral.dlm.events import UNAWAITED
from corral.dlm.modes import EINVAL, ENOMEM
from corral.ipc.control import (
    FROM_LOCK_SERVICE,
    LOCK_SERVICE,
    SERVICE_ENDS,
    SPACE_RELEASED,
    TO_LOCK_SERVICE,
    BlockingBatch,
    CloseSpace,
    CompletedBatch,
    Opened,
    OpenSpace,
    ParticipantKind,
    Released,
    ReleaseSpace,
    SpaceGone,
    SpaceSuspended,
    SubmitBatch,
    ToLockService,
    WaitingTold,
    in_messages,
    read_apart,
)
from corral.ipc.end import SocketEnd, peer_of
from corral.node.access import guarded
from corral.participant.endpoint import native_endpoint
from corral.participant.lockspace import NativeLockspace
from corral.participant.participant import Participant
from corral.real import systemd
from corral.real.pki.certificate import load_certificate
from corral.real.run import run
from corral.real.world import RealWorld

CLIENTS_MAX: Final = 1024
SPACES_MAX: Final = 256  # lockspaces of this node
SPACES_PER_CLIENT: Final = 64
BATCH_MAX: Final = 4096  # requests in one message
UNREAD_MAX: Final = 16 << 20  # bytes that a client may leave unread for longer than READING_S
UNREAD_HARD: Final = 128 << 20  # at any time
READING_S: Final = 5.0
RELEASE_TIMEOUT_S: Final = 10.0  # for programs that do not react to a forced release
FINISHING_NS: Final = 2 * SECOND  # Before a planned end, clients may keep their locks so long.
LOOK_NS: Final = 20 * MILLISECOND

log = logging.getLogger("corral.locks")


@final
class HostedLockspace:
    """One lockspace of this node, with its clients. `creator` is the uid that has opened it first, or None for an
    operator."""

    def __init__(self, service: LockService, name: str, value_size: int, creator: int | None) -> None:
        self.creator: Final = creator
        self.has_unprivileged = False  # An unprivileged user has opened it at some time.
        self.has_met_mount = False
        self.value_size: Final = value_size
        self.native: Final = NativeLockspace(service.world, service.participant, name, value_size=value_size)
        self.native.completed = self._completed
        self.native.blocked = self._blocked
        self.native.waiting = self._waits
        self.native.changed = self._changed
        self.native.lost = self._lost
        self.native.met_mount = partial(service.met_mount, self)
        self.is_refused = False  # Its join has failed, but it may still be leaving its group.
        earlier = refused.opening if (refused := service.spaces.get(name)) else service.leaving.get(name)
        self.opening: Final[asyncio.Task[str]] = service.world.spawn(self._open(earlier), f"join lockspace {name}")
        # Dlm client number -> (connection, the connection's number for the space).
        self.users: dict[int, tuple[Client, int]] = {}
        self.releasing = False  # this node leaves, so requests of clients are ignored
        self.dismissed: set[int] | None = None  # While clients may finish, these have received SpaceGone.
        self.query_turn: Final = asyncio.Lock()
        self._unused: Final = asyncio.Event()

    async def _open(self, leaving: asyncio.Future[Any] | None) -> str:
        """Returns the reason if the join fails, and an empty text once it has succeeded. `leaving`: the departure of
        this process from an earlier lockspace of that name, which has to end first."""
        if leaving is not None:
            await asyncio.wait([leaving])
        try:
            await self.native.open()
        except ClusterError as error:
            return is_filesystem(self.native.name) if self.has_met_mount and self.has_unprivileged else str(error)
        return ""

    def leave(self, user: int) -> None:
        """Frees all locks of this client here."""
        self.users.pop(user, None)
        self.native.client_gone(user)
        if not self.users:
            self._unused.set()

    async def let_clients_finish(self, world: World, deadline: Instant) -> None:
        """Returns when no client holds a lock, or at the deadline. A thread cannot be stopped in the middle of its
        work, so it would otherwise go on beside the next holder (RESTART-25)."""
        self.dismissed = set()
        while [user for user in sorted(self.users) if not self.dismiss_if_idle(user)] and world.now() < deadline:
            await world.sleep_until(world.now() + LOOK_NS)

    def dismiss_if_idle(self, user: int) -> bool:
        """Ends the service for a client that holds no lock, so that it gets no further one. Returns whether it has
        ended."""
        assert self.dismissed is not None
        if user not in self.dismissed and not self.native.engine.holds(user):
            self.dismissed.add(user)
            client, number = self.users[user]
            client.send(SpaceGone(number, SERVICE_ENDS))
        return user in self.dismissed

    async def evict_clients(self, reason: str) -> None:
        """Notifies all clients that the lockspace is gone. A client that still holds locks considers them valid until
        it learns of that, because our lease on the shared page is still running. So this waits until every such client
        has disconnected."""
        self.releasing = True
        self._lost(reason)
        for user in sorted(self.users):
            if not self.native.engine.uses(user):
                self.leave(user)
        if self.users:
            self._unused.clear()
            await self._unused.wait()

    def drop_unprivileged(self, reason: str) -> None:
        """Frees the locks of all unprivileged users at once, because their programs could delay that for ever."""
        for user, (client, number) in sorted(self.users.items()):
            if client.unprivileged is not None:
                client.send(SpaceGone(number, reason))
                self.leave(user)

    def has_other_users(self, unprivileged: int) -> bool:
        """Returns whether another user has this lockspace open on this node, or has left orphans in it."""
        space = self.native.engine.space
        return not all(space.may_end(unprivileged, user) for user in (*self.users, *space.gone))

    def processes(self) -> str:
        """The pids of its clients, for a message."""
        pids = {credentials.pid for client, _ in self.users.values() if (credentials := client.connection.credentials)}
        return ", ".join(map(str, sorted(pids))) or "unknown"

    def _completed(self, user: int, handle: int, cookie: int, completion: Completion) -> None:
        found = self.users.get(user)
        if found is not None:
            client, number = found
            client.complete(number, handle, cookie, completion)

    def _blocked(self, user: int, handle: int, mode: int) -> None:
        found = self.users.get(user)
        if found is not None:
            client, number = found
            client.block(number, handle, mode)

    def _waits(self, user: int, waits: LockWaits) -> None:
        found = self.users.get(user)
        if found is not None:
            client, number = found
            client.send(WaitingTold(number, waits))

    def _changed(self) -> None:
        if self.opening.done():
            for _, (client, number) in sorted(self.users.items()):
                client.send(SpaceSuspended(number, self.native.suspended))

    def _lost(self, reason: str) -> None:
        self.is_refused |= not self.opening.done()
        for _, (client, number) in sorted(self.users.items()):
            client.send(SpaceGone(number, reason))


@final
class Client:
    """One connection to the lock service: implements `ConnectionHandler`."""

    def __init__(self, service: LockService, connection: Connection) -> None:
        self.connection: Final = connection
        credentials = connection.credentials
        self._process = None if credentials is None else service.world.process.identify(credentials.pid)
        self._service = service
        self._spaces: dict[int, tuple[HostedLockspace, int]] = {}  # its number -> (space, dlm client number)
        self._completions: dict[int, list[tuple[int, int, Completion]]] = {}
        self._blocked: dict[int, list[tuple[int, int]]] = {}
        self._flushing = False  # a call of `_flush` follows
        self._reading: Timer | None = None  # while it has much to read
        self._expelled = False
        self._checked: set[int] = set()  # The names of these lockspaces of an unprivileged user are being checked.
        self._queues: dict[int, QueryQueue] = {}  # An unprivileged user has one for each lockspace that it has queried.
        self.unprivileged: Final = unprivileged_uid(connection)
        handle = guarded(connection, self._handle, self._deny)
        self._end = SocketEnd(
            peer_of(connection), TO_LOCK_SERVICE, FROM_LOCK_SERVICE, handle, undecodable=self._submit_apart
        )
        self._end.attach(connection, UNREAD_HARD, self._drop)
        self.send: Final = self._end.send

    def received(self, messages: list[bytes]) -> None:
        self._flushing = True
        self._end.received(messages)
        self._flush()

    def broken(self, reason: str) -> None:
        self._end.broken(reason)
        if not self._expelled:
            self._free()

    def refuse(self, reason: str) -> None:
        """Answers the first request with the reason, and closes. The client sends that request with the number 1."""
        self.send(Opened(1, reason))
        self._end.close(reason)

    def _deny(self, message: ToLockService, reason: str) -> None:
        if isinstance(message, OpenSpace):
            self.send(Opened(message.space, reason))
        else:
            self._expel(reason)

    def _handle(self, message: ToLockService) -> None:
        if isinstance(message, SubmitBatch):
            self._submit(message)
        elif isinstance(message, OpenSpace):
            self._open(message)
        elif isinstance(message, ReleaseSpace):
            self._service.world.spawn(self._release(message.space, message.force), "release a lockspace")
        else:
            assert isinstance(message, CloseSpace)
            self._close_space(message.space)

    def _submit_apart(self, payload: bytes, reason: str) -> None:
        """One malformed request does not disconnect the client: it completes with EINVAL."""
        try:
            batch, invalid = read_apart(payload)
        except PeerError:
            self._expel(reason)
            return
        self._fail(batch.space, [(handle, cookie, EINVAL) for handle, cookie in invalid])
        self._submit(batch)

    def _fail(self, number: int, requests: list[tuple[int, int, int]]) -> None:
        """Completes requests with an error. Each entry has the handle, the cookie and the status."""
        for handle, cookie, status in requests:
            if cookie != UNAWAITED:
                self.complete(number, handle, cookie, Completion(status, 0, IV, b"", False, 0))

    def _free(self) -> None:
        self._service.clients.discard(self)
        for number in sorted(self._spaces):
            self._close_space(number)

    def _expel(self, reason: str) -> None:
        """Disconnects a client, and frees its locks once its process is gone. Until a busy process notices the
        disconnection, it considers its locks valid, because the lease that it sees on the page is ours."""
        log.warning("the lock service disconnects a client: %s", reason)
        self._service.rejected += 1
        self._expelled = True
        self._end.close(reason)
        self._service.world.spawn(self._free_after_exit(), "free the locks of a client when it has ended")

    async def _free_after_exit(self) -> None:
        if self._process is not None:
            await self._service.world.process.wait_gone(self._process)
        self._free()

    def _drop(self, reason: str) -> None:
        """Ends the service for a client that is behind, but leaves the connection open. After the answers that it has
        not read yet, the client finds SpaceGone and disconnects. Only then are its locks free, because until then it
        considers them valid."""
        log.warning("%s; it loses its locks", reason)
        self._end.stop(reason)
        self.connection.send([FROM_LOCK_SERVICE.encode(SpaceGone(number, reason)) for number in sorted(self._spaces)])

    # -- requests

    def _open(self, message: OpenSpace) -> None:
        service = self._service
        legal = 0 < len(message.name.encode()) <= NAME_MAX and message.name.isprintable()
        if message.space in self._spaces or message.space in self._checked or not 0 <= message.space < 1 << 31:
            self.send(Opened(message.space, "this connection already uses this number for another lockspace"))
        elif not legal:
            self.send(Opened(message.space, f"a lockspace needs a printable name of 1 to {NAME_MAX} bytes"))
        elif not 8 <= message.value_size <= 4096 or message.value_size % 8:
            self.send(Opened(message.space, "the length of a value block is a multiple of 8 from 8 to 4096"))
        elif len(self._spaces) + len(self._checked) >= SPACES_PER_CLIENT:
            self.send(Opened(message.space, f"one connection opens at most {SPACES_PER_CLIENT} lockspaces"))
        elif self.unprivileged is None or ((space := service.spaces.get(message.name)) and space.has_unprivileged):
            self._enter(message)
        else:
            self._checked.add(message.space)
            service.world.spawn(self._check_and_enter(message), "check the name of a lockspace")

    async def _check_and_enter(self, message: OpenSpace) -> None:
        error = await self._service.filesystems.refresh()
        self._checked.discard(message.space)
        if error:
            self.send(Opened(message.space, error))
        elif not self._end.reason:
            self._enter(message)

    def _enter(self, message: OpenSpace) -> None:
        service = self._service
        space = service.space(message.name, message.value_size, message.exclusive, self.unprivileged)
        if isinstance(space, str):
            self.send(Opened(message.space, space))
            return
        user = service.next_user()
        self._spaces[message.space] = (space, user)
        space.users[user] = (self, message.space)
        space.has_unprivileged |= self.unprivileged is not None
        if self.connection.credentials is not None:
            space.native.name_client(user, self.connection.credentials.pid, self.unprivileged)
        service.world.spawn(self._await_open(message.space, space), "open a lockspace for a client")

    async def _await_open(self, number: int, space: HostedLockspace) -> None:
        error = await asyncio.shield(space.opening)
        if error:
            self._service.forget(space)
            self._spaces.pop(number, None)
        identity = self._service.participant.identity
        self.send(Opened(number, error, identity.page_slot, identity.me.serial))
        if not error and space.native.suspended:
            self.send(SpaceSuspended(number, True))

    def _submit(self, message: SubmitBatch) -> None:
        found = self._spaces.get(message.space)
        if found is None or not found[0].opening.done() or len(message.requests) > BATCH_MAX:
            self._expel("it sent too many requests at once, or one for a lockspace that it has not opened")
            return
        (space, user), number, operations = found, message.space, message.requests
        needs_queue = self.unprivileged is not None and number not in self._queues
        if needs_queue and any(each[2].op == "query" for each in operations):
            self._queues[number] = QueryQueue(
                self._service.world,
                space.query_turn,
                partial(self._begin, space, user, number),
                lambda queries: self._fail(number, [(handle, cookie, ENOMEM) for handle, cookie, _ in queries]),
                partial(space.native.engine.is_asking, user),
            )
        if number in self._queues:
            self._queues[number].add(operations)
        else:
            self._begin(space, user, number, operations)

    def _begin(self, space: HostedLockspace, user: int, number: int, operations: list[Operation]) -> None:
        if space.releasing or user not in space.users or not operations:
            return  # the client has not received SpaceGone yet
        if space.dismissed is None:
            self._carry_out(space, user, number, operations)
            return
        for operation in operations:  # A loop sends its unlock and its next request together.
            if not space.dismiss_if_idle(user):
                self._carry_out(space, user, number, [operation])

    def _carry_out(self, space: HostedLockspace, user: int, number: int, operations: list[Operation]) -> None:
        native = space.native
        if self.unprivileged is not None:
            operations, refused = self._service.lock_shares.admit(self.unprivileged, space.value_size, operations)
            self._fail(number, refused)
        # From the first request that cannot complete at once, because the order is kept.
        waiting: list[Operation] = []
        try:
            for operation in operations:
                handle, cookie, request = operation
                completion = None if waiting else native.complete_now(user, handle, request)
                if completion is None:
                    waiting.append(operation)
                elif cookie != UNAWAITED:
                    self.complete(number, handle, cookie, completion)
            if waiting:
                native.submit(user, waiting)
        except ClusterError as error:
            self.send(SpaceGone(number, str(error)))

    def _end_queue(self, number: int) -> None:
        if (queue := self._queues.pop(number, None)) is not None:
            queue.refuse_queries()

    def _close_space(self, number: int) -> None:
        self._end_queue(number)
        found = self._spaces.pop(number, None)
        if found is not None:
            space, user = found
            space.leave(user)

    async def _release(self, number: int, force: int) -> None:
        self._end_queue(number)
        found = self._spaces.get(number)
        if found is None or not found[0].opening.done():
            self.send(Released(number, "this connection has no such lockspace open"))
            return
        space, user = found
        name = space.native.name
        if space.releasing:
            return  # because of another client: this client receives SpaceGone
        if self.unprivileged is not None and space.has_other_users(self.unprivileged):
            self.send(Released(number, f"another user has lockspace {name} in use here; use sudo to release it"))
            return
        if space.native.engine.busy(force):
            what = "locks of clients of this node" if space.native.engine.busy(1) else "locks of other nodes"
            self.send(Released(number, f"lockspace {name} has {what}; end them, or release it by force"))
            return
        space.leave(user)  # this client gave up its locks before it sent the request
        space.releasing = True
        evicted = asyncio.ensure_future(space.evict_clients(SPACE_RELEASED.format(name)))
        _, waiting = await asyncio.wait([evicted], timeout=RELEASE_TIMEOUT_S)
        if waiting:
            # A stopped program considers its locks valid when it continues. So its locks stay, and the release
            # continues when the program ends.
            self._spaces.pop(number, None)
            cause = f"a program that has locks does not react (process {space.processes()})"
            self.send(Released(number, f"lockspace {name} is not released yet: {cause}; continue it or end it"))
            await evicted
        error = await self._service.depart(space)
        if not waiting:
            self._spaces.pop(number, None)
            self.send(Released(number, error))

    # -- answers: those to the requests of one message, and those of one turn of the event loop, are sent together

    def complete(self, number: int, handle: int, cookie: int, completion: Completion) -> None:
        self._completions.setdefault(number, []).append((handle, cookie, completion))
        if not self._flushing:
            self._flush_soon()

    def block(self, number: int, handle: int, mode: int) -> None:
        self._blocked.setdefault(number, []).append((handle, mode))
        if not self._flushing:
            self._flush_soon()

    def _flush_soon(self) -> None:
        self._flushing = True
        self._service.world.at_turn_end(self._flush)

    def _flush(self) -> None:
        self._flushing = False
        completions, self._completions = self._completions, {}
        blocked, self._blocked = self._blocked, {}
        for number, batch in completions.items():
            self._end.write(in_messages(FROM_LOCK_SERVICE, partial(CompletedBatch, number), batch))
        for number, callbacks in blocked.items():
            self._end.write(in_messages(FROM_LOCK_SERVICE, partial(BlockingBatch, number), callbacks))
        if self._end.unread <= UNREAD_MAX:
            if self._reading is not None:
                self._reading.cancel()
                self._reading = None
        elif self._reading is None:  # it may have sent many requests at once
            world = self._service.world
            self._reading = world.call_at(world.now() + from_seconds(READING_S), self._look_behind)

    def _look_behind(self) -> None:
        self._reading = None
        self._end.unread = self.connection.pending
        if not self._end.reason and self._end.unread > UNREAD_MAX:
            self._drop(f"{self._end.peer} has not read {UNREAD_MAX} bytes of its answers for {READING_S:g} seconds")


@final
class LockService:
    """`socket` is that of corrald."""

    def __init__(self, world: World, participant: Participant, socket: str) -> None:
        self.world: Final = world
        self.participant: Final = participant
        self.clients: set[Client] = set()
        self.spaces: dict[str, HostedLockspace] = {}
        self.leaving: dict[str, asyncio.Future[None]] = {}  # released lockspaces that this process still has to leave
        self.filesystems: Final = FilesystemNames(world, socket)
        self.lock_shares: Final = LockShares(lambda: [space.native.engine.space for space in self.spaces.values()])
        self.rejected = 0
        self._ending = False
        self._user = 0

    def accept(self, connection: Connection) -> Client:
        client = Client(self, connection)
        if len(self.clients) >= CLIENTS_MAX:
            log.warning("the lock service serves at most %d connections; one more was refused", CLIENTS_MAX)
            connection.close()
        elif refusal := crowded(connection, (each.connection for each in self.clients), CLIENTS_MAX, "lockspaces"):
            client.refuse(refusal)
        else:
            self.clients.add(client)
        return client

    def next_user(self) -> int:
        self._user += 1
        return self._user

    def space(self, name: str, value_size: int, exclusive: bool, unprivileged: int | None) -> HostedLockspace | str:
        """The lockspace with that name, which is joined at its first use; or the reason for a refusal."""
        space = self.spaces.get(name)
        if self._ending:
            return SERVICE_ENDS
        if unprivileged is not None and name in self.filesystems:
            return is_filesystem(name)
        if space is None or space.is_refused:
            if len(self.spaces) >= SPACES_MAX:
                return f"this node has {SPACES_MAX} lockspaces open; close one first"
            shares = Shares(SPACES_MAX, (each.creator for each in self.spaces.values()))
            if cause := shares.refusal(unprivileged, "lockspaces"):
                return f"{cause}; release one with `corral dlm release`"
            space = self.spaces[name] = HostedLockspace(self, name, value_size, unprivileged)
        elif space.releasing:
            return f"lockspace {name} is being released here: programs that have locks of it must end them first"
        elif exclusive:
            return f"lockspace {name} exists on this node already; open it without `exclusive`, or release it first"
        elif space.value_size != value_size:
            return (
                f"lockspace {name} has value blocks of {space.value_size} bytes here, not {value_size}; open it with "
                f"value_size={space.value_size}, or `corral dlm` with --value-size {space.value_size}"
            )
        return space

    def forget(self, space: HostedLockspace) -> None:
        if self.spaces.get(space.native.name) is space:
            del self.spaces[space.native.name]

    async def depart(self, space: HostedLockspace) -> str:
        """Leaves a lockspace that has no clients any more. Returns the error, or an empty text."""
        name = space.native.name
        self.forget(space)  # a client that opens it from now on joins again, after this leave
        leaving = self.leaving[name] = asyncio.ensure_future(space.native.close())
        try:
            await leaving
        except ClusterError as failure:
            return str(failure)
        finally:
            del self.leaving[name]
        return ""

    def met_mount(self, space: HostedLockspace) -> None:
        """Keeps unprivileged users out of this name from now on, and ends a lockspace that they have used
        (ACCESS-2)."""
        self.filesystems.add(space.native.name)
        if space.has_unprivileged and not space.has_met_mount:
            self.world.spawn(self._give_way(space), "leave a lockspace to a filesystem")
        space.has_met_mount = True

    async def _give_way(self, space: HostedLockspace) -> None:
        if await asyncio.shield(space.opening):
            return
        reason = is_filesystem(space.native.name)
        log.warning("the programs of this node lose their locks: %s", reason)
        was_releasing, space.releasing = space.releasing, True
        space.drop_unprivileged(reason)
        if not was_releasing:
            await space.evict_clients(reason)
            await self.depart(space)

    async def end(self) -> None:
        """Leaves all lockspaces in good order, so that the other members keep the value blocks mastered here."""
        self._ending = True
        # corrald waits half of `recover` for this process.
        deadline = self.world.now() + min(FINISHING_NS, self.participant.identity.recover_ns // 4)
        await asyncio.gather(*(self._leave(space, deadline) for _, space in sorted(self.spaces.items())))
        if self.leaving:
            await asyncio.wait(self.leaving.values())

    async def _leave(self, space: HostedLockspace, deadline: Instant) -> None:
        if await asyncio.shield(space.opening):
            return
        await space.let_clients_finish(self.world, deadline)
        if space.releasing:
            return
        await space.evict_clients(SERVICE_ENDS)
        with suppress(ClusterError):
            await space.native.close()


async def serve(
    world: World,
    socket: str,
    listen: str,
    participants: str,
    *,
    loop_figures: Callable[[], dict[str, int]] = dict,
    poll: Callable[[bool], None] = lambda wanted: None,
) -> str:
    """Runs until this participant may no longer act; returns the reason. `loop_figures`: the delays of its event loop,
    which only its world can measure. `poll` switches the polling of that loop."""
    kind = ParticipantKind.LOCK_SERVICE
    participant = Participant(world, socket, participants, native_endpoint, purpose=LOCK_SERVICE, kind=kind)
    participant.figures["loop"] = loop_figures
    await participant.open()
    poll(participant.identity.poll)
    participant.watch_settings(lambda _, new: poll(new.poll))
    service = LockService(world, participant, socket)
    participant.figures["clients"] = lambda: {"clients": len(service.clients), "rejected": service.rejected}
    listener = await world.local.listen(listen, service.accept)
    try:
        return await asyncio.shield(participant.lost)
    except asyncio.CancelledError:  # by SIGTERM; corrald kills this process if it takes too long
        await service.end()
        return "it received SIGTERM"
    finally:
        listener.close()
        for client in list(service.clients):
            client.connection.close()
        participant.close()


def main() -> None:
    parser = argparse.ArgumentParser(prog="corral-locks", description="The lock service of one node (run by corrald).")
    for option in ("--socket", "--listen", "--participants", "--state", "--certificates"):
        parser.add_argument(option, required=True)
    parser.add_argument("--node", required=True, type=int)
    arguments = parser.parse_args()
    systemd.start_logging("corral-locks", node=arguments.node)
    try:
        certificate = load_certificate(arguments.certificates, arguments.node)

        async def body(world: RealWorld) -> str:
            return await serve(
                world,
                arguments.socket,
                arguments.listen,
                arguments.participants,
                loop_figures=world.loop_figures,
                poll=world.polling.enable,
            )

        reason = run(body, state_directory=arguments.state, certificate=certificate)
    except (ClusterError, ConfigurationError, OSError) as error:
        sys.exit(printable(f"lock service: {error}"))
    except asyncio.CancelledError:
        sys.exit("lock service: stopped")
    log.info("the lock service ends: %s", reason)


if __name__ == "__main__":
    main()
