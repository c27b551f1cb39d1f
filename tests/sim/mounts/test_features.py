"""An operation begins only if all mounts support it, and keeps an earlier version from writing (GFS-35)."""

from errno import ENAMETOOLONG, EOPNOTSUPP
from typing import Any

import pytest

from corral.api.gfs import FALLOC_KEEP_SIZE, FALLOC_PUNCH_HOLE, FALLOC_ZERO_RANGE, FLAG_APPEND, ROOT, Caller
from corral.base.time import SECOND
from corral.gfs.locking.features import FREEZE, GROW, Claim, Features, Unsupported
from corral.gfs.space.superblocks import REFUSAL_VALID
from tests.support.mounts.by_hand import MountsByHand, run
from tests.support.plants.beside import caught_by


def features(cluster: MountsByHand, number: int) -> Features:
    return cluster.mounted[number].volume.features


async def refusal(call: Any) -> Unsupported:
    with pytest.raises(Unsupported) as raised:
        await call
    return raised.value


async def end(claim: Claim) -> None:
    with claim:
        pass


@pytest.mark.slow
def test_a_mount_learns_which_nodes_lack_a_feature() -> None:
    async def body(cluster: MountsByHand) -> None:
        cluster.earlier.add(2)
        await cluster.mount(1, 2, 3)
        refused = await cluster.on(3, refusal(features(cluster, 3).claim(GROW, "the grow")))
        assert "does not support grow, has the filesystem mounted on node 2; upgrade" in str(refused)
        await cluster.unmount(2)
        assert await cluster.on(1, features(cluster, 1).lacking(GROW)) == []
        assert await cluster.on(1, features(cluster, 1).lacking("of a later version")) == [1, 3]

    run(body)


async def enable(cluster: MountsByHand, number: int) -> bool:
    filesystem = cluster.mounted[number]
    with await filesystem.volume.changes.enter():
        return await filesystem.content.thin.enable()


async def reserve_the_old_way(filesystem: Any) -> None:
    entry, opened = await filesystem.create(ROOT, b"image", 0o644, 2, Caller(0, 0, 1))
    await filesystem.fallocate(entry.ino, opened.handle, 0, 40_960, 0)
    await filesystem.fallocate(entry.ino, opened.handle, 4096, 4096, FALLOC_PUNCH_HOLE | FALLOC_KEEP_SIZE)
    assert sum(count for _, _, count in filesystem.volume.inodes.known(entry.ino).extents.written()) == 9
    with pytest.raises(OSError, match=r"a version before 0\.2\.0"):
        await filesystem.fallocate(entry.ino, opened.handle, 0, 4096, FALLOC_ZERO_RANGE)
    await filesystem.release(entry.ino, opened.handle, None)


@pytest.mark.slow
def test_unwritten_extents_begin_when_the_last_earlier_version_is_upgraded() -> None:
    async def body(cluster: MountsByHand) -> None:
        cluster.earlier.add(2)
        await cluster.mount(1, 2, 3)
        assert not await cluster.on(1, enable(cluster, 1)), "GFS-42"
        await cluster.on(1, reserve_the_old_way(cluster.mounted[1]))
        await cluster.unmount(2)
        await cluster.sleep(REFUSAL_VALID)
        assert not await cluster.on(1, enable(cluster, 1)), "node 2 may return as it was"
        cluster.earlier.remove(2)
        await cluster.mount(2)
        await cluster.sleep(REFUSAL_VALID)
        assert await cluster.on(1, enable(cluster, 1))
        await cluster.on(3, cluster.mounted[3].volume.learn_size())
        assert cluster.mounted[3].content.thin.enabled

    run(body)


