"""Single faults of a cluster that fences by reservations, each with the outcome that its operator expects."""

import errno

import msgspec

from corral.base.reservations import Conflict
from corral.base.time import SECOND
from corral.config.edits import assigned
from corral.fence.key import Key
from corral.node.fencing.keys.watch import DOUBT_NS
from tests.simulator.disk import DiskWrite, Outage
from tests.simulator.links import Narrow
from tests.simulator.registrations import Login
from tests.simulator.units import HeldWrites, LostKeys, PathFault
from tests.support.mounts import files
from tests.support.mounts.files import DEVICE, SIZE
from tests.support.nodes import nodes
from tests.support.nodes.keyed import KeyedFiles, KeyedLocks, make_lun, started

ALL = ["n1", "n2", "n3"]


async def run_for(cluster, seconds):
    await cluster.keep_running(cluster.sim.now + int(seconds * SECOND))


def works(cluster, *numbers):
    return all(cluster.oracle.last_act[number] > cluster.sim.now - 2 * SECOND for number in numbers)


def cut(cluster, name):
    cluster.sim.network.partition((name,), [f"n{n}" for n in cluster.numbers if f"n{n}" != name])


def changes(node):
    return [entry.fields["change"] for entry in node.event_log.since(0) if entry.code == "node.key"]


async def queue_writes(cluster, name):
    """Makes the disk silent for a machine at a moment when it writes. Returns the outage."""
    device, outage = cluster.lun.device, Outage(name, reads=False)
    device.begin_outage(outage)
    while not any(isinstance(each, DiskWrite) for each in device.waiting):
        if device.waiting:  # A late flush does no harm.
            device.end_outage(outage)
            await run_for(cluster, 0.05)
            device.begin_outage(outage)
        await run_for(cluster, 0.05)
    return outage


async def hold_writes(cluster, name):
    """Makes the array hold a write of a machine that it has accepted. Returns the fault."""
    fault = HeldWrites(cluster.lun, name)
    fault.begin(cluster.sim)
    processes = cluster.sim.machines[name].processes.values()
    while not any(isinstance(each, DiskWrite) for process in processes for each in process.operations):
        await run_for(cluster, 0.05)
    return fault


async def outlast(cluster, fault, *survivors):
    """Lets the held writes land long after their node has lost its key. Returns the survivors' problems before that."""
    await run_for(cluster, 12)
    assert fault.machine not in cluster.owners()
    problems = [cluster.node(number).parts.fencing.watch.problems for number in survivors]
    fault.end(cluster.sim)
    await run_for(cluster, 5)
    assert works(cluster, *survivors)
    return problems


# --- three nodes ---------------------------------------------------------------------------------------------------


async def a_late_write_is_refused(sim):
    cluster = await started(sim, 3)
    outage = await queue_writes(cluster, "n3")
    cut(cluster, "n3")
    await run_for(cluster, 4)
    assert cluster.owners() == ["n1", "n2"]
    assert works(cluster, 1, 2)
    sim.network.heal()
    await run_for(cluster, 20)
    assert cluster.owners() == ["n1", "n2"], "the node has joined again, but its killed mount may still write"
    cluster.lun.device.end_outage(outage)
    await run_for(cluster, 10)
    assert cluster.owners() == ALL
    assert works(cluster, 1, 2, 3)


async def a_node_that_was_fenced_in_a_failed_join_starts_again(sim):
    """The others accept a view with node 3, which the proposal does not reach. So they fence an incarnation that has
    never been a member, and that still runs."""
    cluster = await started(sim, 3)
    sim.machines["n3"].power_cut()
    await run_for(cluster, 5)
    sim.machines["n3"].boot()
    while 3 not in cluster.node(1).parts.agreement.links.engine.up:
        await run_for(cluster, 0.01)
    sim.network.lay(Narrow(300), ["n1"], ["n3"])
    newcomer = cluster.node(3).me
    while newcomer not in cluster.node(2).parts.agreement.membership.newest.members:
        await run_for(cluster, 0.01)
    cut(cluster, "n3")
    await run_for(cluster, 8)
    assert newcomer in cluster.oracle.fenced
    sim.network.heal()
    await run_for(cluster, 12)
    assert cluster.node(3).me > newcomer
    assert works(cluster, 1, 2, 3)


