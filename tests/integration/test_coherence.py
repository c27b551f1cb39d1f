"""Operations through the real mounts of three nodes give the results of one machine."""

import mmap
import os
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.integration.differential import Differential
from tests.integration.fuse_support import needs_fuse
from tests.integration.onefile import OneFile
from tests.support.real.stories import Mounted, calm_cluster, until

pytestmark = [*needs_fuse, pytest.mark.root]


@pytest.fixture(scope="module")
def mounted(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Mounted]:
    yield from calm_cluster(tmp_path_factory.mktemp("cluster") / "c")


def test_one_file_is_the_same_through_every_mount_whatever_is_done_to_it(mounted: Mounted) -> None:
    for seed in range(2):
        OneFile([mounted.mount(node) / f"one{seed}" for node in mounted.config.node_ids], seed).run(5.0)


def test_every_call_gives_what_it_gives_on_one_machine(mounted: Mounted, tmp_path: Path) -> None:
    for seed in range(3):
        (here := tmp_path / f"here{seed}").mkdir()
        mounts = [mounted.mount(node) / f"same{seed}" for node in mounted.config.node_ids]
        mounts[0].mkdir()
        Differential(here, mounts, seed).run(300)


def output(*argv):
    return subprocess.run(argv, check=True, capture_output=True, text=True, timeout=60).stdout


def demotions(mounted, node):
    (glocks,) = (
        figures["glock"]
        for participant in mounted.ask(node, "figures")
        for figures in participant["figures"].values()
        if "glock" in figures
    )
    return glocks["demotions"]


def test_ls_and_du_leave_a_file_with_its_direct_writer(mounted):
    image = mounted.mount(1) / "images/image"
    image.parent.mkdir()
    file = os.open(image, os.O_CREAT | os.O_RDWR | os.O_DIRECT)
    data = mmap.mmap(-1, 1 << 16)
    data.write(b"x" * len(data))

    def watch_a_write():
        """Returns whether the writer has kept all its locks."""
        os.write(file, data)
        written, before = os.fstat(file), demotions(mounted, 1)
        for directory in (mounted.mount(node) / "images" for node in (2, 3)):
            seen = (directory / "image").stat()
            assert (seen.st_size, seen.st_mtime_ns) == (written.st_size, written.st_mtime_ns), "GFS-46"
            assert f" {written.st_size} " in output("ls", "-l", directory)
            assert int(output("du", "-sB1", directory).split()[0]) >= written.st_size
        return demotions(mounted, 1) == before

    def three_in_a_row():
        return all(watch_a_write() for _ in range(3))

    try:
        # The directory is handed over first, and the node also gives up locks for its periodic work.
        until(three_in_a_row, "listings without a hand-over")
        assert (mounted.mount(2) / "images/image").read_bytes() == b"x" * os.fstat(file).st_size
        until(three_in_a_row, "listings without a hand-over, after a read")
    finally:
        os.close(file)
