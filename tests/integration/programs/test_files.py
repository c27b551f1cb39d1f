"""The filesystem from an application: as `os` on a plain directory, and silent while the node may not act."""

import asyncio
import errno
import os
import stat
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest

from corral.api.gfs import Caller
from corral.base.errors import LockLost
from corral.base.time import MILLISECOND
from corral.files import Files
from corral.files.access import Access
from corral.files.gate import Gate
from corral.gfs.mount import mount
from corral.gfs.tools import mkfs
from corral.gfs.tools.fsck import check as fsck
from corral.localcluster.demo.plain import PlainFiles
from corral.localcluster.demo.trees import Differs, compare, copy
from corral.real.world import RealWorld
from corral.sync.files import File
from corral.sync.loop import LoopThread
from tests.support.real.interrupts import Interrupt, Interrupted

CREATE = os.O_RDWR | os.O_CREAT


async def run(directory: Path, story: Callable[[Files], Awaitable[None]], gate: Gate | None = None) -> None:
    """On a fresh filesystem without other mounts; at the end fsck checks it."""
    world = RealWorld(str(directory), guest=True)
    try:
        image = directory / "image"
        with image.open("wb") as file:
            file.truncate(64 << 20)
        disk = await world.disk(str(image))
        await mkfs.format(world, disk, cluster="test", name="files", journals=1)
        filesystem = await mount(world, disk, None, slot=0)
        await filesystem.start(None)
        filesystem.finish(None)
        await filesystem.go_live()
        known = {number for number, inode in filesystem.volume.inodes.by_number.items() if inode.view.lookups}
        caller = Caller(os.geteuid(), os.getegid(), os.getpid())
        access = Access(filesystem, caller, gate or Gate(lambda: True, MILLISECOND))

        async def source() -> Access:
            return access

        await story(Files(source))
        assert not access.handles
        assert {number for number, inode in filesystem.volume.inodes.by_number.items() if inode.view.lookups} == known
        assert not filesystem.handles.by_number
        await filesystem.destroy()
        assert not (await fsck.check(world, disk)).findings
    finally:
        await world.close()


def alone(directory: Path, story: Callable[[Files], Awaitable[None]], gate: Gate | None = None) -> None:
    asyncio.run(asyncio.wait_for(run(directory, story, gate), 30))


async def outcome(work: Awaitable[Any]) -> Any:
    try:
        return await work
    except OSError as error:
        return errno.errorcode[error.errno or 0]


async def both(one: Any, other: PlainFiles, call: str, *arguments: Any, **named: Any) -> None:
    """The same call has the same result on both."""
    results = []
    for files in (one, other):
        result = await outcome(getattr(files, call)(*arguments, **named))
        if call == "stat" and not isinstance(result, str):
            result = (oct(result.mode), result.nlink if stat.S_ISREG(result.mode) else 0, result.mtime_ns)
        results.append(sorted(map(tuple, result)) if call == "scandir" and not isinstance(result, str) else result)
    assert results[0] == results[1], (call, arguments)


def test_paths_mean_what_they_mean_to_the_kernel(tmp_path: Path) -> None:
    (tmp_path / "plain").mkdir()

    async def story(files: Files) -> None:
        plain = PlainFiles(tmp_path / "plain")

        async def same(call: str, *arguments: Any, **named: Any) -> None:
            await both(files, plain, call, *arguments, **named)

        await same("mkdir", "a")
        await same("mkdir", "/a/b")
        await same("mkdir", "a")
        await same("mkdir", "nowhere/c")
        await same("symlink", "b", "a/to-b")
        await same("symlink", "../a/to-b", "a/to-to-b")
        await same("symlink", "loop", "loop")
        await same("symlink", "nothing", "dangling")
        for target in (files, plain):
            async with target.open("a/to-to-b/file", CREATE, 0o640) as file:
                assert await file.pwrite(b"x" * 5000, 100) == 5000
            async with target.open("a/b/other", CREATE) as file:
                assert await file.pread(10, 0) == b""
        await same("utime", "a/b/file", 7, 1_234_567_890_123_456_789)
        await same("chmod", "a/b/file", 0o4711)
        for path in ("a/b/file", "/a//./to-b/file", "a/b/../b/file", "a/to-to-b/../b/file", "a/b/file/x", "loop"):
            await same("read", path)
        await same("stat", "a/to-b/file")
        await same("stat", "dangling")
        await same("readlink", "a/to-b")
        await same("readlink", "a/b")
        await same("read", "a")
        await same("scandir", "a")
        await same("scandir", "a/b/file")
        await same("scandir", "/")
        assert await outcome(files.open("a/b/file", CREATE | os.O_EXCL)) == "EEXIST"
        assert await outcome(files.open("a/to-b", os.O_NOFOLLOW)) == "ELOOP"
        assert await outcome(files.mkdir("/")) == "EEXIST"
        await files.rename("a/b/file", "moved")
        await files.link("moved", "a/again")
        await files.unlink("moved")
        assert (await files.stat("a/again")).size == 5100
        assert await outcome(files.rmdir("a")) == "ENOTEMPTY"

    alone(tmp_path, story)


