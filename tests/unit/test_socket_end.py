"""The one end of all local sockets, and the owners' use of it."""

import asyncio
import errno
import gc
import weakref
from types import SimpleNamespace

import msgspec
import pytest

from corral.base.errors import ClusterError, Disconnected, NotMember
from corral.base.limits import SENTENCE_MAX
from corral.client.corrald import CorraldClient
from corral.client.events import Channels
from corral.client.groups.group import Groups
from corral.client.locks import SocketBackend
from corral.ipc import events as wire
from corral.ipc.end import SocketEnd, connect
from corral.participant.participant import Participant

UNKNOWN = msgspec.msgpack.encode([9999])


class Connection:
    """A connection that keeps what is sent. `handler` is that of the side that connected."""

    def __init__(self, handler=None):
        self.handler = handler
        self.sent = []
        self.pending = 0
        self.closed = 0

    def send(self, messages):
        assert not self.closed
        self.sent += messages

    def close(self):
        self.closed += 1


class Server:
    """An owner of an end, which records its callbacks."""

    def __init__(self, unread_max=100, **options):
        self.handled, self.reasons, self.logged = [], [], []
        self.connection = Connection()
        self.end = SocketEnd(
            "process 7", wire.TO_EVENTS, wire.FROM_EVENTS, self.handle, self.ended, refusal=wire.Refused, **options
        )
        self.end.attach(self.connection, unread_max, self.logged.append)

    def handle(self, message):
        self.handled.append(message.subscription)
        if message.subscription == 13:
            self.end.refuse("no such number")

    def ended(self, reason):
        self.reasons.append(reason)

    @property
    def sent(self):
        return [wire.FROM_EVENTS.decode(payload) for payload in self.connection.sent]


def numbers(*subscriptions):
    return [wire.TO_EVENTS.encode(wire.Unsubscribe(number)) for number in subscriptions]


ENDINGS = {
    "broken": (lambda end: end.broken("closed by the peer"), "the connection to process 7 broke: closed by the peer"),
    "closed": (lambda end: end.close(), "the connection to process 7 was closed"),
    "stopped": (lambda end: end.stop("it is late"), "it is late"),
    "stopped without a reason": (lambda end: end.stop(""), "process 7 ended the connection"),
    "refused": (lambda end: end.refuse("no room"), "no room"),
    "disowned": (lambda end: end.disown("forked"), "forked"),
}


@pytest.mark.parametrize("first", ENDINGS)
def test_the_first_reason_wins_and_nothing_passes_after_it(first):
    server = Server()
    ending, reason = ENDINGS[first]
    ending(server.end)
    sent = server.sent
    for later, _ in ENDINGS.values():
        later(server.end)
    server.end.received(numbers(1))
    server.end.send(wire.Done(1, ""))
    assert (server.reasons, server.end.reason) == ([reason], reason)
    assert server.sent == sent == ([wire.Refused(reason)] if first == "refused" else [])
    assert not server.handled
    assert server.connection.closed == (0 if first == "disowned" else 1)


def test_messages_are_handled_in_order_up_to_a_refusal():
    server = Server()
    server.end.received(numbers(1, 13, 2))
    assert (server.handled, server.sent, server.connection.closed) == ([1, 13], [wire.Refused("no such number")], 1)


@pytest.mark.parametrize("payload", [UNKNOWN, b"", b"\xc1"])
def test_a_message_that_cannot_be_decoded_is_refused_with_the_next_step(payload):
    server = Server()
    server.end.received([*numbers(1), payload, *numbers(2)])
    (refusal,) = server.sent
    assert refusal.reason.startswith("process 7 sent an unknown message (")
    assert refusal.reason.endswith("use the same version of both programs")
    assert (server.handled, server.reasons, server.connection.closed) == ([1], [refusal.reason], 1)


def test_an_owner_can_go_on_after_a_message_that_cannot_be_decoded():
    found = []
    server = Server(undecodable=lambda payload, _reason: found.append(payload))
    server.end.received([UNKNOWN, *numbers(2)])
    assert (found, server.handled, server.reasons) == ([UNKNOWN], [2], [])


def test_a_refusal_is_shortened():
    server = Server()
    server.end.refuse("x" * 2 * SENTENCE_MAX)
    assert len(server.sent[0].reason) == SENTENCE_MAX


def test_a_peer_that_does_not_read_is_logged_once_and_refused():
    server = Server()
    for server.connection.pending in (100, 101, 102):
        server.end.send(wire.Done(1, ""))
    assert server.logged == ["process 7 has not read 100 bytes of its answers"]
    assert server.sent == [wire.Done(1, ""), wire.Refused(f"{server.logged[0]}; read them sooner")]
    assert server.connection.closed


