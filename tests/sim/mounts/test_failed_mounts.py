"""A mount that cannot take part in its group reports this in a sentence and ends; the others go on or report the
remedy."""

import asyncio
import errno

import pytest

from corral.api.gfs import ROOT
from corral.base.causes import KilledProcess
from corral.base.errors import ClusterError
from corral.base.time import MILLISECOND, SECOND
from corral.base.world import World
from corral.gfs.tools import mkfs
from corral.monitor.remedies import remedy_of
from corral.node.answers.causes import cause_of_participant
from corral.participant.endpoint import native_endpoint
from corral.participant.lockspace import NativeLockspace
from corral.participant.participant import Participant
from tests.simulator.disk import Outage
from tests.support.mounts.by_hand import JOURNALS, MountsByHand, run
from tests.support.mounts.files import CALLER, SIZE
from tests.support.nodes.nodes import PATHS, RECOVER

pytestmark = pytest.mark.slow


def test_a_mount_whose_own_journal_is_damaged_is_refused_and_the_others_go_on() -> None:
    async def body(cluster: MountsByHand) -> None:
        await cluster.mount(1, 2)
        cluster.wipe(2)
        await cluster.mount(3)
        assert "journal 2: no whole commit at its head; run fsck" in cluster.ended[3]
        await cluster.work(1, b"one")
        await cluster.work(2, b"two")
        # It wrote nothing: it left in order, so no member tried to recover the slot.
        assert [cluster.mounted[n].recovery.failed for n in (1, 2)] == [{}, {}]
        await cluster.mount(3)
        assert "run fsck" in cluster.ended[3]
        await cluster.work(1, b"three")

    run(body)


def test_another_filesystem_of_the_same_name_is_refused() -> None:
    """Otherwise a survivor would replay the journals of one on the disk of the other."""

    async def body(cluster: MountsByHand) -> None:
        world = cluster.sim.machine(98, hosts=("elsewhere",)).attach("administrator").world
        cluster.sim.disk("other", SIZE)
        await mkfs.format(world, await world.disk("other"), cluster="corral", name="home", journals=JOURNALS)
        cluster.devices[2] = "other"
        await cluster.mount(1, 2, 3)
        assert "another filesystem with the name corral:home is mounted" in cluster.ended[2]
        cluster.kill(1)
        await cluster.work(3, b"three")
        await cluster.mount(2)
        assert "another filesystem" in cluster.ended[2]
        assert sorted(cluster.mounted) == [3]

    run(body)


def test_a_lockspace_of_a_program_and_a_filesystem_cannot_have_the_same_name() -> None:
    """Each of them learns what has the name, and what to do."""

    async def body(cluster: MountsByHand) -> None:
        released = asyncio.Event()
        opened: list[str] = []

        async def program(world: World) -> int:
            participant = Participant(world, PATHS.socket, PATHS.participants, native_endpoint, purpose="lock service")
            await participant.open()
            space = NativeLockspace(world, participant, "home")
            try:
                await space.open()
                opened.append("")
                await released.wait()
                await space.close()
            except ClusterError as error:
                opened.append(str(error))
            participant.close()
            return 0

        for number in (1, 2):
            cluster.sim.machines[f"n{number}"].install("program", program)
        cluster.sim.machines["n1"].launch("program")
        await cluster.until(lambda: opened == [""], "the lockspace of the program")
        await cluster.mount(1, 3)
        for number in (1, 3):
            assert cluster.ended[number].startswith("a program has opened a lockspace home on node 1, and a filesystem")
            assert "run `corral dlm release home` on that node, and mount again" in cluster.ended[number]
        released.set()
        await cluster.until(lambda: cluster.sim.machines["n1"].running("program") is None, "the program to end")
        await cluster.mount(1)
        await cluster.work(1, b"one")
        cluster.sim.machines["n2"].launch("program")
        await cluster.until(lambda: len(opened) == 2, "the answer to the program")
        assert "choose another name if a filesystem is called home" in opened[1]

    run(body)