async def lost_keys_come_back(sim):
    cluster = await started(sim, 3)
    LostKeys(cluster.lun).begin(sim)
    await run_for(cluster, 4)
    assert (cluster.owners(), cluster.lun.keys.reserved) == (ALL, True)
    assert "lost" in changes(cluster.node(2))
    assert cluster.mounted == 3, "no mount has ended"
    cut(cluster, "n3")
    await run_for(cluster, 4)
    assert cluster.owners() == ["n1", "n2"]


async def a_node_alone_restores_nothing(sim):
    cluster = await started(sim, 3)
    for name in ALL:
        cut(cluster, name)
    LostKeys(cluster.lun).begin(sim)
    await run_for(cluster, 30)
    assert cluster.owners() == []
    sim.network.heal()
    await run_for(cluster, 6)
    assert (cluster.owners(), cluster.mounted) == (ALL, 3)
    assert works(cluster, 1, 2, 3)


async def a_new_path_gets_the_key(sim):
    cluster = await started(sim, 3)
    PathFault(cluster.lun, "n2", "appears").begin(sim)
    await run_for(cluster, 4)
    assert all(cluster.lun.login("n2", path) in cluster.lun.keys.keys for path in cluster.lun.paths["n2"])
    assert cluster.mounted == 3
    assert works(cluster, 2)


async def a_taken_key_ends_the_mount(sim):
    cluster = await started(sim, 3)
    keys = cluster.lun.keys
    own, victim = (cluster.lun.login(name, "path0") for name in ("n1", "n3"))
    keys.preempt(own, keys.keys[own], keys.keys[victim])
    node = cluster.node(3)
    await run_for(cluster, 8)
    assert changes(node)[-2:] == ["taken", "registered"]
    assert (node.parts.supervisor.evictions, cluster.mounted) == (1, 4)


async def a_foreign_key_is_reported_and_goes_with_a_fence(sim):
    cluster = await started(sim, 3)
    cluster.lun.keys.register(Login("n3", "other"), 0x123)
    await run_for(cluster, 3)
    assert "foreign key 0x123" in cluster.node(1).parts.fencing.watch.problems[0]
    cut(cluster, "n3")
    await run_for(cluster, 4)
    assert cluster.owners() == ["n1", "n2"]
    assert not cluster.node(1).parts.fencing.watch.problems


async def the_key_0_is_reported(sim):
    cluster = await started(sim, 3, KeyedLocks)
    cluster.lun.keys.register(Login("stranger", "path"), 0)
    cut(cluster, "n3")
    await run_for(cluster, 4)
    assert "the key 0" in cluster.node(1).parts.fencing.watch.problems[0]


async def paths_with_different_keys_are_reported(sim):
    cluster = await started(sim, 3, KeyedLocks)
    (watch,) = cluster.node(2).parts.keys.table.watches.values()
    read = watch._unit.read

    async def read_from_two_controllers(path):
        found = await read(path)
        return found._replace(keys=(*found.keys, 77)) if path == "path1" else found

    watch._unit.read = read_from_two_controllers
    watch._doubted_at -= DOUBT_NS
    await run_for(cluster, 3)
    assert "on the paths path0 and path1" in cluster.node(2).parts.fencing.watch.problems[0], "FENCE-30"
    watch._unit.read = read
    watch._doubted_at -= DOUBT_NS
    await run_for(cluster, 3)
    assert not cluster.node(2).parts.fencing.watch.problems


async def a_path_that_refuses_its_key_is_reported(sim):
    cluster = await started(sim, 3)
    keys, attempts = cluster.lun.keys, []

    def refuse(login, key):
        attempts.append(login)
        raise Conflict(errno.EBADE, "no room for a registration")

    keys.register = refuse
    PathFault(cluster.lun, "n2", "appears").begin(sim)
    await run_for(cluster, 8)
    assert len(attempts) == 2
    assert "how many registrations" in cluster.node(2).parts.fencing.watch.problems[0]
    # Each write takes the new path by chance, and is then repeated after a pause. So an operator removes that path.
    cluster.lun.paths["n2"].pop()
    await run_for(cluster, 2)
    assert works(cluster, 2)


