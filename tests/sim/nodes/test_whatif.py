"""Compares the answers of `corral cman what-if` with whole simulated nodes, for clusters and stories from a seed."""

from itertools import combinations

import pytest
from msgspec.structs import replace

from corral.base.time import SECOND
from corral.config.fenceedits import without_node
from corral.ipc import answers
from corral.monitor.whatif.forecast import forecasts
from corral.monitor.whatif.story import Action, parse_story
from corral.node.answers.votes import rules_of
from corral.node.membership.record import record_of
from tests.simulator import harness
from tests.support.forms import sized
from tests.support.nodes.changing import ChangingCluster, with_node, with_two_node

STEP_NS = 5 * SECOND
RECOVER = 40 * SECOND  # This is longer than all steps of a story together, so only `wait` lets it pass.
STEPS = 6


async def idle(_cluster, _world, _participant):
    pass


class Told(ChangingCluster):
    """A fenced machine stays off, and only corrald runs."""

    programs = ("corrald",)

    def __init__(self, sim):
        self.switched_off = set()
        self.cuts = {}
        super().__init__(sim, sim.rng.choice((2, 3, 3, 4, 4, 5)), idle, lambda config: drawn(sim.rng, config))

    def switch_on(self, machine):
        pass

    async def power_switch(self, world, argv, stdin):
        if b"action=off" in stdin:
            self.switched_off.add(int(stdin.partition(b"plug=n")[2][:1]))
        return await super().power_switch(world, argv, stdin)

    async def take(self, step):
        self.switched_off.clear()
        for node in step.nodes:
            machine = self.sim.machines[f"n{node}"]
            if step.action is Action.START:
                self.stopped.discard(node)
                machine.boot()
                continue
            if step.action is Action.LEAVE:
                await self.stop(node)
            machine.power_cut()
        for link in sorted(map(sorted, step.links)):
            if step.action is Action.CUT and tuple(link) not in self.cuts:
                self.cuts[tuple(link)] = self.sim.network.partition([f"n{link[0]}"], [f"n{link[1]}"])
            elif step.action is Action.HEAL:
                self.sim.network.heal(self.cuts.pop(tuple(link), ()))
        await self.keep_running(self.sim.now + STEP_NS + RECOVER * (step.action is Action.WAIT))


def drawn(rng, config):
    cman = replace(config.cman, last_man_standing=rng.random() < 0.4, tie_breaker=rng.choice(("", "", "lowest", "2")))
    config = replace(config, cman=cman, recover_ns=RECOVER, disk_timeout_ns=None)
    if rng.random() < 0.4:
        config = with_node(config, rng.choice(config.node_ids), votes=rng.choice((0, 2, 3)))
    elif len(config.nodes) > 2 and rng.random() < 0.4:
        config = with_node(replace(config, fence=without_node(config.fence, 3)), 3, witness=True)
    if rng.random() < 0.3:
        delayed = {2: replace(config.fence.nodes[2], delay=1.5)}
        config = replace(config, fence=replace(config.fence, nodes=config.fence.nodes | delayed))
    return with_two_node(config)


def next_step(rng, last):
    running = sorted(last.go_on + last.pause)
    steps = ["heal", "wait"] + [f"start {rng.choice(last.off)}" for _ in range(3) if last.off]
    if running:
        steps += [f"{verb} {rng.choice(running)}" for verb in ("kill", "kill", "leave", "isolate")]
    if len(running) > 1:
        some = " ".join(map(str, rng.sample(running, 2)))
        steps += [
            f"split {some}",
            f"kill {some}",
            *["cut {}-{}".format(*rng.choice(list(combinations(running, 2))))] * 2,
        ]
    return rng.choice(steps)


async def compare(sim):
    cluster = Told(sim)
    await cluster.settle()
    await cluster.keep_running(sim.now + 2 * SECOND)
    rules = answers.VOTING_RULES.read(await cluster.oracle.nodes[1].answers("cman.rules", {}))
    assert rules == rules_of(cluster.config, record_of(cluster.config))
    story, last = [], forecasts(rules, [])[0]
    while len(story) < STEPS:
        story.append(next_step(sim.rng, last))
        steps = parse_story(", ".join(story), rules.names)
        last = forecasts(rules, steps)[-1]
        await cluster.take(steps[-1])
        serving = cluster.serving()
        context = (rules.record.voters, story, last.why, sorted(serving), cluster.switched_off)
        if not last.certain and sorted(serving) != last.go_on:
            assert serving, context
            break
        assert (sorted(serving), sorted(cluster.switched_off)) == (last.go_on, last.fenced), context
        assert sorted(cluster.oracle.living()) == sorted(last.go_on + last.pause), context
        for node in serving.values():
            assert answers.MEMBERSHIP.read(await node.answers("cman.status", {})).votes == last.votes, context
    return story


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(sized(4, 12)))
def test_the_cluster_does_what_was_predicted(seed):
    harness.run(seed, compare)
