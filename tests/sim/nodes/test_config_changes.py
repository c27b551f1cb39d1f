"""Operators change the configuration of whole nodes, through the control socket of any member.

CONFIG-1  of two changes that were made from one version, at most one takes effect
CONFIG-2  a change takes effect only if every member of its view has accepted it
CONFIG-3  no secret reaches the history, a refusal, the log or a caller who is not an operator
"""

import asyncio
import errno

import pytest
from msgspec.structs import replace

from corral.base.errors import ClusterError, ConfigurationError, OutcomeUnknown
from corral.base.time import MILLISECOND, SECOND
from corral.config import edits, history
from corral.deploy import changing
from corral.deploy.changing import ChangeRefused
from corral.ipc.answers import NODES_ASK
from corral.ipc.changes import CHANGE, CHECK, CONFIGURATION, RESET, Objection
from corral.ipc.condition import FileState
from corral.node.membership import changes
from tests.simulator import harness
from tests.support.forms import sized
from tests.support.nodes.configfile import SimConfigFile
from tests.support.nodes.nodes import PATHS, Cluster, idle, lock_worker
from tests.support.plants.beside import caught_by


def setting(key, value):
    return lambda config: edits.assigned(config, [(key, value)])


def count(config):
    """Adds one second to a setting that has no effect here, so that a lost change shows."""
    return replace(config, disk_timeout_ns=config.disk_timeout_ns + SECOND)


class Operated(Cluster):
    def __init__(self, sim, count, worker):
        self.files = {}
        super().__init__(sim, count, worker)

    def config_file(self, number):
        return self.files.setdefault(number, SimConfigFile(self.config))

    def config_of(self, number):
        return self.config_file(number).load()

    def node(self, number):
        return self.oracle.nodes[number]

    def tool(self, number):
        return self.sim.machines[f"n{number}"].attach("tool").world

    def change(self, number, edit, summary="a test", **options):
        return changing.change_in(self.tool(number), PATHS.socket, edit, summary, author="ada", **options)

    def kill(self, number):
        self.sim.machines[f"n{number}"].running("corrald").kill()

    async def sleep(self, nanoseconds):
        await self.sim.wait_until(self.sim.now + nanoseconds)

    async def settle(self):
        deadline = self.sim.now + 90 * SECOND
        while True:
            await self.keep_running(self.sim.now + SECOND)
            if self.settled():
                return
            assert self.sim.now < deadline

    def versions(self):
        return [self.node(number).config.version for number in self.numbers]


def run(body, seed=1, worker=idle):
    async def whole(sim):
        cluster = Operated(sim, 3, worker)
        await cluster.settle()
        await body(cluster)

    harness.run(seed, whole)


def test_a_change_reaches_every_node_its_file_and_the_history():
    async def body(cluster):
        assert await cluster.change(2, lambda config: config) == cluster.config
        await cluster.change(2, setting("detect", "2"), dry_run=True)
        with pytest.raises(ConfigurationError, match="a node cannot be named"):
            await cluster.change(2, setting("node.1.name", "2"))
        assert cluster.versions() == [0, 0, 0]
        new = await cluster.change(2, setting("detect", "2"), "slower")
        assert cluster.files[2].load() == new
        await cluster.settle()
        for number in cluster.numbers:
            assert cluster.node(number).config == cluster.files[number].load() == new
        past = (await changing.configuration_in(cluster.tool(3), PATHS.socket)).history
        assert [(each.version, each.author, each.summary) for each in past[1:]] == [(1, "ada on n2", "slower")]

    run(body, worker=lock_worker)


def operators_at_once(seed):
    async def body(cluster):
        done = await asyncio.gather(*(cluster.change(number, count) for number in (1, 2, 3, 3)))
        await cluster.settle()
        assert sorted(each.version for each in done) == [1, 2, 3, 4], "CONFIG-1"
        assert cluster.node(1).config.disk_timeout_ns == cluster.config.disk_timeout_ns + 4 * SECOND, "CONFIG-1"

    run(body, seed)


@pytest.mark.slow
def test_operators_at_once_lose_no_change():
    for seed in range(4):
        operators_at_once(seed)


