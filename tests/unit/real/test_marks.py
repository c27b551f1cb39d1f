"""The marks of processes on their disks, as /proc/locks shows them."""

import os
from pathlib import Path

import pytest

from corral.real.disk import claim, marks
from corral.real.proc.process import start_time


@pytest.mark.parametrize("take", [claim.share, claim.own])
def test_a_mark_lasts_as_long_as_the_open_file(tmp_path: Path, take) -> None:
    mine = marks.byte_of(os.getpid(), start_time(os.getpid()) or 0)
    fd = os.open(tmp_path / "disk.img", os.O_RDWR | os.O_CREAT)
    line = f":{os.fstat(fd).st_ino} {mine} "
    take(fd, "disk.img")
    other = os.dup(fd)
    os.close(fd)
    assert mine in marks.held()
    os.close(other)
    assert line not in Path("/proc/locks").read_text()


def test_a_line_that_some_passes_skip_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    byte = marks.byte_of(77, 5)
    mark = f"2: OFDLCK ADVISORY  READ -1 fe:00:12 {byte} {byte}\n".encode()
    passes = iter([b"1: POSIX one\n", b"1: POSIX two\n", mark, b"", b""])
    monkeypatch.setattr(marks, "_read_table", lambda size: next(passes))
    assert marks.held() == {byte}


def test_the_last_byte_can_be_locked() -> None:
    assert claim.CLAIMED < marks.byte_of(0, 0) < marks.byte_of(2**22 - 1, 2**39 - 1) < 2**63
