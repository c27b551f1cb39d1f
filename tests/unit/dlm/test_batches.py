"""Several messages in one body, and requests that a lockspace receives together."""

import asyncio
from functools import partial
from types import SimpleNamespace

import pytest
from tests.simulator.simulation import Simulation

from corral.api.comm import QUEUE_BYTES_MAX
from corral.api.dlm import CANCEL, CR, EUNLOCK, EX, FORCEUNLOCK, NOQUEUE, VALBLK, Request
from corral.base.errors import ClusterError, PeerError
from corral.base.ids import MemberId
from corral.base.time import FOREVER
from corral.base.view import Round, Slotted
from corral.dlm.resource import HANDLE_MAX
from corral.dlm.space import FROZEN_MAX
from corral.dlm.wire import BATCHES, CODEC, Blocking, Completed, Names, Unlock
from corral.dlm.wire import Request as Asking
from corral.locks.local import LocalLocks
from corral.locks.space import LockSpace
from corral.participant.backend import NativeBackend
from corral.participant.lockspace import NativeLockspace
from corral.wire.codec import BATCH_BYTES, BATCH_MAX


def test_messages_of_one_body_are_decoded_in_order():
    messages = [Blocking(1, 5), Unlock(1, 2, 0, None), Asking(2, 1, b"n", 5, 0, 1, None, True)]
    (payload,) = BATCHES.encode(messages)
    assert payload == b"\x93" + b"".join(CODEC.encode(message) for message in messages)
    assert BATCHES.decode(payload) == messages


def test_the_number_of_messages_in_a_body_is_limited():
    messages = [Blocking(number, 5) for number in range(2 * BATCH_MAX + 3)]
    bodies = [BATCHES.decode(payload) for payload in BATCHES.encode(messages)]
    assert [len(body) for body in bodies] == [BATCH_MAX, BATCH_MAX, 3]
    assert [message for body in bodies for message in body] == messages


