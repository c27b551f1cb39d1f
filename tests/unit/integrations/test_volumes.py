"""Buffered files of the fsspec protocol: interrupted writes, and a close after errors."""

import asyncio
import io
from collections.abc import Iterator
from contextlib import suppress
from types import SimpleNamespace
from typing import Any

import pytest

from corral.files import File as AsyncFile
from corral.files.modes import form
from corral.integrations.volumes import RawFile, Volume, Volumes
from corral.sync import File
from corral.sync.loop import LoopThread
from tests.support.real.interrupts import Interrupt, Interrupted


class Memory:
    """An open file whose content is `content`. Its writes take a moment."""

    closed = False

    def __init__(self) -> None:
        self.content = bytearray()

    async def append(self, data: bytes) -> int:
        return await self.pwrite(data, len(self.content))

    async def pwrite(self, data: bytes, offset: int) -> int:
        await asyncio.sleep(0.0001)
        self.content[offset : offset + len(data)] = data
        return len(data)

    async def pread(self, size: int, offset: int) -> bytes:
        return bytes(self.content[offset : offset + size])

    async def stat(self) -> Any:
        return SimpleNamespace(size=len(self.content))

    async def fsync(self) -> None: ...
    async def close(self) -> None: ...
    def allows(self, _access: int) -> bool:
        return True


@pytest.fixture
def loop() -> Iterator[LoopThread]:
    loop = LoopThread()
    yield loop
    loop.close()


def raw(loop: LoopThread, memory: Any, mode: str, buffer: int) -> RawFile:
    return RawFile(File(loop, AsyncFile(memory, form(mode, 0o644, None, None, None), "f")), buffer)


@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")  # of coroutines that never began
@pytest.mark.parametrize("function", [RawFile.write, LoopThread.call])
@pytest.mark.parametrize("mode", ["ab", "wb", "a+b"])
def test_an_interrupted_write_reaches_the_file_once(loop: LoopThread, mode: str, function: Any) -> None:
    for step in range(1, 200):
        memory = Memory()
        kind = io.BufferedRandom if "+" in mode else io.BufferedWriter
        file = kind(raw(loop, memory, mode, 8), 8)
        file.write(b"one\n")
        interrupt = Interrupt(function, step)
        with suppress(Interrupted), interrupt:
            file.flush()
        file.write(b"two\n")
        file.close()
        assert memory.content == b"one\ntwo\n", step
        if interrupt.left > 0:
            break
    assert 5 < step < 200


@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")
def test_data_that_the_buffer_does_not_keep_is_not_taken_for_a_repetition(loop: LoopThread) -> None:
    """Data larger than the buffer is written directly."""
    found = set()
    for step in range(1, 20):
        memory = Memory()
        file = io.BufferedWriter(raw(loop, memory, "ab", 2), 2)
        with suppress(Interrupted), Interrupt(LoopThread.call, step):
            file.write(b"one\n")
        loop.call(asyncio.sleep(0.001))
        before = bytes(memory.content)
        file.write(b"one\n")
        file.close()
        assert memory.content == before + b"one\n", step
        found.add(before)
    assert found == {b"", b"one\n"}


def test_a_signal_handler_closes_while_its_thread_opens_a_filesystem(monkeypatch: pytest.MonkeyPatch) -> None:
    opened = Volumes()

    def opening(*_: object, **_options: object) -> Any:
        opened.close("device", "socket")  # as a handler would at this moment
        raise Interrupted

    monkeypatch.setattr("corral.integrations.volumes.open_filesystem", opening)
    with pytest.raises(Interrupted):
        opened.get("device", "socket")


def test_one_failed_flush_does_not_keep_the_others_from_the_disk(loop: LoopThread) -> None:
    class Full(Memory):
        async def pwrite(self, data: bytes, offset: int) -> int:
            raise OSError(28, "no space left")

    closed: list[bool] = []
    volume = Volume(SimpleNamespace(close=lambda: closed.append(True)))  # type: ignore[arg-type]
    memories = [Memory(), Full(), Memory(), Full(), Memory()]
    files = [io.BufferedWriter(raw(loop, memory, "wb", 8), 8) for memory in memories]
    for file in files:
        file.write(b"words")
        volume._writing.add(file)
    with pytest.raises(OSError, match="no space left"):
        volume.close()
    assert [bytes(memory.content) for memory in memories] == [b"words", b"", b"words", b"", b"words"]
    assert closed == [True]
    for file in files:
        with suppress(OSError):
            file.close()
