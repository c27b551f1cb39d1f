"""The reserve of a state directory, on a disk whose free space another program takes at once."""

import errno
import os
from pathlib import Path

import pytest

from corral.real import reserve
from corral.real import store as stores
from corral.real.run import run
from corral.real.world import RealWorld
from tests.support.plants.beside import caught_by

RECORD = bytes(50_000)


def test_a_store_fails_only_when_the_reserve_is_used_up(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    size = reserve.refill(tmp_path, 220_000)
    write = os.pwrite

    def pwrite(fd: int, data: bytes, offset: int) -> int:
        growth = max(offset + len(data) - os.fstat(fd).st_size, 0)
        if sum(path.stat().st_size for path in tmp_path.iterdir()) + growth > size:
            raise OSError(errno.ENOSPC, "No space left on device")
        return write(fd, data, offset)

    async def main(world: RealWorld) -> None:
        store = world.store("promises")
        await store.append([RECORD])
        await store.replace([RECORD])
        with pytest.raises(OSError, match="No space left"):
            await world.store("notes", vital=False).replace([RECORD] * 2)
        (tmp_path / "notes.store").unlink(missing_ok=True)
        for _ in range(3):
            await store.append([RECORD])
        with pytest.raises(OSError, match="No space left"):
            await store.append([RECORD])
        assert await store.read() == [RECORD] * 4

    monkeypatch.setattr(os, "pwrite", pwrite)
    run(main, state_directory=str(tmp_path))
    assert os.listdir(tmp_path) == ["promises.store"]


@caught_by("HOST-4", test_a_store_fails_only_when_the_reserve_is_used_up)
def test_plant_a_store_has_no_reserve(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(stores, "spending", lambda _directory, write: write())


def test_the_reserve_grows_within_the_given_room_up_to_its_size(tmp_path: Path) -> None:
    sizes = [reserve.refill(tmp_path, room) for room in (-1, 5000, 5000, 1 << 40, 1 << 40)]
    assert sizes == [0, 5000, 10000, reserve.SIZE, reserve.SIZE]


def test_another_error_spends_nothing(tmp_path: Path) -> None:
    reserve.refill(tmp_path, 5000)
    with pytest.raises(FileNotFoundError):
        reserve.spending(tmp_path, (tmp_path / "missing").read_bytes)
    assert reserve.refill(tmp_path, 0) == 5000
