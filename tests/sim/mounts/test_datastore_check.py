"""The mount of a datastore refuses the wrong LUN and a stopped datastore, and leaves no trace (HOST-9)."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest
from msgspec.structs import replace

from corral.base.time import SECOND
from corral.config.datastores import DatastoreConfig
from corral.deploy.changing import change_in
from corral.gfs.disk import format as fmt
from corral.gfs.disk import hold
from corral.gfs.disk.format import BLOCK, IDENTITY_AT, SUPERBLOCK_AT
from corral.gfs.disk.identity import record
from corral.gfs.disk.owner import Ownership
from corral.gfs.disk.superblock import parse
from corral.node.supervision.supervisor import Supervisor
from corral.participant.filesystem.datastorecheck import DatastoreCheck
from corral.participant.filesystem.diskproof import DiskProof
from tests.support.mounts.by_hand import MountsByHand, run
from tests.support.nodes.nodes import PATHS, UUID
from tests.support.plants.beside import caught_by

OTHER = "7d0a2f6e-3c41-4b0e-9d3b-6a1f0c5e8b27"
HOME, VMS = DatastoreConfig("home", "/dev/sdb"), DatastoreConfig("vms", "/dev/sdc")
STOPPED = replace(HOME, stopped=True)


def name_cluster(cluster: MountsByHand, uuid: str) -> None:
    image = cluster.disk.image
    superblock = fmt.SUPER.read(image[SUPERBLOCK_AT * BLOCK : (SUPERBLOCK_AT + 1) * BLOCK], fmt.HEADER_SIZE)
    image[IDENTITY_AT * BLOCK : (IDENTITY_AT + 1) * BLOCK] = record(superblock["uuid"], uuid)


async def configure(cluster: MountsByHand, *datastores: DatastoreConfig) -> None:
    async def operator(world: Any) -> None:
        await change_in(world, PATHS.socket, lambda config: replace(config, datastores=datastores), "datastores")

    cluster.sim.machines["n1"].start(f"operator at {cluster.sim.now}", operator)
    node = cluster.oracle.nodes[1]
    await cluster.until(lambda: node.config.datastores == datastores and node.active, "the change")
    await cluster.sleep(SECOND)


@contextmanager
def no_trace(cluster: MountsByHand) -> Iterator[None]:
    """Checks that nothing is written, and that no mount asks to join, for which corrald would register a key."""
    traces: list[object] = []
    cluster.disk.watch(traces.append)
    register = Supervisor.register
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Supervisor, "register", lambda *call: (traces.append(call[2]), register(*call)))
        yield
    assert not traces, "HOST-9"


async def refusal(cluster: MountsByHand, number: int) -> str:
    await cluster.wait_mount(number)
    assert number not in cluster.mounted, "HOST-9"
    return cluster.ended[number]


@pytest.mark.slow
def test_only_the_place_of_a_datastore_refuses_the_wrong_lun() -> None:
    async def body(cluster: MountsByHand) -> None:
        await configure(cluster, STOPPED, VMS)
        for place, named, words in (
            (VMS.mountpoint, "", "it holds the filesystem home, and this is the place of the datastore vms"),
            (HOME.mountpoint, OTHER, f"another cluster, which has the uuid {OTHER}"),
            (HOME.mountpoint, UUID, "`corral datastore start home`"),
        ):
            cluster.places[1] = place
            name_cluster(cluster, named)
            with no_trace(cluster):
                cluster.begin_mount(1)
                assert words in await refusal(cluster, 1)
        await configure(cluster, replace(HOME, device="/dev/replacement"))
        with no_trace(cluster):
            cluster.begin_mount(1)
            assert "is on /dev/replacement now" in await refusal(cluster, 1)
        name_cluster(cluster, OTHER)
        await cluster.mount(2)  # by hand, at another place
        await configure(cluster, HOME)
        for number, named in ((1, ""), (3, UUID)):
            cluster.places[number] = HOME.mountpoint
            name_cluster(cluster, named)
            await cluster.mount(number)
        assert sorted(cluster.mounted) == [1, 2, 3]

    run(body)


def test_after_a_repair_only_an_operator_mounts_first() -> None:
    async def body(cluster: MountsByHand) -> None:
        image = cluster.disk.image
        superblock = parse(image[SUPERBLOCK_AT * BLOCK : (SUPERBLOCK_AT + 1) * BLOCK], SUPERBLOCK_AT, 1 << 50)
        image[fmt.CANDIDATE_AT * BLOCK : (fmt.CANDIDATE_AT + 1) * BLOCK] = hold.block_for(superblock)
        cluster.automatic = {1}
        with no_trace(cluster):
            cluster.begin_mount(1)
            assert hold.HELD in await refusal(cluster, 1), "GFS-148"
        await cluster.mount(2)
        await cluster.mount(1)

    run(body)


@caught_by("GFS-148", test_after_a_repair_only_an_operator_mounts_first)
def test_plant_the_hold_is_read_in_another_block(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(hold, "CANDIDATE_AT", fmt.PROOF_AT)


def test_a_planned_restart_goes_on_with_a_stopped_datastore_but_not_on_the_lun_of_another_cluster() -> None:
    async def body(cluster: MountsByHand) -> None:
        await configure(cluster, STOPPED)
        cluster.places, cluster.continuing = dict.fromkeys((1, 2), HOME.mountpoint), {1, 2}
        await cluster.mount(1)
        await cluster.work(1, b"goes on")
        name_cluster(cluster, OTHER)
        cluster.begin_mount(2)
        assert "another cluster" in await refusal(cluster, 2)

    run(body)


def test_a_lun_that_is_taken_while_the_mount_waits_for_its_quorum_is_refused() -> None:
    async def body(cluster: MountsByHand) -> None:
        await configure(cluster, HOME)
        name_cluster(cluster, UUID)
        cluster.places[3] = HOME.mountpoint
        for number in (1, 2):
            cluster.sim.machines[f"n{number}"].running("corrald").kill()
        await cluster.until(lambda: not cluster.oracle.nodes[3].active, "the quorum to be lost")
        with no_trace(cluster):
            cluster.begin_mount(3)
            await cluster.sleep(3 * SECOND)
            assert 3 not in cluster.ended
            name_cluster(cluster, OTHER)
            cluster.sim.machines["n1"].launch("corrald")
            assert "another cluster" in await refusal(cluster, 3)

    run(body)


@caught_by("HOST-9", test_a_lun_that_is_taken_while_the_mount_waits_for_its_quorum_is_refused)
def test_plant_a_mount_joins_without_a_second_look(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(DatastoreCheck, "before_join", DatastoreCheck.verify)


def test_a_lun_that_is_taken_just_before_the_first_write_is_refused_and_left_closed() -> None:
    async def body(cluster: MountsByHand) -> None:
        async def taken_first(ownership: Ownership, *, beside: bool) -> None:
            name_cluster(cluster, OTHER)
            await open_record(ownership, beside=beside)

        await configure(cluster, HOME)
        cluster.places[1], open_record = HOME.mountpoint, Ownership.open
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(Ownership, "open", taken_first)
            cluster.begin_mount(1)
            assert "another cluster" in await refusal(cluster, 1)
        owner = cluster.disk.image[fmt.OWNER_AT * BLOCK : (fmt.OWNER_AT + 1) * BLOCK]
        assert not fmt.OWNER_HEAD.read(owner, fmt.HEADER_SIZE)["flags"] & fmt.OPEN

    run(body)


@caught_by("HOST-9", test_a_lun_that_is_taken_just_before_the_first_write_is_refused_and_left_closed)
def test_plant_the_admission_checks_no_identity(patch: pytest.MonkeyPatch) -> None:
    async def nothing() -> None:
        pass

    admit = DiskProof.admit
    patch.setattr(DiskProof, "admit", lambda proof, _check: admit(proof, nothing))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("before", "after", "words"),
    [(HOME, [STOPPED], "is stopped"), (HOME, [], "was removed"), (STOPPED, [HOME], "")],
    ids=["stopped", "removed", "started"],
)
def test_a_host_that_was_away_follows_the_configuration_of_the_quorum(
    before: DatastoreConfig, after: list[DatastoreConfig], words: str
) -> None:
    async def body(cluster: MountsByHand) -> None:
        await configure(cluster, before)
        cluster.places[3], away = HOME.mountpoint, cluster.sim.machines["n3"]
        cluster.switch_on = lambda _machine: None
        away.power_cut()
        await cluster.sleep(5 * SECOND)
        await configure(cluster, *after)
        for number in (1, 2):
            cluster.sim.machines[f"n{number}"].running("corrald").kill()
        away.boot()
        await cluster.sleep(SECOND)
        assert cluster.oracle.nodes[3].config.datastores == (before,)
        cluster.begin_mount(3)
        await cluster.sleep(3 * SECOND)
        for number in (1, 2):
            cluster.sim.machines[f"n{number}"].launch("corrald")
        if words:
            with no_trace(cluster):
                assert words in await refusal(cluster, 3)
        else:
            await cluster.wait_mount(3)
            await cluster.work(3, b"mounted")

    run(body)
