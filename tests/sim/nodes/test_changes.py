"""Whole nodes in a cluster that changes: the jobs of an operator, their status, and seeds with faults."""

from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from corral.api.cman import LEVEL_GFS
from corral.base.errors import ClusterError
from corral.base.ids import ViewId
from corral.base.time import SECOND
from corral.config.text import stamped
from corral.ipc import answers
from corral.ipc.control import MountRequest, ParticipantKind
from corral.node.membership.voteclaim import VoteClaim
from corral.participant.endpoint import native_endpoint
from corral.participant.participant import Participant
from tests.sim.replay import run_seed
from tests.simulator import harness
from tests.support.forms import sized
from tests.support.nodes import changes, every_step
from tests.support.nodes.changing import ChangingCluster, with_node, with_two_node
from tests.support.nodes.configfile import SimConfigFile
from tests.support.nodes.nodes import PATHS, lock_worker, rounds_of
from tests.support.plants.beside import caught_by

pytestmark = pytest.mark.slow


def play(story, count=3, edit=None):
    async def body(sim):
        cluster = ChangingCluster(sim, count, lock_worker, edit)
        cluster.pause_ns = SECOND
        await cluster.settle()
        await story(cluster)

    harness.run(1, body)


async def status(cluster, number=1):
    return answers.MEMBERSHIP.read(await cluster.oracle.nodes[number].answers("cman.status", {}))


async def votes(cluster):
    return (await status(cluster)).votes.sentence(str)


async def refusal(cluster, number, *, mount=False, files=False):
    """Returns why a new participant of that node is refused, or "" if it is not."""
    found = []

    async def main(world):
        described = {"kind": ParticipantKind.MOUNT, "mount": MountRequest("/srv", "/dev/sdb", "")} if mount else {}
        participant = Participant(world, PATHS.socket, PATHS.participants, native_endpoint, purpose="new", **described)
        try:
            await participant.open()
            if files:
                await participant.register("gfs:home", LEVEL_GFS, SimpleNamespace(stop=None, start=None, finish=None))
        except ClusterError as error:
            found.append(str(error))

    cluster.sim.machines[f"n{number}"].start("new", main)
    await cluster.keep_running(cluster.sim.now + SECOND)
    return "".join(found)


def test_one_node_becomes_three_and_one_again():
    async def story(cluster):
        assert await votes(cluster) == "votes: 1 of 1 are here, the quorum is 1; no further node may fail"
        await cluster.add(2)
        assert (await votes(cluster)).endswith("2, one of two nodes may go on alone; 1 more node may fail")
        await cluster.add(3, votes=2)
        assert await votes(cluster) == "votes: 4 of 4 are here, the quorum is 3; no further node may fail"
        await cluster.remove(3)
        await cluster.remove(1)
        await cluster.keep_running(cluster.sim.now + 3 * SECOND)
        assert cluster.numbers == (2,)
        assert cluster.files[2].load() == cluster.config
        assert cluster.oracle.last_act[2] > cluster.sim.now - 3 * SECOND
        assert not cluster.oracle.fenced

    play(story, 1)


def test_status_shows_the_withheld_vote_of_a_node_that_has_not_joined():
    async def story(cluster):
        await cluster.change(lambda config: with_node(config, 4))
        await cluster.keep_running(cluster.sim.now + SECOND)
        new = (await status(cluster)).nodes[3]
        assert (new.state, new.votes, new.remarks()) == ("NEVERUP", 0, ["1 vote withheld"])
        assert await votes(cluster) == "votes: 3 of 3 are here, the quorum is 2; 1 more node may fail"
        for number in (2, 3):
            cluster.sim.machines[f"n{number}"].power_cut()
        await cluster.keep_running(cluster.sim.now + 3 * SECOND)
        assert (await status(cluster)).waits_for == "quorum: 1 of 3 votes are here, 2 are needed"

    play(story)


def test_a_half_without_the_tie_breaker_names_it():
    async def story(cluster):
        for number in (3, 4):
            cluster.sim.machines[f"n{number}"].power_cut()
        await cluster.keep_running(cluster.sim.now + 3 * SECOND)
        assert (await status(cluster)).waits_for == "quorum: 2 of 4 nodes are here, 3 are needed, or 2 with node 4 (n4)"

    play(story, 4, lambda config: with_two_node(replace(config, cman=replace(config.cman, tie_breaker="highest"))))


