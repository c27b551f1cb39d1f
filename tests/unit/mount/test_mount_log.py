"""The log of a mount's process."""

import shutil
from errno import ENOSPC
from pathlib import Path
from typing import Any

import pytest

from corral.mount import control as mounts
from corral.mount import processes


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