async def the_disk_of_another_cluster_is_refused(sim):
    sim.disk(DEVICE, SIZE)
    await files.prepare(sim, sim.machine(99, hosts=("outside",)).attach("administrator").world)
    lun = make_lun(sim)
    lun.keys.register(Login("stranger", "path"), 0x123)
    cluster = KeyedFiles(sim, 3, luns=[lun])
    await run_for(cluster, 6)
    assert (cluster.owners(), cluster.mounted) == (["stranger"], 0)
    assert "corral fence clear" in cluster.node(1).parts.fencing.watch.problems[0]


async def a_filesystem_waits_for_its_own_disk(sim):
    """The fence succeeds on the first disk. The keys on the second one cannot be changed, though it takes writes."""
    sim.disk(DEVICE, SIZE)
    sim.disk("first", SIZE)
    await files.prepare(sim, sim.machine(99, hosts=("outside",)).attach("administrator").world)
    second = make_lun(sim)
    cluster = KeyedFiles(sim, 3, luns=[make_lun(sim, "first", 9), second])
    await run_for(cluster, 8)
    cluster.lun = second
    outage = await queue_writes(cluster, "n3")
    second.hanging = {(name, path): [] for name in ("n1", "n2") for path in second.paths[name]}
    cut(cluster, "n3")
    await run_for(cluster, 15)
    second.device.end_outage(outage)
    await run_for(cluster, 1)
    assert cluster.node(1).active
    assert f"disk {second.name} does not answer" in cluster.node(1).answers.summary()
    hanging, second.hanging = second.hanging, {}
    for command in (command for commands in hanging.values() for command in commands):
        command.begin()
    await run_for(cluster, 4)
    assert works(cluster, 1, 2)
    assert not cluster.node(1).parts.supervisor.evictions


async def a_stuck_mount_is_cut_off_by_its_key(sim):
    cluster = await started(sim, 3)
    node = cluster.node(3)
    outage = await queue_writes(cluster, "n3")
    await run_for(cluster, (nodes.DISK_TIMEOUT + 2 * nodes.RECOVER) / SECOND)
    others_went_on = works(cluster, 1, 2)
    cluster.lun.device.end_outage(outage)
    await run_for(cluster, 8)
    assert others_went_on
    assert cluster.node(3) is node, "the node has stayed a member"
    assert "taken" in changes(node)
    assert works(cluster, 3)


async def a_replay_waits_for_the_abort_of_another_member(sim):
    """The fence succeeds on the first disk. On the second one, both members see no key, and one has sent the abort."""
    sim.disk(DEVICE, SIZE)
    sim.disk("first", SIZE)
    await files.prepare(sim, sim.machine(99, hosts=("outside",)).attach("administrator").world)
    second = make_lun(sim, paths=(2,))
    cluster = KeyedFiles(sim, 3, luns=[make_lun(sim, "first", 9), second])
    await run_for(cluster, 8)
    cluster.lun = second
    fault = await hold_writes(cluster, "n3")
    cut(cluster, "n3")
    for (problem,) in await outlast(cluster, fault, 1, 2):
        assert f"disk {second.name} has not confirmed to node 1" in problem


async def an_abort_on_a_hanging_path_delays_no_replay(sim):
    cluster = await started(sim, 3, paths=(2,))
    lun, commands = cluster.lun, cluster.node(1).parts.keys.table.watches[cluster.lun.name].keeper.disk
    right = commands.preempt

    async def preempt(path, *arguments):
        if not lun.hanging:
            lun.hanging["n1", path] = []
        await right(path, *arguments)

    commands.preempt = preempt
    cut(cluster, "n3")
    await run_for(cluster, 6)
    assert lun.hanging
    assert works(cluster, 1, 2)
    sim.network.heal()
    await run_for(cluster, 15)
    assert works(cluster, 1, 2, 3), "the confirmation of the second abort also counts in later views"