def test_an_unmount_without_a_quorum_ends_after_a_while() -> None:
    """All machines are being shut down, and this one is the last."""

    async def body(cluster: MountsByHand) -> None:
        await cluster.mount(1, 2, 3)
        await cluster.work(3, b"synced")
        for number in (1, 2):
            node = cluster.oracle.nodes[number]
            node.world.spawn(node.leave(), "leave")
            await cluster.until(node.ended.done, "a node to leave")
        process = cluster.sim.machines["n3"].running("worker")
        assert process is not None
        process.spawn(cluster.mounted[3].mknod(ROOT, b"late", 0o100644, 0, CALLER), "work")
        await cluster.sleep(2 * RECOVER)  # the periodic commit waits for the lease all the time
        process.spawn(cluster.members[3].close(), "close")
        await cluster.sleep(RECOVER // 2)
        assert 3 not in cluster.ended, "a quorum could come back"
        await cluster.until(lambda: 3 in cluster.ended, "the unmount to end")
        assert "no quorum" in cluster.ended[3]

    run(body)


def test_a_mount_that_loses_its_quorum_while_it_ends_keeps_what_was_written() -> None:
    """All machines are being shut down. The last steps of an unmount need locks that others manage."""

    async def body(cluster: MountsByHand) -> None:
        await cluster.mount(1, 2, 3)
        for number in (1, 2, 3):
            await cluster.work(number, b"from%d" % number)
        first, process = (cluster.sim.machines[name].running("worker") for name in ("n1", "n3"))
        assert first is not None
        assert process is not None
        known = first.spawn(cluster.mounted[1].statfs(), "work")  # so node 1 manages the lock of the totals
        await cluster.until(known.done, "the totals")
        journal = cluster.mounted[3].volume.journal
        late = []

        async def write_and_close() -> None:
            """It does not pause, so the mount has begun no commit by itself."""
            await cluster.mounted[3].mknod(ROOT, b"late", 0o100644, 0, CALLER)
            late.append(journal.running.number)
            for number in (1, 2):
                cluster.sim.machines[f"n{number}"].power_cut()
            await cluster.members[3].close()

        closing = process.spawn(write_and_close(), "close")
        await cluster.until(lambda: closing.done() or 3 in cluster.ended, "the unmount to end")
        assert journal.durable >= late[0]

    run(body)


def test_a_mount_that_cannot_write_is_refused_and_its_slot_is_recovered() -> None:
    async def body(cluster: MountsByHand) -> None:
        await cluster.mount(1, 2, 3)
        await cluster.work(3, b"something to replay")
        cluster.disk.refuse("n3")
        cluster.kill(3)
        await cluster.until(lambda: 2 in cluster.replayed(), "a survivor to replay slot 2")
        await cluster.mount(3)
        assert "disk cannot be read or written here" in cluster.ended[3]
        await cluster.work(1, b"one")
        await cluster.work(2, b"two")
        cluster.disk.admit("n3")
        await cluster.mount(3)
        await cluster.work(3, b"three")

    run(body)


def test_a_mount_that_has_withdrawn_cannot_leave_in_order() -> None:
    async def body(cluster: MountsByHand) -> None:
        cluster.closing.add(3)
        await cluster.mount(1, 2, 3)
        await cluster.work(3, b"something to replay")
        cluster.mounted[3].withdraw("it met a bug")
        await cluster.until(lambda: 2 in cluster.replayed(), "a survivor to replay slot 2")
        await cluster.work(1, b"one")

    run(body)


def test_a_failed_journal_that_no_mount_can_replay_keeps_the_gate_shut_and_is_reported() -> None:
    async def body(cluster: MountsByHand) -> None:
        await cluster.mount(1, 2, 3)
        await cluster.work(3, b"something to replay")
        cluster.kill(3)
        held = cluster.wipe(2)
        await cluster.sleep(4 * RECOVER)
        assert sorted(cluster.mounted) == [1, 2]  # neither evicted nor withdrawn
        assert "corral gfs fsck" in cluster.waits(1)
        assert 2 in cluster.mounted[1].recovery.failed
        assert cluster.mounted[1].recovery.damage.startswith("journal 2")
        node = cluster.oracle.nodes[1]
        causes = [cause_of_participant(node.parts, local) for local in node.parts.supervisor.locals.values()]
        assert any("copy the LUN" in remedy_of(cause) for cause in causes)
        assert "waits to recover gfs:home" in cluster.told(1)
        assert cluster.mounted[2].volume.locks.table.gate_closed
        await cluster.mount(3)  # waits for the slot, in vain
        assert "a failed member is not recovered yet" in cluster.ended[3]
        assert cluster.mounted[1].volume.locks.table.gate_closed
        cluster.restore(2, held)
        await cluster.work(1, b"one")
        await cluster.work(2, b"two")
        assert cluster.waits(1) == cluster.waits(2) == cluster.mounted[1].recovery.damage == ""

    run(body)


def test_a_survivor_that_cannot_read_withdraws_and_another_recovers() -> None:
    async def body(cluster: MountsByHand) -> None:
        await cluster.mount(1, 2, 3)
        await cluster.work(3, b"something to replay")
        await cluster.work(1, b"one")
        cluster.disk.begin_outage(Outage("n1", errno.EREMOTEIO))  # an error that is not repeated
        cluster.kill(3)
        await cluster.until(lambda: 1 in cluster.ended, "node 1 to withdraw")
        assert cluster.ended[1].startswith("a failed node cannot be recovered here")
        await cluster.work(2, b"two")

    run(body)


def test_a_replay_that_takes_longer_than_recover_but_advances_is_not_evicted() -> None:
    async def body(cluster: MountsByHand) -> None:
        await cluster.mount(1, 2, 3)
        for number in range(150):
            await cluster.work(3, b"file%d" % number)
        cluster.kill(3)
        begun = cluster.sim.now
        await cluster.until(cluster.replaying, "the replay to begin", step=SECOND // 1000)
        knobs = cluster.sim.knobs
        knobs.disk_low, knobs.disk_high = MILLISECOND, 3 * MILLISECOND
        knobs.flush_low, knobs.flush_high = 2 * MILLISECOND, 4 * MILLISECOND
        cluster.disk.slowness = 1000  # no single operation takes `recover`
        told: set[str] = set()

        def replayed() -> bool:
            told.update(cluster.waits(n) for n in (1, 2))
            return not cluster.replaying()

        await cluster.until(replayed, "the replay to end")
        assert cluster.sim.now - begun > 2 * RECOVER
        assert "gfs:home: the replay of journal 2" in told
        cluster.disk.slowness = 1
        await cluster.work(1, b"one")
        await cluster.work(2, b"two")
        assert set(cluster.ended) == set()

    run(body)


def test_a_killed_mount_that_does_not_end_never_counts_as_gone_and_costs_its_node() -> None:
    async def body(cluster: MountsByHand) -> None:
        await cluster.mount(1, 2, 3)
        await cluster.work(3, b"something to replay")
        process = await cluster.hang_in_a_write(3)
        node = cluster.oracle.nodes[3]
        cluster.kill(3)
        (local,) = (one for one in node.parts.supervisor.locals.values() if one.process == process.identity)
        await cluster.until(lambda: f"killed process {process.pid} to end" in cluster.told(3), "it to say so")
        assert cause_of_participant(node.parts, local) == KilledProcess(process.pid)
        assert not process.gone
        assert not any(slot == 2 for slot in cluster.replayed())
        await cluster.until(node.ended.done, "node 3 to give up")
        assert "is not gone, so it may still write" in node.ended.result().reason
        assert not node.ended.result().clean
        assert not process.gone
        assert not any(slot == 2 for slot in cluster.replayed())
        await cluster.until(lambda: 2 in cluster.replayed(), "a survivor to replay")
        assert process.gone  # the power switch saw to that
        await cluster.work(1, b"one")

    run(body)


def test_a_node_whose_participant_does_not_end_does_not_leave_cleanly() -> None:
    async def body(cluster: MountsByHand) -> None:
        await cluster.mount(1, 2, 3)
        await cluster.work(3, b"something to replay")
        process = await cluster.hang_in_a_write(3)
        node = cluster.oracle.nodes[3]
        node.world.spawn(node.leave(), "leave")
        await cluster.until(node.ended.done, "node 3 to end")
        assert not node.ended.result().clean
        assert "counts as failed until it is fenced" in node.ended.result().reason
        assert not process.gone
        await cluster.until(lambda: 2 in cluster.replayed(), "a survivor to replay")
        assert process.gone

    run(body)


def test_a_program_that_closes_its_files_during_a_write_counts_until_the_write_has_ended() -> None:
    """Its corrald has died, and the next one joins before the node is fenced."""

    async def body(cluster: MountsByHand) -> None:
        cluster.closing.add(3)
        await cluster.mount(1, 2, 3)
        await cluster.work(3, b"something to replay")
        process = await cluster.hang_in_a_write(3)
        cluster.switch_works = False
        machine = cluster.sim.machines["n3"]
        daemon = machine.running("corrald")
        assert daemon is not None
        daemon.kill()
        await cluster.until(lambda: not process.alive, "the program to close its files and end")
        machine.launch("corrald")
        await cluster.sleep(6 * RECOVER)
        assert not process.gone
        assert not any(slot == 2 for slot in cluster.replayed())
        assert f"participants of an earlier corrald are not gone (pid {process.pid})" in cluster.told(3)
        cluster.switch_works = True
        await cluster.until(lambda: 2 in cluster.replayed(), "a survivor to replay")
        assert process.gone
        await cluster.work(1, b"one")

    run(body)


def test_a_mount_has_figures_at_every_moment_of_its_start() -> None:
    async def body(cluster: MountsByHand) -> None:
        mounting = asyncio.ensure_future(cluster.mount(1))
        sizes = set()
        while not mounting.done():
            await cluster.sleep(SECOND // 10_000)
            if 1 in cluster.members:
                sizes.add(len(cluster.members[1].figures()))
        assert 0 in sizes
        assert max(sizes) > 10

    run(body)


def test_a_program_that_gives_up_opening_its_files_lives_on_and_delays_no_other_node() -> None:
    async def body(cluster: MountsByHand) -> None:
        await cluster.mount(1)
        cluster.wanted.add(2)
        cluster.patience[2] = 0
        program = cluster.sim.machines["n2"].launch("worker")
        while 2 in cluster.patience:
            await cluster.work(1, b"%d" % cluster.sim.now)
        await cluster.until(lambda: 2 in cluster.mounted, "the program to mount")
        assert cluster.sim.machines["n2"].running("worker") is program
        assert cluster.oracle.nodes[2].parts.supervisor.evictions == 0
        assert not cluster.replayed()

    run(body)


def test_a_program_that_gives_up_opening_its_files_without_a_quorum_lives_on() -> None:
    async def body(cluster: MountsByHand) -> None:
        for number in (1, 3):
            corrald = cluster.sim.machines[f"n{number}"].running("corrald")
            assert corrald is not None
            corrald.kill()
        await cluster.until(lambda: not cluster.oracle.nodes[2].active, "the quorum to be lost")
        cluster.wanted.add(2)
        cluster.patience[2] = 2 * SECOND
        program = cluster.sim.machines["n2"].launch("worker")
        await cluster.until(lambda: cluster.patience[2] > 2 * SECOND, "the program to give up", 3)
        await cluster.sleep(2 * RECOVER)
        cluster.relaunch()
        await cluster.until(lambda: 2 in cluster.mounted, "the program to mount")
        assert cluster.sim.machines["n2"].running("worker") is program
        assert cluster.oracle.nodes[2].parts.supervisor.evictions == 0

    run(body)