def test_a_file_is_read_and_written_as_it_was_opened(tmp_path: Path) -> None:
    async def story(files: Files) -> None:
        async with files.open("f", os.O_WRONLY | os.O_CREAT) as writing, files.open("f") as reading:
            assert await outcome(writing.pread(1, 0)) == "EBADF"
            assert await outcome(reading.pwrite(b"1", 0)) == "EBADF"
            assert await outcome(reading.truncate(0)) == "EBADF"
            data = os.urandom(3 << 20)
            assert await writing.pwrite(data, 0) == len(data)
            assert await writing.append(b"end") == 3
            assert await reading.pread(4 << 20, 0) == data + b"end"
            await writing.flock()
            assert await outcome(reading.flock(exclusive=False, wait=False)) == "EAGAIN"
            await writing.unlock()
            await reading.flock(exclusive=False, wait=False)
            await writing.truncate(5)
            assert await files.read("f") == data[:5]
            await files.unlink("f")  # an open file stays whole
            assert await reading.pread(9, 0) == data[:5]
        assert await outcome(writing.pwrite(b"1", 0)) == "EBADF"
        await writing.close()
        assert await files.listdir() == []

    alone(tmp_path, story)


def test_files_open_as_those_of_python(tmp_path: Path) -> None:
    async def story(files: Files) -> None:
        async with files.open("log", "w") as file:
            assert (file.name, file.mode, file.readable(), file.writable()) == ("log", "w", False, True)
            assert await file.write("höst\n") == 5
            await file.writelines(f"{number}\n" for number in range(1000))
            with pytest.raises(ValueError, match="not open for reading"):
                await file.read()
        async with files.open("log") as file:
            lines = [line async for line in file]
            assert lines == ["höst\n", *(f"{number}\n" for number in range(1000))]
            assert await file.read() == ""
        with pytest.raises(ValueError, match="closed"):
            await file.read()
        async with files.open("log", "rb") as octets:
            assert await octets.readline() == "höst\n".encode()
        async with files.open("log", "a+") as adding, files.open("log", "r+") as other:
            await other.seek(0, os.SEEK_END)
            await adding.write("one\n")
            await other.write("two\n")  # where the end was: this is what "a" is for
            await adding.write("three\n")
            await adding.seek(-0, os.SEEK_SET)
            assert (await adding.readlines())[-2:] == ["two\n", "three\n"]
            await other.truncate(6)
            assert await files.read("log") == "höst\n".encode()
        async with files.open("private", "x", 0o600) as file:
            assert stat.S_IMODE((await file.stat()).mode) == 0o600
        with pytest.raises(FileExistsError, match="'private'"):
            await files.open("private", "x")
        with pytest.raises(FileNotFoundError, match="'/no/such'"):
            await files.open("/no/such")
        with pytest.raises(FileNotFoundError, match="'gone' -> 'private'"):
            await files.rename("gone", "private")
        with pytest.raises(ValueError, match="mode is one of"):
            files.open("private", "wr")

    alone(tmp_path, story)


@pytest.mark.parametrize(
    ("kind", "uses"),
    [
        (
            TypeError,
            [
                lambda files, file: files.utime("f", 1.5, 2),
                lambda files, file: files.chmod("f", "600"),
                lambda files, file: files.chown("f", 1.5, 0),
                lambda files, file: files.truncate("f", 1.5),
                lambda files, file: files.mkdir("d", 0.5),
                lambda files, file: files.open("g", "w", 420.0),
                lambda files, file: file.truncate(1.5),
                lambda files, file: file.read(1.5),
                lambda files, file: file.readline("1"),
                lambda files, file: file.seek(1.5),
                lambda files, file: file.pread(1, 1.5),
                lambda files, file: file.pwrite(b"x", "0"),
            ],
        ),
        (
            OSError,
            [
                lambda files, file: files.truncate("f", -1),
                lambda files, file: file.truncate(-1),
                lambda files, file: file.seek(-1),
                lambda files, file: file.pread(-1, 0),
                lambda files, file: file.pread(1, -1),
                lambda files, file: file.pwrite(b"x", -1),
            ],
        ),
    ],
)
def test_a_wrong_number_is_an_error_of_its_call_alone(tmp_path: Path, kind: type[Exception], uses: list[Any]) -> None:
    """One that the journal could not write would end the filesystem for the whole program."""

    async def story(files: Files) -> None:
        async with files.open("f", "w+") as file:
            await file.write("whole")
            for use in uses:
                with pytest.raises(kind) as caught:
                    await use(files, file)
                assert kind is TypeError or caught.value.errno == errno.EINVAL  # type: ignore[attr-defined]
            await file.fsync()
        assert await files.read("f") == b"whole"
        assert await files.listdir() == ["f"]

    alone(tmp_path, story)


