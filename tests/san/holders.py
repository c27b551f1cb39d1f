"""Programs and bind mounts that use a mount point from before a restart or a failure until after it."""

import contextlib
import time
from collections.abc import Iterator
from typing import Final, Self

from tests.san.stage import Stage
from tests.support.san.guest.holder import content
from tests.support.san.rig import on_each, wait_for
from tests.support.san.writers import mountpoint

BOUND: Final = "/run/bound"
ATTEMPTS: Final = 4  # These use the open file twice, and a new one twice.


class Holder:
    """Runs guest/holder.py on a node, with a new file unless `path` names one."""

    def __init__(self, stage: Stage, node: int, path: str = "") -> None:
        self.rig = stage.rig
        self.node = node
        name = f"holder.{time.time_ns()}"
        self.path = path or f"{mountpoint(1)}/n{node}/{name}"
        self.report = self.rig.directory / name
        self.report.touch()
        program = f"/usr/bin/python3 -I -S /etc/rig/holder.py {self.path} /rig/{name}"
        self.pid = int(self.rig.run(node, f"{program} >> /rig/{name} 2>&1 & echo $!"))

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.rig.attempt(self.node, f"grep -q {self.report.name} /proc/{self.pid}/cmdline && kill -9 {self.pid}")

    def lines(self) -> list[str]:
        return self.report.read_text().split("\n")[:-1]

    def acknowledged(self) -> list[int]:
        return [int(line) for line in self.lines() if line.isdigit()]

    def errors(self) -> list[str]:
        return [line for line in self.lines() if not line.isdigit()]

    def wait_working(self) -> None:
        wanted = len(self.lines()) + 2
        wait_for(f"records of the holder on node {self.node}", lambda: self.errors() or len(self.lines()) >= wanted)
        assert not self.errors(), f"the holder on node {self.node} got {self.errors()}, and should only have paused"

    def wait_waiting(self) -> None:
        """Waits until the program is in flock(2)."""
        waits = f"grep -q fuse_file_flock /proc/{self.pid}/stack"
        wait_for("the wait for the lock", lambda: self.lines() or self.rig.attempt(self.node, waits).status == 0)
        assert self.lines() == []

    def expect_barred(self) -> None:
        """Checks that all attempts since the first error have failed with EIO, and that further ones do."""
        wanted = len(self.lines()) + ATTEMPTS
        wait_for(f"attempts of the holder on node {self.node}", lambda: len(self.lines()) >= wanted)
        lines = self.lines()
        assert set(lines[-ATTEMPTS:]) == {"EIO"}, lines
        assert set(lines[lines.index(self.errors()[0]) :]) == {"EIO"}, lines

    def stop(self) -> None:
        self.report.with_name(f"{self.report.name}.stop").touch()
        runs = f"grep -q {self.report.name} /proc/{self.pid}/cmdline"
        wait_for("the end of the holder", lambda: self.rig.attempt(self.node, runs).status != 0)
        assert not self.errors()

    def check_kept(self, reader: int) -> None:
        """Checks that a new process on that node finds each acknowledged record at its place."""
        numbers = self.acknowledged()
        assert numbers == list(range(len(numbers))), "the open file has lost its position"
        expected = b"".join(map(content, numbers)).decode()
        assert self.rig.run(reader, f"head --bytes {len(expected)} {self.path}") == expected


@contextlib.contextmanager
def mount_point_stays(stage: Stage) -> Iterator[None]:
    """Checks that a new process can write through an old bind mount on each node. A new mount would leave that dead."""
    rig = stage.rig
    rig.run_on_nodes(f"mkdir -p {BOUND}; mount --bind {mountpoint(1)} {BOUND}")
    try:
        yield
        write = f"dd if=/dev/zero of={BOUND}/n{{}}/bound count=1 conv=fsync status=none"
        on_each(stage.nodes, lambda node: rig.run(node, write.format(node)))
    finally:
        on_each(stage.nodes, lambda node: rig.attempt(node, f"umount --lazy --no-canonicalize {BOUND}"))
