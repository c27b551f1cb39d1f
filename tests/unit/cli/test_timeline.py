"""The recoveries that the page finds in the log of a simulated node."""

import functools

import msgspec

from corral.base.time import MILLISECOND, SECOND
from corral.ipc.log import HISTORY, NodeStarted
from corral.monitor.web.timeline import Recovery, Timeline
from tests.support.mounts.by_hand import run


@functools.cache
def log_after(story):
    """The log of node 1, as the page receives it, after a story in a cluster with three mounts."""
    entries = []

    async def body(cluster):
        await cluster.mount(1, 2, 3)
        await cluster.sleep(2 * SECOND)
        await story(cluster)
        answer = await cluster.oracle.nodes[1].answers("history", {"codes": True})
        received = HISTORY.read(msgspec.msgpack.decode(msgspec.msgpack.encode(answer)))
        entries.extend((entry.at // MILLISECOND, entry.event) for entry in received)

    run(body)
    return entries


def recoveries(entries, now=None):
    timeline = Timeline()
    timeline.add(entries)
    return timeline.recoveries(entries[-1][0] + 60_000 if now is None else now)


def last(entries, code):
    """The place of the last entry with that code."""
    return max(place for place, (_at, event) in enumerate(entries) if event.code == code)


async def recovered(cluster, nodes):
    node = cluster.oracle.nodes[1]
    await cluster.until(lambda: node.view.nodes == nodes and node.active, f"an active view of {nodes}")
    await cluster.sleep(3 * SECOND)


async def node_fails(cluster):
    cluster.sim.machines["n3"].power_cut()
    await recovered(cluster, (1, 2))


def test_a_recovery_has_the_time_of_each_step():
    entries = log_after(node_fails)
    (found,) = recoveries(entries)
    assert (found["nodes"], found["members"], found["failed"], found["end"]) == ([3], [], True, "resumed")
    codes = ["link.down", "view.installed", "fence.done", "active.view"]
    times = [entries[last(entries, code)][0] for code in codes]
    finished = {event.group: at for at, event in entries if event.code == "round.finished"}
    times += [finished["dlm:home"], finished["gfs:home"], finished["gfs:home"]]
    assert found["at"] == times[0] / 1000
    assert found["steps"] == [[step, at - times[0]] for step, at in zip(Recovery.STEPS, times, strict=True)]


def test_a_recovery_that_runs_has_no_end():
    entries = log_after(node_fails)
    for length in range(last(entries, "view.installed") + 1, len(entries)):
        (found,) = recoveries(entries[:length], now=entries[length][0])
        assert found["end"] == ""
        assert "resumed" not in dict(found["steps"])


def test_a_start_of_corrald_ends_a_recovery_and_is_none_itself():
    entries = log_after(node_fails)
    before = entries[: last(entries, "fence.done")]
    assert isinstance(entries[0][1], NodeStarted)
    again = [(before[-1][0] + at, event) for at, event in entries[: last(entries, "link.down")]]
    assert [found["end"] for found in recoveries(before + again)] == ["lost"]


def test_a_second_failure_begins_the_steps_again():
    async def story(cluster):
        node = cluster.oracle.nodes[1]
        cluster.switch_works = False
        for number, left in ((3, (1, 2)), (2, (1,))):
            cluster.sim.machines[f"n{number}"].power_cut()
            await cluster.until(lambda left=left: node.view.nodes == left, f"a view of {left}")

    entries = log_after(story)
    (found,) = recoveries(entries)
    assert (found["nodes"], found["end"]) == ([2, 3], "")
    agreed = entries[last(entries, "view.installed")][0] - round(found["at"] * 1000)
    assert found["steps"] == [["detected", 0], ["agreed", agreed]]


def test_a_node_that_leaves_has_not_failed():
    async def story(cluster):
        await cluster.unmount(3)
        cluster.sim.machines["n3"].running("corrald").spawn(cluster.oracle.nodes[3].leave(), "leave")
        await recovered(cluster, (1, 2))

    (found,) = recoveries(log_after(story))
    assert (found["nodes"], found["failed"], found["end"]) == ([3], False, "resumed")


def test_a_mount_can_fail_alone_and_its_next_start_is_no_recovery():
    async def story(cluster):
        cluster.kill(2)
        await cluster.sleep(5 * SECOND)
        await cluster.mount(2)

    entries = log_after(story)
    (found,) = recoveries(entries)
    assert (found["nodes"], [member[:2] for member in found["members"]], found["failed"]) == ([], ["2."], True)
    assert [step for step, _ in found["steps"]] == ["detected", "locks recovered", "journals replayed", "resumed"]
    assert found["steps"][-1][1] < 5000
