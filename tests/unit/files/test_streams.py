"""Sequential access behaves like Python's own `open`, with random calls, encodings and line ends."""

import io
import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import IO, Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from corral.base.world import Buffer
from corral.files import streams
from corral.files.modes import flags_of, form
from corral.files.streams import finished, stream, write_lines
from tests.support.forms import sized

CHARACTERS = st.text(st.sampled_from("ab\n\r\n\ré€😀\n"), max_size=12)
STEPS = st.one_of(
    st.tuples(st.just("read"), st.sampled_from([0, 1, 2, 5, -1])),
    st.tuples(st.just("readline"), st.sampled_from([-1, -1, 0, 1, 3])),
    st.tuples(st.just("remember")),
    st.tuples(st.just("return"), st.integers(0, 3)),
    st.tuples(st.just("write"), CHARACTERS),
    st.tuples(st.just("truncate")),
)


class Plain:
    """A source over a file of the operating system."""

    def __init__(self, path: Path, flags: int) -> None:
        self.descriptor = os.open(path, flags & ~os.O_APPEND)

    async def pread(self, size: int, offset: int) -> bytes:
        return os.pread(self.descriptor, size, offset)

    async def pwrite(self, data: Buffer, offset: int) -> int:
        return os.pwrite(self.descriptor, data, offset)

    async def append(self, data: Buffer) -> int:
        return os.pwrite(self.descriptor, data, await self.size())

    async def size(self) -> int:
        return os.fstat(self.descriptor).st_size


class Ours:
    """The calls of an open file, over a file of the operating system."""

    def __init__(self, path: Path, mode: str, **named: Any) -> None:
        self.source = Plain(path, flags_of(mode))
        self.stream = stream(self.source, form(mode, 0o644, **named))

    def __getattr__(self, name: str) -> Callable[..., Any]:
        return lambda *arguments: finished(getattr(self.stream, name)(*arguments))

    def seek(self, offset: int, whence: int = 0) -> int:
        return finished(self.stream.seek(offset, whence))

    def truncate(self, size: int) -> None:
        os.ftruncate(self.source.descriptor, size)

    def flush(self) -> None:
        pass


@contextmanager
def both(directory: Path, content: bytes, mode: str, **named: Any) -> Iterator[tuple[IO[Any], Ours]]:
    for name in ("theirs", "ours"):
        (directory / name).write_bytes(content)
    # Like `open`, but it decodes a few bytes at a time, so that lines and characters are divided at all places.
    with open(directory / "theirs", mode, **named) as theirs:
        ours = Ours(directory / "ours", mode, **named)
        try:
            yield theirs, ours
        finally:
            os.close(ours.source.descriptor)


def play(theirs: Any, ours: Any, steps: list[Any], *, text: bool) -> None:
    remembered = [(0, 0)]
    for step, *arguments in steps:
        if step == "remember":
            remembered.append((theirs.tell(), ours.tell()))
            if not text:
                assert remembered[-1][0] == remembered[-1][1]
        elif step == "return":
            at = remembered[arguments[0] % len(remembered)]
            theirs.seek(at[0])
            ours.seek(at[1])
        elif step == "write":
            data = arguments[0] if text else arguments[0].encode()
            for file in (theirs, ours):
                file.seek(0, 2)
                assert file.write(data) == len(data)
                file.flush()
        elif step == "truncate":
            # In bytes; `open` divides elsewhere when the next character is a "\\r".
            size = remembered[-1][1] % (1 << 64)
            del remembered[1:]
            for file in (theirs, ours):
                file.seek(0)
                file.truncate(size)
        else:
            try:
                expected = getattr(theirs, step)(*arguments)
            except UnicodeError:
                return  # Python's own file forgets the byte order of UTF-16 when it returns to the former end
            assert getattr(ours, step)(*arguments) == expected, (step, arguments)


@pytest.mark.parametrize("ahead", [1, 3, 64 << 10])
@pytest.mark.parametrize("newline", [None, "", "\n", "\r", "\r\n"])
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-32-be"])
def test_text_with_random_calls(
    tmp_path_factory: pytest.TempPathFactory, monkeypatch: Any, encoding: str, newline: str | None, ahead: int
) -> None:
    monkeypatch.setattr(streams, "AHEAD", ahead)

    @settings(max_examples=sized(12, 60), deadline=None)
    @given(CHARACTERS, st.lists(STEPS, max_size=12))
    def story(content: str, steps: list[Any]) -> None:
        named = {"encoding": encoding, "newline": newline}
        with both(directory, content.encode(encoding), "r+", **named) as (theirs, ours):
            play(theirs, ours, steps, text=True)
        assert (directory / "theirs").read_bytes() == (directory / "ours").read_bytes()

    directory = tmp_path_factory.mktemp("story")
    story()