async def an_earlier_abort_proves_nothing_about_a_new_registration(sim):
    """Node 3 has the same key before and after its mount was cut off."""
    cluster = await started(sim, 3, paths=(2,))
    outage = await queue_writes(cluster, "n3")
    (mount,) = (local for local in cluster.node(3).parts.supervisor.locals.values() if local.has_files)
    sim.machines["n3"].processes[mount.process.pid].kill()
    await run_for(cluster, 4)
    assert mount.is_cut_off
    cluster.lun.device.end_outage(outage)
    await run_for(cluster, 8)
    assert works(cluster, 3)
    fault = await hold_writes(cluster, "n3")
    cut(cluster, "n3")
    await outlast(cluster, fault, 1, 2)


async def a_member_that_does_not_name_its_aborts_is_reported(sim):
    cluster = await started(sim, 3, KeyedLocks)
    rounds = cluster.node(2).parts.keys.rounds
    transmit, rounds._transmit = rounds._transmit, lambda peer, payload: None
    cut(cluster, "n3")
    await run_for(cluster, 5)
    assert "node 2 has not answered yet" in cluster.node(1).parts.fencing.watch.problems[0]
    await run_for(cluster, 5)
    assert not cluster.node(1).active
    assert cluster.owners() == ALL, "no key is removed before all members know of it"
    rounds._transmit = transmit
    await run_for(cluster, 6)
    assert works(cluster, 1, 2)


class Resetting(KeyedLocks):
    def fence_config(self):
        config = super().fence_config()
        device = msgspec.structs.replace(config.devices[0], parameters={"disk": self.lun.name, "reset": "1"})
        return msgspec.structs.replace(config, devices=[device])


async def only_a_fenced_node_resets(sim):
    cluster = await started(sim, 3, Resetting)
    boots = {name: sim.machines[name].boot_id for name in ALL}
    leaver = cluster.node(2)
    leaver.world.spawn(leaver.leave(), "leave")
    await run_for(cluster, 8)
    LostKeys(cluster.lun).begin(sim)
    await run_for(cluster, 4)
    cut(cluster, "n3")
    await run_for(cluster, 20)
    assert [name for name in ALL if sim.machines[name].boot_id != boots[name]] == ["n3"]


async def a_disk_that_forgets_its_keys_needs_the_reset(sim):
    sim.disk(DEVICE, SIZE)
    lun = make_lun(sim)
    lun.is_persistent = False
    cluster = KeyedLocks(sim, 3, luns=[lun])
    await run_for(cluster, 8)
    problems = cluster.node(1).parts.fencing.watch.agent_problems
    setting = "fence.devices.disk.parameters.reset"
    assert f"`corral config set {setting}=1`" in "".join(problems), "FENCE-38"
    keys = cluster.node(1).parts.keys
    keys.configure(assigned(cluster.config, [(setting, "1")]).fence.reservations)
    assert not keys.problems()


# --- two nodes -----------------------------------------------------------------------------------------------------


async def one_side_of_a_cut_continues(sim):
    cluster = await started(sim, 2, KeyedLocks)
    cut(cluster, "n1")
    await run_for(cluster, 15)
    (winner,) = (number for number in (1, 2) if cluster.serves_alone(number))
    assert cluster.owners() == [f"n{winner}"]
    assert "the other node was the last one" in cluster.node(3 - winner).answers.summary()
    sim.network.heal()
    await run_for(cluster, 10)
    assert cluster.settled()


async def the_node_with_a_delay_wins(sim):
    cluster = await started(sim, 2, KeyedLocks)
    fencing = cluster.config.fence.nodes
    fencing[2] = msgspec.structs.replace(fencing[2], delay=1.0)
    cut(cluster, "n1")
    await run_for(cluster, 6)
    assert cluster.serves_alone(2)