def test_a_lock_makes_the_next_read_a_new_one(tmp_path: Path) -> None:
    async def story(files: Files) -> None:
        async with files.open("count", "w+") as one, files.open("count", "r+") as other:
            await one.write("1 \n2 \n")
            assert await other.readline() == "1 \n"
            await one.seek(3)
            await one.write("20\n")
            await other.flock()
            assert await other.readline() == "20\n"

    alone(tmp_path, story)


def test_tasks_that_share_a_file_write_one_after_another(tmp_path: Path) -> None:
    async def story(files: Files) -> None:
        async with files.open("shared", "w+b") as file:
            await asyncio.gather(*(file.write(bytes([number]) * 5000) for number in range(50)))
            await file.seek(0)
            assert await file.read() == b"".join(bytes([number]) * 5000 for number in range(50))

    alone(tmp_path, story)


def test_a_closed_file_gets_no_lock(tmp_path: Path) -> None:
    """Its other calls are still running when it is closed, as after an `asyncio.gather` in which one has failed."""

    async def story(files: Files) -> None:
        async with files.open("f", "w+b") as other, files.open("f", "r+b") as third:
            await other.flock()
            async with files.open("f", "r+b") as file:
                locking = asyncio.create_task(file.flock())
                cancelled = asyncio.create_task(file.flock())
                await asyncio.sleep(0.01)
                cancelled.cancel()
            await other.unlock()
            await third.flock(wait=False)
            with pytest.raises(ValueError, match="closed"):
                await locking
            with pytest.raises(asyncio.CancelledError):
                await cancelled

    alone(tmp_path, story)


def test_a_lock_is_not_kept_for_a_caller_that_was_cancelled_before_the_answer(tmp_path: Path) -> None:
    """The lease lapses just after the lock was granted, so the answer is held back."""
    leased = True

    async def story(files: Files) -> None:
        nonlocal leased
        async with files.open("f", "w+") as other, files.open("f", "r+") as file:

            async def give_up(*, answered: bool = False) -> None:
                nonlocal leased
                leased = answered
                if answered:
                    await file._turn.acquire()  # another task reads, so this one waits after it has got the lock
                with pytest.raises(TimeoutError):
                    async with asyncio.timeout(0.01):
                        await file.flock()
                leased = True
                if answered:
                    file._turn.release()

            for answered in (False, True):
                await give_up(answered=answered)
                await other.flock()
                await other.unlock()
                await file.flock()
                await give_up(answered=answered)
                assert await outcome(other.flock(wait=False)) == "EAGAIN", "an earlier call had got the lock"
                await file.unlock()
                await other.flock(wait=False)
                await other.unlock()

    alone(tmp_path, story, Gate(lambda: leased, MILLISECOND))


