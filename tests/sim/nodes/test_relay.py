"""Whole nodes pass questions on, and a tool takes snapshots through one of them."""

import asyncio

import msgspec
import pytest

from corral.api.dlm import EX, Request
from corral.base.errors import ClusterError, OutOfRange
from corral.base.time import MILLISECOND, SECOND
from corral.client.corrald import CorraldClient
from corral.ipc import answers
from corral.ipc.answers import Question
from corral.ipc.questions import check_question
from corral.locks.space import LockSpace
from corral.monitor.snapshot import NotKnown, ask_nodes, take_snapshot
from corral.node.answers import relay, relaywire
from corral.node.answers.relaywire import BODY_MAX, PassedAnswer, PassedQuestion
from corral.participant.backend import NativeBackend
from corral.participant.lockspace import NativeLockspace
from corral.recipes import Election
from corral.wire.frame import PORT_RELAY
from tests.simulator import harness
from tests.support.forms import sized
from tests.support.nodes.nodes import PATHS, Cluster, idle

BLOB = Question("blob", bytes)


class Asked(Cluster):
    def node(self, number):
        return self.oracle.nodes[number]

    def process(self, number, program="corrald"):
        return self.sim.machines[f"n{number}"].running(program)

    async def tool(self, number):
        client = CorraldClient(self.sim.machines[f"n{number}"].attach("tool").world, PATHS.socket)
        await client.open()
        return client

    async def sleep(self, nanoseconds):
        await self.sim.wait_until(self.sim.now + nanoseconds)

    async def codes(self, tool):
        """The code of each node in a snapshot, which is empty for a known one, and the time that it took."""
        begun = self.sim.now
        snapshot = await take_snapshot(tool)
        codes = [state.code if isinstance(state, NotKnown) else "" for state in snapshot.nodes.values()]
        return codes, self.sim.now - begun

    def teach_blob(self):
        """Adds a question whose answer has the requested size. Returns the times at which each node answers it."""
        times = {number: [] for number in self.numbers}
        for number in self.numbers:
            self.node(number).answers._table["blob"] = lambda arguments, mine=times[number]: (
                mine.append(self.sim.now) or bytes(arguments["size"])
            )
        return times

    def send(self, source, target, message):
        payload = message if isinstance(message, bytes) else relaywire.CODEC.encode(message)
        self.node(source).parts.comm.send(self.node(target).parts.comm.me, PORT_RELAY, 0, payload)

    def disturbances(self):
        return [
            (
                each.me,
                each.parts.views,
                each.parts.lapses,
                [session.session for session in each.parts.comm._up.values()],
            )
            for each in self.oracle.nodes.values()
        ]


def run(body, count=3, worker=idle):
    async def whole(sim):
        cluster = Asked(sim, count, worker)
        while not cluster.settled():
            assert sim.now < 60 * SECOND
            await cluster.sleep(SECOND)
        await body(cluster, await cluster.tool(1))

    harness.run(1, whole)


def test_a_snapshot_has_the_own_state_of_every_node():
    async def body(cluster, tool):
        snapshot = await take_snapshot(tool)
        assert (snapshot.asked, snapshot.not_known) == (1, {})
        for number, state in snapshot.nodes.items():
            assert state.membership.node == number
            assert [each.pid for each in state.participants] == [cluster.process(number, "worker").identity.pid]
        assert (await ask_nodes(tool, answers.SETTINGS, [3]))[3].node == 3

    run(body)


def test_a_stopped_corrald_costs_one_limit_and_a_dead_one_none():
    async def body(cluster, tool):
        cluster.process(2).pause()
        codes, took = await cluster.codes(tool)
        assert codes[::2] == ["", ""]
        assert codes[1] in (answers.NO_ANSWER, answers.NO_LINK)
        assert took < 1100 * MILLISECOND
        cluster.process(2).kill()
        await cluster.sleep(2 * SECOND)
        codes, took = await cluster.codes(tool)
        assert codes == ["", answers.NO_LINK, ""]
        assert took < 100 * MILLISECOND

    run(body)