def test_a_change_that_was_made_from_an_older_version_is_made_again():
    async def body(cluster):
        original, first = changing._send, []

        async def late(corrald, request, limit_s):
            if not first:
                first.append(request)
                await cluster.change(3, count)
                await cluster.settle()
            return await original(corrald, request, limit_s)

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(changing, "_send", late)
            await cluster.change(1, count)
        assert cluster.node(1).config.disk_timeout_ns == cluster.config.disk_timeout_ns + 2 * SECOND, "CONFIG-1"

    run(body)


@caught_by("CONFIG-1", test_a_change_that_was_made_from_an_older_version_is_made_again)
def test_plant_the_base_is_ignored(monkeypatch):
    original = changes.Changes.change
    monkeypatch.setattr(
        changes.Changes, "change", lambda self, asked: original(self, asked | {"base": self._roster.config.version})
    )


@pytest.mark.slow
def test_one_member_refuses_after_a_long_check_and_is_named():
    async def body(cluster):
        async def slow(_old, new):
            await cluster.node(3).world.sleep_until(cluster.node(3).world.now() + 25 * SECOND)
            return "" if new.polls else "it likes to poll"

        cluster.node(3).roster.check(slow)
        with pytest.raises(ChangeRefused, match=r"refused: node 3 \(n3\): it likes to poll") as refused:
            await cluster.change(1, setting("poll", "false"))
        assert refused.value.objections == (Objection(3, "it likes to poll"),)
        assert cluster.versions() == [0, 0, 0], "CONFIG-2"
        assert (await cluster.change(1, count)).version == 1

    run(body)


@caught_by("CONFIG-2", test_one_member_refuses_after_a_long_check_and_is_named)
def test_plant_a_check_that_still_runs_has_accepted(monkeypatch):
    original = changes._result_of
    monkeypatch.setattr(changes, "_result_of", lambda *answer: replace(original(*answer), running=False))


@pytest.mark.slow
def test_a_check_that_never_ends_refuses_the_change():
    async def body(cluster):
        cluster.node(2).roster.check(lambda _old, _new: cluster.node(2).world.future())
        with pytest.raises(ChangeRefused, match=r"node 2 \(n2\): its checks have not ended within 60 s"):
            await cluster.change(1, count)

    run(body)


def test_a_member_that_joins_during_the_checks_is_asked_too():
    async def body(cluster):
        async def until_3_is_back(_old, _new):
            await cluster.settle()
            cluster.node(3).roster.check(refuse)
            return ""

        async def refuse(_old, _new):
            return "it came late"

        await cluster.node(3).leave()
        await cluster.sleep(5 * SECOND)
        cluster.node(2).roster.check(until_3_is_back)
        with pytest.raises(ChangeRefused, match="it came late"):
            await cluster.change(1, count)

    run(body)


@pytest.mark.parametrize("change", [{"name": "other"}, {"uuid": "11111111-1111-2222-3333-444444444444"}])
def test_the_identity_of_a_cluster_never_changes(change):
    async def body(cluster):
        with pytest.raises(ChangeRefused, match=f"`{next(iter(change))}` stays"):
            await cluster.change(1, lambda config: replace(config, **change))

    run(body)


@pytest.mark.slow
def test_a_node_that_was_away_catches_up_and_an_edit_of_its_file_stays():
    async def body(cluster):
        await cluster.change(1, count)
        await cluster.settle()
        await cluster.node(3).leave()
        await cluster.sleep(5 * SECOND)
        edited = cluster.files[2].data = cluster.files[2].data.replace(b'"n1"', b'"first"')
        for _ in range(3):
            new = await cluster.change(1, count)
        await cluster.settle()
        assert (cluster.versions(), cluster.files[3].load(), cluster.files[2].data) == ([4, 4, 4], new, edited)
        logged = [each for each in cluster.node(2).event_log.since(0) if each.code == "config.file_differs"]
        assert "node.1.name" in logged[-1].text
        async with changing.connection(cluster.tool(2), PATHS.socket) as corrald:
            assert await RESET.ask(corrald) == SimConfigFile.copy_path
        assert (cluster.files[2].load(), cluster.files[2].copy) == (new, edited)

    run(body)


def test_a_file_that_cannot_be_written_is_reported_and_written_later():
    async def body(cluster):
        cluster.files[1].error = OSError(errno.ENOSPC, "No space left on device")
        new = await cluster.change(1, count)
        condition = await cluster.node(1).parts.changes.file.condition()
        assert (condition.state, condition.error) == (FileState.FAILED, "No space left on device")
        cluster.files[1].error = None
        await cluster.sleep(6 * SECOND)
        assert cluster.files[1].load() == new

    run(body)