@pytest.mark.slow
def test_attributes_long_links_and_protection_wait_for_the_last_earlier_version() -> None:
    async def errors(filesystem: Any) -> list[int]:
        found, me = [], Caller(0, 0, 1)
        for call in (
            filesystem.setxattr(ROOT, b"user.a", b"", 0, me),
            filesystem.symlink(ROOT, b"link", b"x" * 4000, me),
            filesystem.set_flags(ROOT, FLAG_APPEND, me),
        ):
            try:
                await call
            except OSError as error:
                found.append(error.errno)
        return found

    async def body(cluster: MountsByHand) -> None:
        cluster.earlier.add(2)
        await cluster.mount(1, 2, 3)
        before = cluster.mounted[1].volume.superblock
        assert await cluster.on(1, errors(cluster.mounted[1])) == [EOPNOTSUPP, ENAMETOOLONG, EOPNOTSUPP]
        assert cluster.mounted[1].volume.superblock == before, "GFS-42"
        assert await cluster.on(3, cluster.mounted[3].listxattr(ROOT)) == []
        await cluster.unmount(2)
        cluster.earlier.remove(2)
        await cluster.mount(2)
        await cluster.sleep(REFUSAL_VALID)
        assert await cluster.on(1, errors(cluster.mounted[1])) == []
        assert await cluster.on(3, cluster.mounted[3].listxattr(ROOT)) == [b"user.a"]

    run(body)


@pytest.mark.interpreted
def test_an_earlier_version_that_does_not_return_is_forgotten(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("corral.gfs.locking.features.RETURN_TIME", 3 * SECOND)

    async def body(cluster: MountsByHand) -> None:
        await cluster.mount(1)
        cluster.earlier.add(2)
        await cluster.mount(2)
        await cluster.sleep(4 * SECOND)
        await cluster.unmount(2)
        assert not await cluster.on(1, enable(cluster, 1))
        await cluster.sleep(REFUSAL_VALID)
        assert await cluster.on(1, enable(cluster, 1))

    run(body)


@caught_by("GFS-42", test_unwritten_extents_begin_when_the_last_earlier_version_is_upgraded)
def test_plant_an_earlier_version_is_overlooked(monkeypatch: pytest.MonkeyPatch) -> None:
    async def everybody(self: Features, _feature: str) -> Any:
        return self._mounts

    monkeypatch.setattr(Features, "supporting", everybody)


@pytest.mark.slow
def test_an_earlier_version_waits_for_a_claim_while_the_others_work() -> None:
    async def body(cluster: MountsByHand) -> None:
        await cluster.mount(1)
        claim = await cluster.on(1, features(cluster, 1).claim(FREEZE, "the freeze"))
        await cluster.mount(2)
        cluster.earlier.add(3)
        cluster.begin_mount(3)
        await cluster.sleep(2 * cluster.oracle.nodes[1].parts.timing.recover_ns)
        assert 3 not in cluster.mounted, "GFS-35"
        assert not cluster.members[3]._wrote, "GFS-35"
        assert "the end of the freeze, because a version before 0.2.0 mounts on node 3" in cluster.waits(1)
        await cluster.work(1, b"one")
        await cluster.work(2, b"two")
        assert (await cluster.on(1, refusal(claim.seal()))).nodes == [3]
        await cluster.on(1, end(claim))
        await cluster.wait_mount(3)
        await cluster.work(3, b"three")

    run(body)


def test_a_sealed_claim_keeps_a_mount_from_reading() -> None:
    async def body(cluster: MountsByHand) -> None:
        await cluster.mount(1)
        claim = await cluster.on(1, features(cluster, 1).claim(GROW, "the grow"))
        await cluster.on(1, claim.seal())
        cluster.earlier.add(2)
        cluster.begin_mount(2)
        await cluster.sleep(2 * SECOND)
        assert not cluster.members[2].has_begun, "GFS-35"
        assert "the end of the grow" in cluster.waits(1)
        await cluster.on(1, end(claim))
        await cluster.wait_mount(2)
        await cluster.work(2, b"two")

    run(body)


@pytest.mark.slow
def test_recovery_breaks_a_claim_instead_of_waiting() -> None:
    async def body(cluster: MountsByHand) -> None:
        await cluster.mount(1, 2)
        claim, reasons = await cluster.on(1, features(cluster, 1).claim(FREEZE, "the freeze")), []
        claim.broken = reasons.append
        cluster.earlier.add(3)
        cluster.begin_mount(3)
        await cluster.sleep(SECOND)
        cluster.kill(2)
        await cluster.wait_mount(3)
        assert reasons == ["a version before 0.2.0 mounts on node 3 while a failed mount is recovered"]

    run(body)


@caught_by("GFS-35", test_an_earlier_version_waits_for_a_claim_while_the_others_work)
def test_plant_a_claim_delays_no_round(patch: pytest.MonkeyPatch) -> None:
    async def start_filesystem(*_arguments: Any) -> None:
        return

    patch.setattr(Features, "start_filesystem", start_filesystem)