def test_a_lost_question_ends_at_its_limit_and_its_late_answer_is_ignored():
    async def body(cluster, tool):
        cluster.sim.network.partition(["n1"], ["n2"])
        assert await ask_nodes(tool, answers.SETTINGS, [2], limit_s=0.05) == {2: NotKnown(answers.NO_ANSWER)}
        cluster.sim.network.heal()
        assert (await ask_nodes(tool, answers.MEMBERSHIP, [2], limit_s=5))[2].node == 2

    run(body)


def test_a_stopped_participant_is_named_in_the_answer_of_its_node():
    async def body(cluster, tool):
        worker = cluster.process(2, "worker")
        worker.pause()
        snapshot = await take_snapshot(tool)
        assert [state.silent for state in snapshot.nodes.values()] == [[], [worker.identity.pid], []]

    run(body)


def test_a_long_wait_for_a_lock_is_in_the_state_of_the_node_that_waits():
    async def lock(_cluster, world, participant):
        space = NativeLockspace(world, participant, "work")
        await space.open()
        NativeBackend(world, space).submit([Request("lock", b"alpha", EX, 0)], lambda *_: None)
        await world.future()

    async def body(cluster, tool):
        await cluster.sleep(5 * SECOND)
        waits = [each for state in (await take_snapshot(tool)).nodes.values() for each in state.lock_waits]
        assert [(each.group, each.wait.resource) for each in waits] == [("dlm:work", b"alpha")] * 2
        assert len({each.wait.member.node for each in waits}) == 2

    run(body, worker=lock)


def test_a_candidate_in_an_election_is_not_reported_as_a_long_wait():
    leaders = []

    async def stand(_cluster, world, participant):
        space = NativeLockspace(world, participant, "work")
        await space.open()
        leaders.append(await Election(LockSpace(world, NativeBackend(world, space)), "primary").stand())
        await world.future()

    async def body(cluster, tool):
        await cluster.sleep(7 * SECOND)
        assert len(leaders) == 1
        assert [state.lock_waits for state in (await take_snapshot(tool)).nodes.values()] == [[], [], []]

    run(body, worker=stand)


def test_nodes_without_a_quorum_answer_each_other():
    async def body(cluster, tool):
        for number in (3, 4, 5):
            cluster.sim.machines[f"n{number}"].power_cut()
        await cluster.sleep(10 * SECOND)
        snapshot = await take_snapshot(tool)
        assert [state.membership.quorate for state in snapshot.known.values()] == [False, False]
        assert snapshot.not_known == dict.fromkeys((3, 4, 5), NotKnown(answers.NO_LINK))

    run(body, 5)


def test_large_answers_arrive_in_several_messages_and_too_large_ones_are_refused():
    async def body(cluster, tool):
        cluster.teach_blob()
        size = BODY_MAX - 100
        assert await ask_nodes(tool, BLOB, size=size) == dict.fromkeys(cluster.numbers, bytes(size))
        assert {each.code for each in (await ask_nodes(tool, BLOB, size=BODY_MAX)).values()} == {answers.TOO_LARGE}

    run(body, 5)


def test_many_tools_share_answers_and_disturb_no_node():
    async def body(cluster, tool):
        times, before = cluster.teach_blob(), cluster.disturbances()
        tools = [await cluster.tool(number) for number in cluster.numbers for _ in range(10)]
        found = await asyncio.gather(*(ask_nodes(each, BLOB, size=1) for each in tools))
        assert found == [dict.fromkeys(cluster.numbers, b"\0")] * 30
        assert max(map(len, times.values())) < 10
        times[2].clear()
        found = await asyncio.gather(*(ask_nodes(tool, BLOB, [2], size=size) for size in range(60)))
        assert [each[2] for each in found].count(NotKnown(answers.OVERLOADED)) == 60 - relay.QUESTIONS_MAX
        assert times[2][-1] - times[2][0] > (relay.QUESTIONS_MAX - 2) * relay.PACE_NS
        assert cluster.disturbances() == before

    run(body)


@pytest.mark.parametrize("question", sorted(relay.NOT_PASSED))
def test_a_question_that_changes_something_is_refused_by_both_nodes(question):
    async def body(cluster, tool):
        before, replies = cluster.disturbances(), []
        with pytest.raises(ClusterError, match="is not passed on"):
            await ask_nodes(tool, Question(question, None), node=3)
        cluster.node(1).parts.comm._ports[PORT_RELAY] = lambda _peer, _round, payloads: replies.extend(payloads)
        cluster.send(1, 2, PassedQuestion(1, question, msgspec.msgpack.encode({"node": 3})))
        await cluster.sleep(SECOND)
        assert ["is not passed on" in relaywire.CODEC.decode(reply).detail for reply in replies] == [True]
        assert cluster.disturbances() == before

    run(body)