def test_an_end_that_was_closed_while_it_connected_closes_the_connection():
    end, connection = SocketEnd("corrald", wire.FROM_EVENTS, wire.TO_EVENTS, print), Connection()
    end.close()
    end.attach(connection)
    end.send(wire.Unsubscribe(1))
    assert (connection.closed, connection.sent) == (1, [])


def test_an_end_that_has_stopped_does_not_keep_its_owner_alive():
    server = Server()
    end, owner = server.end, weakref.ref(server)
    gc.disable()
    try:
        end.close()
        del server
        assert owner() is None
    finally:
        gc.enable()


def test_a_forked_child_can_disown_an_end_whose_event_loop_is_closed():
    loop = asyncio.new_event_loop()
    gone = loop.create_future()
    gone.add_done_callback(print)
    loop.close()
    SocketEnd("corrald", wire.FROM_EVENTS, wire.TO_EVENTS, print, gone.set_result).disown("forked")
    assert gone.result() == "forked"


# --- the five clients ------------------------------------------------------------------------------------------------


class World:
    """A world whose sockets raise `error`, or accept and do not answer."""

    def __init__(self, error=None):
        self.local = self.process = self
        self.future = asyncio.get_running_loop().create_future
        self.random_bytes = bytes
        self.error = error
        self.connections = []

    async def connect(self, _socket, handler):
        if self.error is not None:
            raise self.error
        self.connections.append(Connection(handler))
        return self.connections[-1]

    async def register_participant(self, _path):
        return SimpleNamespace(release=lambda: None)

    def service(self, name):
        return lambda handler: connect(self, "/x", handler, name)


async def publish(channels):
    return await (await channels.channel("c")).publish("t")


CLIENTS = {
    "control": lambda world: CorraldClient(world, "/x").open(),
    "participant": lambda world: Participant(world, "/x", "/p", print, purpose="test").open(),
    "locks": lambda world: SocketBackend(world, "orders", 32).open("/x", lambda: memoryview(b""), world.future()),
    "groups": lambda world: Groups(world.service("group service")).join("g"),
    "events": lambda world: publish(Channels(world.service("event service"))),
}


async def begun(coroutine):
    task = asyncio.ensure_future(coroutine)
    await asyncio.sleep(0)
    return task


@pytest.mark.parametrize("client", CLIENTS)
@pytest.mark.parametrize(
    ("error", "sentence"),
    [
        (FileNotFoundError(errno.ENOENT, "/x: No such file"), r"at /x \(No such file\); .*systemctl start corrald"),
        (PermissionError(errno.EACCES, "/x: Permission denied"), r"at /x \(Permission denied\); run this program as"),
    ],
    ids=["absent", "forbidden"],
)
def test_every_client_names_cause_and_next_step_when_it_cannot_connect(client, error, sentence):
    async def story():
        with pytest.raises(ClusterError, match=sentence):
            await CLIENTS[client](World(error))

    asyncio.run(story())


@pytest.mark.parametrize("client", CLIENTS)
def test_the_waiting_task_of_every_client_gets_the_first_reason(client):
    async def story():
        world = World()
        waiting = await begun(CLIENTS[client](world))
        (connection,) = world.connections
        connection.handler.received([UNKNOWN])
        # corrald kills a participant whose socket closes, so its owner decides when that happens.
        assert connection.closed == (client != "participant")
        connection.handler.broken("closed by this side")
        with pytest.raises(ClusterError, match="use the same version of both programs"):
            await waiting

    asyncio.run(story())


def test_the_break_of_a_refused_event_connection_does_not_end_the_next_one():
    async def story():
        world = World()
        channels = Channels(world.service("event service"))
        first = await begun(publish(channels))
        world.connections[0].handler.received([wire.FROM_EVENTS.encode(wire.Refused("no room"))])
        with pytest.raises(Disconnected, match="no room"):
            await first
        second = await begun(publish(channels))
        old, new = world.connections
        old.handler.broken("closed by the peer")
        new.handler.received([wire.FROM_EVENTS.encode(wire.Done(wire.TO_EVENTS.decode(new.sent[0]).request, "", 5))])
        assert await second == 5

    asyncio.run(story())


def test_a_control_connection_closes_after_a_wait_for_its_end_was_cancelled():
    async def story():
        world = World()
        client = CorraldClient(world, "/x")
        tasks = [await begun(client.open()), await begun(client.ask("timing"))]
        client.gone.cancel()
        client.close()
        errors = await asyncio.gather(*tasks, return_exceptions=True)
        assert [type(error) for error in errors] == [ClusterError, NotMember]
        assert world.connections[0].closed

    asyncio.run(story())