def test_long_messages_have_a_body_of_their_own():
    long = Names([b"x" * 64] * (BATCH_BYTES // 128))
    bodies = BATCHES.encode([long, Blocking(1, 5), long])
    assert [BATCHES.decode(body) for body in bodies] == [[long], [Blocking(1, 5)], [long]]
    assert len(BATCHES.encode([long, Blocking(1, 5)])) == 1


@pytest.mark.parametrize(
    "body",
    [
        b"",
        b"\x90",  # no message
        CODEC.encode(Blocking(1, 5)),  # no array of messages
        b"\x92" + CODEC.encode(Blocking(1, 5)) + b"\x93\x63\x01\x02",  # the second has an unknown number
        b"\x92" + CODEC.encode(Blocking(1, 5)) + b"\x93\x06\x01\xa1x",  # ... or a wrong field
        b"\x92" + CODEC.encode(Blocking(1, 5)),  # cut off
        b"\x91" + CODEC.encode(Blocking(1, 5)) + b"\x00",  # data after the end
        b"\xdd\xff\xff\xff\xff" + CODEC.encode(Blocking(1, 5)),  # states a length of four billion
        b"\xdc\x00\x41" + CODEC.encode(Blocking(1, 5)) * (BATCH_MAX + 1),
        b"\x91" * 5000,
    ],
)
def test_a_hostile_body_is_refused_as_a_whole(body):
    with pytest.raises(PeerError):
        BATCHES.decode(body)


# --- two lockspaces over real bodies ---------------------------------------------------------------------------------


IDENTITY = SimpleNamespace(detect_ns=10**9, recover_ns=30 * 10**9)


class Hub:
    """Participants of one group. `hold` keeps bodies back, `lose` drops them."""

    def __init__(self, world):
        self.world = world
        self.members = {}
        self.bodies = []  # (sender, receiver, body) of every body so far
        self.held = None
        self.queued_bytes = 0  # that no member has acknowledged

    def join(self, node, value_size=32):
        member = Member(self, MemberId(node, 1, 1), value_size)
        self.members[member.me] = member
        return member

    async def round(self, number):
        slots = tuple(Slotted(me, me.node) for me in sorted(self.members))
        round = Round(number, "dlm:work", slots, (), (), ())
        for member in self.members.values():
            member.service.stop()
            member.round_id = number
        starts = [self.world.spawn(member.service.start(round), "start") for member in self.members.values()]
        for start in starts:
            await start
        for member in self.members.values():
            member.service.finish(round)

    def send(self, sender, receiver, body):
        self.bodies.append((sender.node, receiver.node, BATCHES.decode(body)))
        if self.held is None:
            asyncio.get_running_loop().call_soon(self.members[receiver].service.deliver, sender, [body])
        else:
            self.held.append((sender, receiver, body))


class Member:
    def __init__(self, hub, me, value_size):
        self.hub = hub
        self.me = me
        self.round_id = 0
        self.lost = hub.world.future()
        self.until = FOREVER
        self.ended = []  # members with which the session has ended
        self.identity = IDENTITY
        self.service = NativeLockspace(hub.world, self, "work", value_size=value_size)
        self.service._open = True
        self.backend = NativeBackend(hub.world, self.service)
        self.space = LockSpace(hub.world, self.backend)

    def lease_until(self):
        return self.until

    def end_session(self, peer, reason):
        self.ended.append(peer)

    def notice(self, topic, text):
        return True

    def round_begun(self, group, round_id):
        pass

    def watch_settings(self, _changed):
        return lambda: None

    def queued_bytes(self, peer):
        return self.hub.queued_bytes

    def send(self, group, peer, body):
        self.hub.send(self.me, peer, body)


def simulated(main):
    """Runs this program to its end, and fails if the program failed."""
    with Simulation(1) as sim:
        process = sim.machine(1).start("app", main)

        async def wait():
            while process.alive:  # noqa: ASYNC110
                await asyncio.sleep(0.01)

        sim.run(wait())
        assert process.status == 0


def together(body):
    """Runs `body(hub, a, b)`: the names it uses are mastered by b."""

    async def main(world):
        hub = Hub(world)
        one, two = hub.join(1), hub.join(2)
        await hub.round(1)
        for name in ("x", "y"):
            await two.space.lock(name, 0)
        hub.bodies.clear()
        await body(hub, one, two)
        return 0

    simulated(main)


def test_a_recovered_value_stays_as_long_as_a_request_for_it_may_be_on_its_way():
    """A session delivers a message up to `recover` later. Otherwise it ends, and another round begins."""

    async def body(hub, one, two):
        three = hub.join(3)
        await hub.round(2)
        await three.space.lock("gone", 0)
        held = await two.space.lock("gone", 5)
        waiting = asyncio.ensure_future(one.space.lock("gone", 5)._acquire())
        await asyncio.sleep(0.1)
        del hub.members[three.me]
        one.until = 0  # so that it does not send its request yet
        await hub.round(3)
        await held.unlock(value=b"written")
        await asyncio.sleep(25)
        one.until = FOREVER
        one.service._feed()
        granted = await waiting
        assert (granted.value.rstrip(b"\0"), granted.value_valid) == (b"written", True)

    together(body)


def test_an_unlock_and_the_next_request_are_one_body_and_so_are_their_answers():
    async def body(hub, one, two):
        async with one.space.lock("x"):
            pass
        async with one.space.lock("x"):
            pass
        await asyncio.sleep(0.1)
        kinds = [(sender, receiver, [type(message) for message in said]) for sender, receiver, said in hub.bodies]
        assert kinds[-4:] == [
            (1, 2, [Unlock, Asking]),
            (2, 1, [Completed, Completed]),
            (1, 2, [Unlock]),
            (2, 1, [Completed]),
        ]

    together(body)


def test_all_operations_of_a_lost_body_are_sent_again_in_the_next_round():
    """The session broke with an unlock and a request in one frame: the unlock counts and the lock is granted."""

    async def body(hub, one, two):
        held = await one.space.lock("x")
        hub.held = []
        granted = hub.world.future()
        one.backend.submit([Request("unlock", flags=FORCEUNLOCK, lock=held._handle)], None)
        (handle,) = one.backend.submit([Request("lock", b"x", EX)], lambda _, done: granted.set_result(done))
        await asyncio.sleep(0.1)
        assert [[type(m) for m in BATCHES.decode(body)] for _, _, body in hub.held] == [[Unlock, Asking]]
        hub.held = None
        assert not granted.done()
        await hub.round(2)
        async with asyncio.timeout(5):
            assert (await granted).token > held.token
        one.backend.submit([Request("unlock", lock=handle)], None)
        await asyncio.sleep(0.1)
        assert one.service.engine.space.lock_count == 0
        assert not two.service.engine.space.copies, "nothing of the lost frame is left at the master"

    together(body)


def test_a_hostile_body_among_good_ones_is_counted_and_has_no_other_effect():
    async def body(hub, one, two):
        lock = asyncio.ensure_future(one.space.lock("x")._acquire())
        two.service.deliver(one.me, [b"\x92\x01", b"\x91\x90"])
        two.service.deliver(one.me, [b"\xdc\xff\xff" + CODEC.encode(Blocking(1, 5)) * 65535])
        async with asyncio.timeout(5):
            held = await lock
        assert held.mode == EX
        assert two.service.rejected == 3

    together(body)


# --- batches of the backend ------------------------------------------------------------------------------------------


def test_no_request_overtakes_those_submitted_in_the_same_turn():
    async def body(hub, one, two):
        (handle, granted) = two.backend.submit_now(Request("lock", b"own", EX), None)
        assert granted.status == 0
        heard = []
        two.backend.submit([Request("convert", mode=0, lock=handle)], lambda _, done: heard.append(done.status))
        assert two.backend.submit_now(Request("unlock", lock=handle), None) is None
        two.backend.submit([Request("unlock", lock=handle)], lambda _, done: heard.append(done.status))
        assert heard == [], "never before submit has returned"
        await asyncio.sleep(0)
        assert heard == [0, EUNLOCK]
        assert two.backend.submit_now(Request("lock", b"own", EX), None) is not None

    together(body)


def test_completions_without_a_waiting_caller_are_not_sent():
    async def body(hub, one, two):
        heard = []
        one.service.completed = lambda *completed: heard.append(completed)
        (handle,) = one.backend.submit([Request("lock", b"x", EX)], None)
        (other,) = two.backend.submit([Request("lock", b"y", EX)], None)
        one.backend.submit([Request("unlock", lock=99)], None)  # an error, too
        await asyncio.sleep(0.1)
        assert heard == []
        assert one.backend._handles._waiting == two.backend._handles._waiting == {}
        one.backend.submit([Request("unlock", lock=handle)], None)
        two.backend.submit([Request("unlock", lock=other)], None)
        await asyncio.sleep(0.1)
        assert heard == []
        assert one.service.engine.space.lock_count == 0
        assert two.service.engine.space.lock_count == 2, "the two in NL that make it the master"

    together(body)


def test_the_callback_of_a_lock_is_removed_with_the_lock():
    async def body(hub, one, two):
        local = (await LocalLocks(hub.world).lockspace("local")).backend
        asked_for = []
        for backend, asked in ((one.backend, one.backend._handles._blocking), (local, local._blocking)):
            asked_for.clear()
            (held,) = backend.submit([Request("lock", b"x", EX)], None, lambda *told: asked_for.append(told))
            backend.submit([Request("lock", b"x", EX, NOQUEUE)], None, lambda *told: None)
            backend.submit([Request("convert", mode=EX, flags=CANCEL, lock=held)], None)  # refused, and it stays
            await asyncio.sleep(0.1)
            assert list(asked) == [held]
            backend.submit([Request("lock", b"x", EX, timeout_ns=10**7)], None)
            await asyncio.sleep(0.1)
            assert asked_for == [(held, EX)]
            backend.submit([Request("unlock", lock=held)], None)
            await asyncio.sleep(0.1)
            assert not asked

    together(body)


def test_after_four_billion_locks_there_are_still_unused_handles():
    async def body(hub, one, two):
        local = await LocalLocks(hub.world).lockspace("local")
        for space, table in (
            (one.space, one.backend._handles),
            (two.space, two.backend._handles),
            (local, local.backend),
        ):
            first = [await space.lock(name) for name in ("a1", "a2")]
            handles = [held._handle for held in first]
            table._handle = HANDLE_MAX - 1
            last = [await space.lock(name) for name in ("b1", "b2")]
            assert last[0]._handle == HANDLE_MAX
            assert last[1]._handle not in handles
            for held in first + last:
                await held.unlock()

    together(body)


@pytest.mark.interpreted
def test_submitted_requests_are_sent_before_the_close():
    async def body(hub, one, two):
        asked = []
        one.service.submit = lambda client, operations: asked.extend(operations)
        one.service.client_gone = lambda client: asked.append("gone")
        one.service.close = lambda: asyncio.sleep(0)
        one.backend.submit([Request("unlock", lock=7)], None)
        await one.backend.close()
        assert [operation[2].op for operation in asked[:-1]] == ["unlock"]
        assert asked[-1] == "gone"
        await asyncio.sleep(0)
        assert len(asked) == 2

    together(body)


@pytest.mark.slow
def test_a_session_ends_if_more_messages_wait_for_the_lease_than_a_lockspace_holds():
    """The members have finished their last round, so only the next one repeats a message that was dropped."""

    async def body(hub, one, two):
        two.until = 0
        payload = BATCHES.encode([Unlock(1, 2, 0, None)] * BATCH_MAX)
        two.service.deliver(one.me, payload * (FROZEN_MAX // BATCH_MAX))
        assert two.ended == []
        two.service.deliver(one.me, payload * 2)
        assert two.ended == [one.me]

    together(body)


@pytest.mark.slow
def test_locks_with_more_bytes_than_a_session_may_queue_are_sent_to_the_next_master_in_portions():
    count, size = 5000, 4096

    async def main(world):
        hub = Hub(world)
        members = [hub.join(node, size) for node in (1, 2, 3)]
        await hub.round(1)
        names = [b"%d" % number for number in range(count)]
        for member in (members[2], members[0], members[1]):  # 3 is the master of all
            requests = [(at, at, Request("lock", name, CR, VALBLK)) for at, name in enumerate(names, 1)]
            member.service.submit(1, requests)
            await asyncio.sleep(1)
        del hub.members[members[2].me]
        most = 0

        def send(sender, receiver, body, deliver=hub.send):
            nonlocal most
            hub.queued_bytes += len(body)
            most = max(most, hub.queued_bytes)
            deliver(sender, receiver, body)
            hub.bodies.clear()
            world.call_at(world.now() + 10**6, partial(acknowledged, len(body)))

        def acknowledged(length):
            hub.queued_bytes -= length

        hub.send = send
        await hub.round(2)
        await asyncio.sleep(1)
        mastered = [member.service.engine.figures()["copies"] for member in members[:2]]
        assert sum(mastered) == count
        assert most < QUEUE_BYTES_MAX // 4 < size * count
        return 0

    simulated(main)


def test_a_participant_keeps_nothing_of_a_lockspace_that_it_left():
    """A lock service runs for months, and opens and closes many lockspaces."""

    class Participant:
        me = MemberId(1, 1, 1)
        identity = IDENTITY

        def __init__(self, world):
            self.lost = world.future()
            self.answers = {}

        def lease_until(self):
            return FOREVER

        async def register(self, group, level, service):
            raise ClusterError("refused")

        async def leave(self, group):
            pass

        def watch_settings(self, _changed):
            return lambda: None

    async def main(world):
        participant = Participant(world)
        left = NativeLockspace(world, participant, "left")
        await left.close()
        refused = NativeLockspace(world, participant, "refused")
        with pytest.raises(ClusterError):
            await refused.open()
        for native in (left, refused):
            assert participant.lost.remove_done_callback(native._participant_lost) == 0
        return 0

    simulated(main)