@given(CHARACTERS, st.lists(STEPS, max_size=12))
@settings(max_examples=200, deadline=None)
def test_bytes_with_random_calls(tmp_path_factory: pytest.TempPathFactory, content: str, steps: list[Any]) -> None:
    directory = tmp_path_factory.mktemp("story")
    with both(directory, content.encode(), "rb+") as (theirs, ours):
        play(theirs, ours, steps, text=False)
    assert (directory / "theirs").read_bytes() == (directory / "ours").read_bytes()


@pytest.mark.parametrize("mode", ["a", "a+", "ab", "ab+", "w", "w+b", "r+"])
def test_where_each_mode_begins_and_writes(tmp_path: Path, mode: str) -> None:
    data: Any = b"one\n" if "b" in mode else "one\n"
    with both(tmp_path, b"first\n", mode) as (theirs, ours):
        for file in (theirs, ours):
            if "w" in mode:
                file.truncate(0)
        assert ours.tell() == theirs.tell()
        for file in (theirs, ours):
            file.write(data)
            file.seek(0)
            file.write(data)
            file.flush()
        assert ours.tell() == theirs.tell()
    assert (tmp_path / "ours").read_bytes() == (tmp_path / "theirs").read_bytes()


def test_writes_of_others_are_read_at_the_end_and_after_a_seek(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("one\ntw")
    ours = Ours(tmp_path / "file", "r+")
    assert [ours.readline(-1), ours.readline(-1), ours.readline(-1)] == ["one\n", "tw", ""]
    with open(tmp_path / "file", "a") as other:
        other.write("o\nthree\n")
    assert [ours.readline(-1), ours.tell()] == ["o\n", 8]  # continues where it stopped
    (tmp_path / "file").write_text("1\n2\n")
    assert ours.readline(-1) == "three\n"  # was read ahead
    ours.seek(2)
    assert ours.readline(-1) == "2\n"
    os.close(ours.source.descriptor)


def test_many_lines_are_few_writes(tmp_path: Path) -> None:
    ours = Ours(tmp_path / "file", "w+")
    written = []
    ours.stream.write = (lambda write: lambda data: written.append(len(data)) or write(data))(ours.stream.write)
    finished(write_lines(ours.stream, (f"{number}\n" for number in range(300_000))))
    assert len(written) == 2
    ours.seek(0)
    assert ours.read(-1) == "".join(f"{number}\n" for number in range(300_000))
    os.close(ours.source.descriptor)


@pytest.mark.parametrize(("mode", "encoding"), [("a", "utf-8"), ("a", "utf-16"), ("ab", None)])
def test_no_line_is_divided_between_two_steps(tmp_path: Path, mode: str, encoding: str | None) -> None:
    """Between them another node may append a line. A step has up to 1 MiB of bytes, not of characters."""
    ours = Ours(tmp_path / "file", mode, encoding=encoding, newline=None if encoding is None else "\r\n")
    steps: list[bytes] = []

    async def append(data: Buffer) -> int:
        steps.append(bytes(data))
        return len(data)

    ours.source.append = append  # type: ignore[method-assign]
    lines: list[Any] = [f"{number} {'€' * (number % 100)}\n" for number in range(20_000)]
    finished(write_lines(ours.stream, lines if encoding else [line.encode() for line in lines]))
    assert len(steps) in (3, 4, 5)
    assert all(len(step) <= 1 << 20 for step in steps)
    found = [step.decode(encoding or "utf-8").replace("\r\n", "\n") for step in steps]
    assert all(step.endswith("\n") for step in found)
    assert "".join(found) == "".join(lines)
    os.close(ours.source.descriptor)


@pytest.mark.parametrize("mode", ["r+", "rb+"])
@pytest.mark.parametrize(
    "use",
    [
        lambda file: file.seek(-1),
        lambda file: file.seek(0, 7),
        lambda file: file.write(5),
        lambda file: file.write(b"x" if isinstance(file.read(0), str) else "x"),
    ],
)
def test_wrong_calls_raise_the_same_errors_as_python(tmp_path: Path, mode: str, use: Callable[[Any], object]) -> None:
    with both(tmp_path, b"text", mode) as (theirs, ours):
        with pytest.raises((OSError, ValueError, TypeError)) as expected:
            use(theirs)
        with pytest.raises(expected.type if expected.type is not io.UnsupportedOperation else ValueError):
            use(ours)


def test_bytes_that_are_not_text_are_reported_or_replaced(tmp_path: Path) -> None:
    with both(tmp_path, b"a\xffb", "r", errors="replace") as files:
        assert {file.read(-1) for file in files} == {"a\ufffdb"}
    with both(tmp_path, b"a\xffb", "r") as files:
        for file in files:
            with pytest.raises(UnicodeDecodeError):
                file.read(-1)