def test_a_node_on_standby_takes_locks_and_no_new_mount():
    async def story(cluster):
        await cluster.change(lambda config: with_node(config, 2, standby=True))
        await cluster.settle()
        for kind in ({"mount": True}, {"files": True}):
            assert "on standby, and takes no new mount; `corral node resume 2`" in await refusal(cluster, 2, **kind)
        assert await refusal(cluster, 2) == await refusal(cluster, 1, mount=True) == ""
        assert cluster.oracle.last_act[2] > cluster.sim.now - 3 * SECOND
        await cluster.change(lambda config: with_node(config, 2, standby=False))
        await cluster.settle()
        assert await refusal(cluster, 2, mount=True) == ""

    play(story)


def test_a_witness_has_no_participant_and_keeps_the_quorum():
    async def story(cluster):
        await cluster.add(3, witness=True)
        assert "this node is a witness, which only votes" in await refusal(cluster, 3)
        with pytest.raises(ClusterError, match="witness"):
            await cluster.change(lambda config: with_node(config, 2, witness=True))
        cluster.broken.add(1)
        cluster.sim.machines["n1"].power_cut()
        await cluster.keep_running(cluster.sim.now + 8 * SECOND)
        assert cluster.oracle.last_act[2] > cluster.sim.now - 2 * SECOND
        assert 3 not in cluster.oracle.acts

    play(story, 2)


def test_a_node_with_a_slow_state_disk_is_not_active_after_its_next_promise():
    """The report that the first view of a change is active waits for the disk, and the second view overtakes it."""

    async def story(cluster):
        node, wrong = cluster.oracle.nodes[3], []
        activated = rounds_of(node)._view_active

        def watched(view):
            activated(view)
            wrong.append(node.active and node.parts.agreement.membership.stopped)

        rounds_of(node)._view_active = watched
        cluster.sim.machines["n3"].slownesses.append(20)
        for count in (2, 1, 2, 1):
            await cluster.change(lambda config, count=count: with_node(config, 2, votes=count))
        await cluster.settle()
        assert wrong
        assert not any(wrong)

    play(story)


def test_a_record_without_the_second_vote_ends_the_fence_that_was_to_gain_it():
    """Node 2 would switch node 1 off after `recover`. Meanwhile it learns of a record in which it has no such right."""

    async def story(cluster):
        sim, node = cluster.sim, cluster.oracle.nodes[2]
        await cluster.change(lambda config: replace(config, poll=False))
        await cluster.keep_running(sim.now + SECOND)
        sim.machines["n1"].running("corrald").pause()
        assert await cluster.wait_for(lambda: node.parts.claim.running, 3 * SECOND)
        version, votes = ViewId(node.view.id.epoch, 1), ((1, 2), (2, 1))
        newer = replace(node.roster.record, version=version, voters=votes, expected=3, two_node=False)
        local = node.parts.agreement.membership._local

        async def learn():
            local.catch_up(newer)

        sim.machines["n2"].running("corrald").spawn(learn(), "learn of a record")
        await cluster.keep_running(sim.now + 2 * cluster.config.recover_ns)
        assert node.roster.record == newer
        assert not node.parts.claim.running
        assert not cluster.oracle.fenced

    play(story, 2)


@caught_by("CMAN-14", test_a_record_without_the_second_vote_ends_the_fence_that_was_to_gain_it)
def test_plant_a_fence_outlives_its_claim(patch):
    right = VoteClaim.record_changed
    patch.setattr(VoteClaim, "record_changed", lambda self, stop_fencing: right(self, lambda: None))


def test_one_of_two_nodes_claims_no_vote_when_its_file_has_other_nodes():
    """An operator has copied the newer file to a node that was away."""

    async def story(cluster):
        await cluster.change(lambda config: replace(config, poll=False))
        await cluster.settle()
        for number in (1, 2):
            cluster.broken.add(number)
            cluster.sim.machines[f"n{number}"].power_cut()
        cluster.files[2] = SimConfigFile(stamped(with_node(cluster.config, 3), 5))
        cluster.sim.machines["n2"].boot()
        await cluster.keep_running(cluster.sim.now + 12 * SECOND)
        node = cluster.oracle.living()[2]
        assert node.view.nodes == (2,)
        assert not node.parts.claim.running

    play(story, 2)


def test_a_removed_node_stays_out():
    harness.run(1, changes.old_node_returns)


def test_the_key_of_a_removed_node_leaves_the_disk():
    harness.run(1, changes.node_with_a_key_is_removed)


def test_without_faults_no_program_notices_the_changes():
    assert harness.replay(1, changes.calm).result["changes"] >= 4


def test_changes_among_faults():
    run = run_seed("nodes.changes", sized(3, 0))
    assert run.operations > 50
    assert run.faults


@pytest.mark.parametrize("seed", [8, 85, 150])
def test_a_fault_meets_the_chosen_step(seed):
    kind, step, fault = every_step.CASES[seed]
    assert run_seed("nodes.steps", seed).counts[f"{kind} | {step} | {fault.__name__}"]