async def the_winner_waits_for_its_abort(sim):
    cluster = await started(sim, 2, paths=(2,))
    fencing = cluster.config.fence.nodes
    fencing[1] = msgspec.structs.replace(fencing[1], delay=1.0)
    fault = await hold_writes(cluster, "n2")
    cut(cluster, "n2")
    ((problem,),) = await outlast(cluster, fault, 1)
    assert "has not confirmed to node 1" in problem


async def boot_alone(cluster, number):
    for name in ("n1", "n2"):
        cluster.sim.machines[name].power_cut()
    cluster.sim.machines[f"n{number}"].boot()
    await run_for(cluster, 15)


async def only_the_last_node_starts_alone(sim):
    cluster = await started(sim, 2, KeyedLocks)
    await boot_alone(cluster, 2)
    assert cluster.serves_alone(2), "both were members when the power failed"
    await boot_alone(cluster, 1)
    assert not cluster.node(1).active
    await boot_alone(cluster, 2)
    assert cluster.serves_alone(2)
    await boot_alone(cluster, 1)
    cluster.node(1).parts.fencing.acknowledge(2, "it is off")
    await run_for(cluster, 8)
    assert cluster.serves_alone(1)
    assert cluster.owners() == ["n1"]


async def a_node_that_has_left_does_not_start_alone(sim):
    """Node 2 continues without a race, and cannot remove the key of node 1."""
    cluster = await started(sim, 2, KeyedLocks)
    cluster.lun.device.begin_outage(Outage("n2"))
    leaver = cluster.node(1)
    leaver.world.spawn(leaver.leave(), "leave")
    while not leaver.ended.done():
        await sim.wait_until(sim.now + SECOND // 10)
    assert leaver.ended.result().clean
    assert not any(Key.decode(key).confirmed for login, key in cluster.lun.keys.keys.items() if login.host == "n1")
    cut(cluster, "n1")
    await run_for(cluster, 15)
    assert cluster.serves_alone(2)
    assert not cluster.node(1).active


async def a_cut_during_a_pause_of_the_disk_harms_no_member(sim):
    cluster = await started(sim, 2)
    outage = Outage(None)
    cluster.lun.device.begin_outage(outage)
    await run_for(cluster, 2)
    cut(cluster, "n1")
    await run_for(cluster, 4)
    sim.network.heal()
    await run_for(cluster, 4)
    cluster.lun.device.end_outage(outage)
    await run_for(cluster, 4)
    assert (cluster.mounted, cluster.settled()) == (2, True)
    assert works(cluster, 1, 2)


async def without_keys_no_side_wins(sim):
    cluster = await started(sim, 2, KeyedLocks)
    cut(cluster, "n1")
    LostKeys(cluster.lun).begin(sim)
    await run_for(cluster, 15)
    assert not any(cluster.node(number).active for number in (1, 2))
    assert f"the keys on disk {cluster.lun.name} do not show" in cluster.node(1).answers.summary()


STORIES = (
    a_late_write_is_refused,
    a_node_that_was_fenced_in_a_failed_join_starts_again,
    lost_keys_come_back,
    a_node_alone_restores_nothing,
    a_new_path_gets_the_key,
    a_taken_key_ends_the_mount,
    a_foreign_key_is_reported_and_goes_with_a_fence,
    the_key_0_is_reported,
    paths_with_different_keys_are_reported,
    a_path_that_refuses_its_key_is_reported,
    the_disk_of_another_cluster_is_refused,
    a_filesystem_waits_for_its_own_disk,
    a_stuck_mount_is_cut_off_by_its_key,
    a_replay_waits_for_the_abort_of_another_member,
    an_abort_on_a_hanging_path_delays_no_replay,
    an_earlier_abort_proves_nothing_about_a_new_registration,
    a_member_that_does_not_name_its_aborts_is_reported,
    only_a_fenced_node_resets,
    a_disk_that_forgets_its_keys_needs_the_reset,
    one_side_of_a_cut_continues,
    the_node_with_a_delay_wins,
    the_winner_waits_for_its_abort,
    only_the_last_node_starts_alone,
    a_node_that_has_left_does_not_start_alone,
    a_cut_during_a_pause_of_the_disk_harms_no_member,
    without_keys_no_side_wins,
)