def test_a_file_whose_lock_was_lost_with_its_node_is_closed_without_an_error(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def story(files: Files) -> None:
        filesystem = (await files._source()).filesystem
        release = filesystem.release

        async def lost(*arguments: Any) -> None:
            await release(*arguments)
            raise LockLost("the connection to corrald broke")

        monkeypatch.setattr(filesystem, "release", lost)
        async with files.open("f", "w") as file:
            await file.flock()
        assert file.closed

    alone(tmp_path, story)


@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")  # of coroutines that never began
def test_an_interrupted_thread_leaves_no_lock_on_a_file(tmp_path: Path) -> None:
    loop = LoopThread()

    async def story(files: Files) -> None:
        async with files.open("f", "w") as other:

            async def opened() -> Any:
                return await files.open("f")

            def interrupt_each_step() -> int:
                interrupted = step = left = 0
                with File(loop, loop.call(opened())) as file:
                    while left <= 0:
                        step += 1
                        interrupt = Interrupt(File.flock, step)
                        try:
                            with interrupt:
                                file.flock()
                            file.unlock()  # Python ignores an exception in a callback of a weak reference
                        except Interrupted:
                            interrupted += 1
                        left = interrupt.left
                        loop.call(asyncio.wait_for(other.flock(), 10))
                        loop.call(other.unlock())
                return interrupted

            assert await asyncio.to_thread(interrupt_each_step) > 2

    loop.call(asyncio.wait_for(run(tmp_path, story), 30))
    loop.close()


def test_no_write_ends_after_the_close_of_its_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def story(files: Files) -> None:
        filesystem = (await files._source()).filesystem
        write = filesystem.write

        async def slow(*arguments: Any, **named: Any) -> int:
            await asyncio.sleep(0.01)
            return await write(*arguments, **named)

        async with files.open("f", "w+b") as next_holder:
            monkeypatch.setattr(filesystem, "write", slow)
            file = await files.open("f", "r+b")
            calls = [asyncio.create_task(file.write(data)) for data in (bytes(20 << 20), b"late")]
            await asyncio.sleep(0)
            closing = asyncio.create_task(file.close())
            await asyncio.sleep(0)
            closing.cancel()
            await file.close()
            await next_holder.truncate(0)
            await next_holder.write(b"next")
            for call in calls:
                with pytest.raises(ValueError, match="closed"):
                    await call
            assert await files.read("f") == b"next"

    alone(tmp_path, story)


def test_a_thread_that_waits_for_a_lock_ends_with_its_file(tmp_path: Path) -> None:
    loop = LoopThread()

    async def story(files: Files) -> None:
        async with files.open("f", "w") as other:
            await other.flock()
            file = File(loop, await files.open("f"))
            waiting = asyncio.create_task(asyncio.to_thread(file.flock))
            await asyncio.sleep(0.05)
            assert not waiting.done()
            await asyncio.to_thread(file.close)
            await other.unlock()
            with pytest.raises(ValueError, match="closed"):
                await waiting
            await other.flock(wait=False)

    loop.call(run(tmp_path, story))
    loop.close()


def test_extended_attributes_of_a_file_and_of_a_link_to_it(tmp_path: Path) -> None:
    async def story(files: Files) -> None:
        await files.mkdir("d")
        await files.symlink("d", "link")
        await files.setxattr("link", "user.höst", bytearray(b"one"))
        await files.setxattr("link", b"trusted.own", b"two", follow=False)
        assert (await files.listxattr("d"), await files.getxattr("d", "user.höst")) == (["user.höst"], b"one")
        assert await files.listxattr("link", follow=False) == ["trusted.own"]
        with pytest.raises(FileExistsError, match="'d'"):
            await files.setxattr("d", "user.höst", b"", os.XATTR_CREATE)
        with pytest.raises(TypeError):
            await files.setxattr("d", "user.höst", "text")
        await files.removexattr("d", "user.höst")
        with pytest.raises(OSError, match="no such extended attribute: 'd'"):
            await files.getxattr("d", "user.höst")

    alone(tmp_path, story)


def test_trees_are_copied_and_a_difference_is_found(tmp_path: Path) -> None:
    source = tmp_path / "source"
    (source / "sub" / "empty").mkdir(parents=True)
    for number in range(30):
        (source / "sub" / f"{number}.bin").write_bytes(os.urandom(number * 1000))
    (source / "link").symlink_to("sub/3.bin")
    os.utime(source / "sub", ns=(5, 1_000_000_007))

    async def story(files: Files) -> None:
        here = PlainFiles(Path("/"))
        await files.mkdir("tree")
        assert await copy(here, str(source), files, "tree") == 31
        assert await compare(here, str(source), files, "tree") == 31
        async with files.open("tree/sub/9.bin", os.O_RDWR) as file:
            (last,) = await file.pread(1, 8999)
            await file.pwrite(bytes([last ^ 0xFF]), 8999)
        with pytest.raises(Differs, match=r"9\.bin has other bytes"):
            await compare(here, str(source), files, "tree")
        await files.unlink("tree/sub/9.bin")
        with pytest.raises(Differs, match=r"other names.*9\.bin"):
            await compare(here, str(source), files, "tree")

    alone(tmp_path, story)


def test_no_answer_leaves_while_the_node_may_not_act(tmp_path: Path) -> None:
    may_act = True
    gate = Gate(lambda: may_act, MILLISECOND)

    async def story(files: Files) -> None:
        nonlocal may_act
        async with files.open("f", CREATE) as file:
            may_act = False
            answers = [asyncio.create_task(outcome(work)) for work in (file.pwrite(b"1", 0), files.stat("absent"))]
            await asyncio.sleep(0.05)
            assert not any(answer.done() for answer in answers)
            may_act = True
            assert [await answer for answer in answers] == [1, "ENOENT"]

            may_act = False
            lost = asyncio.create_task(outcome(file.fsync()))
            cancelled = asyncio.create_task(file.fsync())
            await asyncio.sleep(0.01)
            cancelled.cancel()
            with pytest.raises(asyncio.CancelledError):
                await cancelled
            gate.lose("fenced")
            assert await lost == "EIO"
            may_act = True
            assert await outcome(files.listdir()) == "EIO"

    alone(tmp_path, story, gate)