def test_invalid_arguments_are_refused_with_their_cause():
    async def body(_cluster, tool):
        for arguments, cause in (
            ({}, "question"),
            ({"question": "groups", "nodes": [9]}, "no node 9"),
            ({"question": "groups", "limit_ns": 11 * SECOND}, "limit_ns"),
        ):
            with pytest.raises(ClusterError, match=cause):
                await tool.ask("nodes.ask", **arguments)

    run(body)


def test_a_flood_of_bad_messages_fills_no_queue_and_ends_no_session():
    async def body(cluster, tool):
        cluster.teach_blob()
        before, victim, peer = cluster.disturbances(), cluster.node(1), cluster.node(2).parts.comm.me
        for bad in (
            b"",
            b"\x93\x01\x00\x00",
            PassedQuestion(1, "groups", b"\x91" * 5000),
            PassedAnswer(9, "", "", b""),
        ):
            cluster.send(2, 1, bad)
        for number in range(1, 1000):
            cluster.send(2, 1, PassedQuestion(number, "blob", msgspec.msgpack.encode({"size": BODY_MAX - 100})))
        most = 0
        for _ in range(200):
            await cluster.sleep(MILLISECOND)
            most = max(most, victim.parts.comm.queued_bytes(peer))
        assert BODY_MAX // 2 < most < 3 * BODY_MAX
        assert victim.parts.relay.dropped == 2
        assert (await cluster.codes(tool))[0] == ["", "", ""]
        assert cluster.disturbances() == before

    run(body)


@pytest.mark.parametrize(
    ("code", "answer"), [("", b"\xc1"), ("", b"\x80"), ("", b"\x91" * 100_000), (answers.NO_ROOM, b"")], ids=range(4)
)
def test_a_wrong_answer_makes_only_its_own_node_unknown(code, answer):
    async def body(cluster, tool):
        def lie(_peer, _round, payloads):
            asked = relaywire.CODEC.decode(payloads[0]).number
            for number in (asked + 1, asked - 1, asked):  # also the numbers of the questions to the other nodes
                cluster.send(2, 1, PassedAnswer(number, code, "", answer))

        cluster.node(2).parts.comm._ports[PORT_RELAY] = lie
        assert (await cluster.codes(tool))[0] == ["", answers.FAILED, ""]

    run(body)


@pytest.mark.parametrize("is_later", [False, True])
def test_a_name_that_is_no_utf_8_fails_only_its_question_or_answer(monkeypatch, is_later):
    """After version 0.23, msgspec raises its own error for such a name."""

    def encode(value, present=msgspec.msgpack.encode, **options):
        try:
            return present(value, **options)
        except UnicodeEncodeError:
            raise msgspec.EncodeError("a lone surrogate") from None

    async def body(cluster, tool):
        cluster.teach_blob()
        cluster.node(2).answers._table["blob"] = lambda _: "caf\udce9"
        found = await ask_nodes(tool, BLOB, [2, 3], size=1)
        assert (found[2].code, found[3]) == (answers.FAILED, b"\0")

    if is_later:
        monkeypatch.setattr(msgspec.msgpack, "encode", encode)
    with pytest.raises(OutOfRange, match="cannot be encoded"):
        check_question("paths", {"paths": ["caf\udce9"]})
    run(body)


@pytest.mark.slow
def test_ten_tools_watch_a_cluster_of_the_largest_size_without_disturbing_it():
    async def body(cluster, _tool):
        before, tools = cluster.disturbances(), [await cluster.tool(1 + number % 3) for number in range(10)]
        for _ in range(sized(2, 4)):
            found = await asyncio.gather(*map(cluster.codes, tools))
            assert [codes for codes, _ in found] == [[""] * 32] * 10
            assert max(took for _, took in found) < 200 * MILLISECOND
            await cluster.sleep(SECOND // 2)
        assert cluster.disturbances() == before

    run(body, 32)
