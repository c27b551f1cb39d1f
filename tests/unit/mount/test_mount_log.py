"""The log of a mount's process."""

import shutil
from errno import ENOSPC
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from corral.mount import control as mounts
from corral.mount import processes
from corral.mount.guardian import Guardian
from corral.real.proc import procfs


def test_a_full_disk_does_not_prevent_a_mount(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """There is no room for a copy of the old log."""

    class Spawned(Exception): ...

    def is_full(*_: Any) -> None:
        raise OSError(ENOSPC, "No space left on device")

    def spawn(*_: Any, **_named: Any) -> None:
        raise Spawned

    monkeypatch.setattr(shutil, "copyfile", is_full)
    monkeypatch.setattr(processes, "spawn", spawn)
    log = tmp_path / "mount.log"
    log.write_text("the reason why the mount before has ended")
    with pytest.raises(Spawned):
        mounts.start_mount("socket", tmp_path / "disk", tmp_path, log=log, pid_file=tmp_path / "pid")
    assert log.read_bytes() == b""


@pytest.mark.parametrize("logged", ["", "first\ncorral: the disk is full\n"])
def test_both_messages_of_a_kill_have_the_last_line_of_the_log(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, logged: str
) -> None:
    (log := tmp_path / "mount.log").write_text(logged)
    ending = "; the last line of its log, which may be older, is: the disk is full" if logged else ""
    killed: Any = SimpleNamespace(pid=7, returncode=-9)
    monkeypatch.setattr(processes, "is_alive", lambda _: False)
    monkeypatch.setattr(processes, "was_killed", lambda _: True)
    monkeypatch.setattr(procfs, "own_log", lambda: str(log))
    with pytest.raises(mounts.StartKilled, match=f"has evicted it, and why{ending}$"):
        mounts._wait_mounted(killed, "", tmp_path, log, print)
    assert Guardian._why_ended(None, killed) == f"its process 7 was killed{ending}"