@pytest.mark.slow
def test_without_a_quorum_a_change_ends_after_its_wait():
    async def body(cluster):
        cluster.kill(2)
        cluster.kill(3)
        await cluster.sleep(3 * SECOND)
        with pytest.raises(ClusterError, match="nothing was changed: the change has waited 5 s for an active view"):
            await cluster.change(1, count, wait_s=5)

    run(body)


@pytest.mark.slow
@pytest.mark.parametrize("victim", [1, 2])
def test_the_answer_is_true_whenever_a_corrald_is_killed(victim):
    """The kill comes at each moment of a change. A change that was acknowledged stays, and one that failed has no
    effect."""
    outcomes = set()

    async def body(cluster):
        change = asyncio.ensure_future(cluster.change(1, count))
        await cluster.sleep(delay)
        cluster.kill(victim)
        await asyncio.gather(cluster.keep_running(cluster.sim.now + 20 * SECOND), asyncio.wait([change]))
        await cluster.settle()
        await cluster.sleep(3 * SECOND)
        error = change.exception()
        assert error is None or isinstance(error, ClusterError)
        outcome = "done" if error is None else "unknown" if isinstance(error, OutcomeUnknown) else "failed"
        outcomes.add(outcome)
        assert cluster.versions() in {"done": [[1] * 3], "failed": [[0] * 3], "unknown": [[0] * 3, [1] * 3]}[outcome]

    for delay in (int(1.5**step * MILLISECOND / 4) for step in range(0, 22, sized(3, 1))):
        run(body, seed=delay)
    assert outcomes >= ({"done", "unknown"} if victim == 1 else {"done"})


def test_secrets_stay_out_of_history_refusals_and_logs():
    async def body(cluster):
        async def quoting(_old, new):
            secret = new.fence.devices[-1].parameters["password"]
            return f"the device refused {secret}" if "wrong" in secret else ""

        def with_password(secret):
            spare = [("fence.devices.spare.agent", "dummy"), ("fence.devices.spare.parameters.password", secret)]
            return lambda config: edits.assigned(config, spare)

        cluster.node(2).roster.check(quoting)
        await cluster.change(1, with_password("planted-right"), "set it to planted-right")
        with pytest.raises(ChangeRefused, match=r"the device refused \*\*\*"):
            await cluster.change(1, with_password("planted-wrong"))
        for node in cluster.oracle.nodes.values():
            assert "planted" not in repr((node.roster.history, node.event_log.since(0))), "CONFIG-3"
        async with changing.connection(cluster.tool(1), PATHS.socket) as corrald:
            for question in ("nodes.ask", "report.ask"):
                with pytest.raises(ClusterError, match=r"not passed on|not part of a report"):
                    await corrald.ask(question, question=CONFIGURATION.what)
            assert "planted" not in repr(await corrald.ask("report.ask", question="history"))
        unprivileged = cluster.sim.machines["n1"].attach("unprivileged", uid=33).world
        async with changing.connection(unprivileged, PATHS.socket) as corrald:
            for question in (CONFIGURATION, CHANGE, CHECK, RESET):
                with pytest.raises(ClusterError, match="only root"):
                    await question.ask(corrald)
            with pytest.raises(ClusterError, match="only root"):
                await NODES_ASK.ask(corrald, question=CHECK.what)

    run(body)


@caught_by("CONFIG-3", test_secrets_stay_out_of_history_refusals_and_logs)
def test_plant_the_history_has_secrets(monkeypatch):
    monkeypatch.setattr(history, "masked", lambda table: table)


def test_wrong_arguments_are_refused_and_the_node_goes_on():
    async def body(cluster):
        async with changing.connection(cluster.tool(1), PATHS.socket) as corrald:
            for arguments in ({}, {"text": "x", "base": 0}, {"text": b"x", "base": -1}, {"text": b"x", "base": 0}):
                for question in (CHANGE, CHECK):
                    with pytest.raises(ClusterError):
                        await question.ask(corrald, ticket=b"1", **arguments)
        assert (await cluster.change(1, count)).version == 1

    run(body)
