"""The log of a recipe with `path=` under crashes, failed writes and damage (REPLICA-7, REPLICA-8)."""

import asyncio
import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from errno import EIO, ENOSPC
from itertools import count
from pathlib import Path
from typing import Any

import pytest

from corral import Permissions
from corral.base.errors import ClusterError, OutcomeUnknown
from corral.real import logfiles
from corral.recipes import LogDamaged, log
from corral.recipes.jobs import Lists, Put
from corral.recipes.ledger import Caller, encode
from corral.recipes.shareddict import Entries, Store
from tests.support.models.permissions import ACCESS, generous_acl
from tests.support.plants.beside import caught_by
from tests.unit.recipes.faulty import STEPS, Died, FaultyDisk

CALLER = Caller((1, 1, 1), 1)


class User:
    """One process that uses a log without its thread."""

    def __init__(self, path: Path, prefix: str = "jobs", kind: Any = Lists) -> None:
        self.files = logfiles.LogFiles(str(path))
        self.log = log.Log(self.files, prefix, kind)

    def call(self, order: Any, *, compacts: bool = False) -> None:
        with self.files.opened(locked=True, create=True):
            self.log.catch_up(create=True)
            self.log.append(log.Change(CALLER, encode(order)))
            if compacts:
                self.log._compacted = -(1 << 30)
            self.log.compact()

    def put(self, job: object, *, compacts: bool = False) -> None:
        self.call(Put(encode(job)), compacts=compacts)

    def content(self) -> Any:
        with self.files.opened(locked=True, create=True):
            self.log.catch_up(create=True)
        return self.log.content.plain()


def in_a_loop(story: Callable[[], None]) -> None:
    async def main() -> None:
        story()

    asyncio.run(main())


@contextmanager
def disk_under(path: Path) -> Iterator[FaultyDisk]:
    disk = FaultyDisk(path)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(logfiles, "os", disk)
        try:
            yield disk
        finally:
            disk.end()


def content_of(image: bytes, path: Path) -> Any:
    path.write_bytes(image)
    with disk_under(path):
        return User(path).content()


def with_a_fault(directory: Path, step: int, error: BaseException, *, is_lasting: bool) -> list[str]:
    """One process puts jobs until it meets the fault, and then another one goes on. Each state of the disk is judged.
    Returns the steps of the first process."""
    path = directory / "log"
    path.unlink(missing_ok=True)
    confirmed: list[int] = []
    refused: list[int] = []

    def judge() -> None:
        for image in set(disk.images()):
            try:
                jobs = content_of(image, directory / "image")
            except LogDamaged as damage:
                raise AssertionError(f"REPLICA-7 after step {step}: {damage}") from None
            assert jobs == sorted(set(jobs)), "REPLICA-7"
            assert set(confirmed) <= set(jobs) <= set(range(9)) - set(refused), f"REPLICA-7 after step {step}"

    with disk_under(path) as disk:
        first, second = User(path), User(path)
        disk.faults, disk.is_lasting = {step: error}, is_lasting
        with suppress(Died):
            for job in range(4):
                try:
                    first.put(job, compacts=job == 1)
                    confirmed.append(job)
                except OSError:
                    refused.append(job)
                except OutcomeUnknown:
                    pass
        steps = disk.steps[:]
        judge()
        disk.mend()
        confirmed = second.content()
        judge()
        second.put(8)
        confirmed.append(8)
        judge()
        assert first.content() == confirmed
    return steps


def at_every_step(directory: Path, error: BaseException, *, is_lasting: bool) -> None:
    def story() -> None:
        for step in count():
            steps = with_a_fault(directory, step, error, is_lasting=is_lasting)
            if len(steps) <= step:
                assert set(steps) == set(STEPS) - {"ftruncate"}
                return

    in_a_loop(story)


def test_a_process_dies_or_the_power_fails_at_every_step(tmp_path: Path) -> None:
    at_every_step(tmp_path, Died(), is_lasting=True)


def test_one_write_or_sync_fails_at_every_step(tmp_path: Path) -> None:
    at_every_step(tmp_path, OSError(EIO, "failed"), is_lasting=False)


def test_the_disk_is_full_at_every_step(tmp_path: Path) -> None:
    at_every_step(tmp_path, OSError(ENOSPC, "full"), is_lasting=False)
    assert not (tmp_path / "log.new").exists()


def test_the_mount_fails_at_every_step(tmp_path: Path) -> None:
    at_every_step(tmp_path, OSError(EIO, "barred"), is_lasting=True)


def test_the_record_of_a_dead_process_is_written_again_if_its_sync_fails(tmp_path: Path) -> None:
    def story() -> None:
        with disk_under(tmp_path / "log") as disk:
            first, second = User(tmp_path / "log"), User(tmp_path / "log")
            first.put(1)
            assert second.content() == [1]
            disk.faults = {len(disk.steps) + 1: Died(), len(disk.steps) + 2: OSError(EIO, "failed")}
            with pytest.raises(Died):
                first.put(2)
            assert second.content() == [1, 2]
            assert [content_of(image, tmp_path / "image") for image in set(disk.images())] == [[1, 2]]

    in_a_loop(story)


@caught_by("REPLICA-7", test_a_process_dies_or_the_power_fails_at_every_step)
def test_plant_the_tail_of_a_dead_process_is_not_synced(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(log.Log, "_secure", lambda self, tail: self._files.cut(tail.end))


@caught_by("REPLICA-7", test_a_process_dies_or_the_power_fails_at_every_step)
def test_plant_the_rename_of_a_dead_process_is_not_synced(patch: pytest.MonkeyPatch) -> None:
    load = log.Log._load

    def _load(self: log.Log[Any]) -> None:
        with pytest.MonkeyPatch.context() as inner:
            inner.setattr(logfiles.LogFiles, "sync_name", lambda _: None)
            load(self)

    patch.setattr(log.Log, "_load", _load)


def three_jobs(path: Path) -> tuple[bytes, list[int]]:
    """Returns a log, and the offsets at which its records end."""
    with disk_under(path):
        user, ends = User(path), []
        for job in range(3):
            user.put(job)
            ends.append(path.stat().st_size)
    return path.read_bytes(), ends


def test_every_torn_tail_is_cut_off(tmp_path: Path) -> None:
    def story() -> None:
        path = tmp_path / "log"
        whole, (_, two, three) = three_jobs(path)
        for end in range(two, three):
            for image in (whole[:end], whole[:end].ljust(three, b"\0"), whole[:two] + b"\xc1rec other bytes" * 9):
                assert content_of(image, path) == [0, 1]
                assert path.read_bytes() == whole[:two]

    in_a_loop(story)


def test_every_damaged_byte_is_reported_and_nothing_is_cut_off(tmp_path: Path) -> None:
    def story() -> None:
        path = tmp_path / "log"
        whole, (one, two, _) = three_jobs(path)
        images = [whole[:at] + bytes([whole[at] ^ 0x10]) + whole[at + 1 :] for at in range(len(whole))]
        for image in (*images, whole[:30], whole[:one] + bytes(two - one) + whole[two:]):
            with pytest.raises(LogDamaged, match="damaged") as caught:
                content_of(image, path)
            assert path.read_bytes() == image, "REPLICA-8"
        assert f"--size={one}`" in str(caught.value)
        assert content_of(image[:one], path) == [0]

    in_a_loop(story)


@caught_by("REPLICA-8", test_every_damaged_byte_is_reported_and_nothing_is_cut_off)
def test_plant_damage_counts_as_a_torn_tail(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(log.Tail, "is_torn", lambda _: True)


def test_a_torn_job_that_contains_a_log_is_no_damage(tmp_path: Path) -> None:
    def story() -> None:
        path = tmp_path / "log"
        whole, _ = three_jobs(path)
        User(path).put(whole)
        assert content_of(whole + bytes(16) + path.read_bytes()[len(whole) + 16 : -3], path) == [0, 1, 2]

    in_a_loop(story)


def test_other_files_are_refused_and_stay(tmp_path: Path) -> None:
    def story() -> None:
        path = tmp_path / "log"
        whole, _ = three_jobs(path)
        with pytest.raises(LogDamaged, match=r"another recipe \(jobs\)"):
            User(path, "dict", Entries).content()
        with pytest.raises(LogDamaged, match="not the log of a recipe"):
            content_of(b"name,price\n", path)
        newer = whole + log.framed(whole[: log.HEADER_SIZE], len(whole), log.Change(CALLER, encode([9])))
        with pytest.raises(ClusterError, match="upgrade corral"):
            content_of(newer, path)
        assert path.read_bytes() == newer

    in_a_loop(story)


def test_the_file_and_the_writes_grow_no_faster_than_the_content(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(log, "COMPACT_MIN", 1000)

    def story() -> None:
        path = tmp_path / "log"
        with disk_under(path) as disk:
            users = [User(path, "dict", Entries) for _ in range(2)]
            users[0].content()
            os.setxattr(path, ACCESS, generous_acl())
            path.chmod(0o664)
            for step in range(600):
                users[step % 2].call(Store(str(step % 20), encode(step)))
                assert path.stat().st_size < 3000
            assert 5 < disk.steps.count("rename") < 20
        assert User(path, "dict", Entries).content() == {str(step % 20): step for step in range(580, 600)}
        assert (path.stat().st_mode & 0o777, sorted(os.listdir(tmp_path))) == (0o664, ["log", "log.lock"])
        assert Permissions.of(path).users[11] == 0o6, "ACCESS-8"

    in_a_loop(story)
