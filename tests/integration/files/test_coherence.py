"""Operations through the real mounts of three nodes give the results of one machine."""

import mmap
import os
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from random import Random

import pytest

from corral.fuse.negotiation import linux_version
from tests.integration.differential import Differential
from tests.integration.onefile import OneFile
from tests.support.forms import sized
from tests.support.real.stories import Mounted, calm_cluster, until

pytestmark = [pytest.mark.fuse, pytest.mark.root]


@pytest.fixture(scope="module")
def mounted(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Mounted]:
    yield from calm_cluster(tmp_path_factory.mktemp("cluster") / "c")


def test_one_file_is_the_same_through_every_mount_whatever_is_done_to_it(mounted: Mounted) -> None:
    for seed in range(sized(1, 2)):
        OneFile([mounted.mount(node) / f"one{seed}" for node in mounted.config.node_ids], seed).run(sized(3.0, 5.0))


def test_every_call_gives_what_it_gives_on_one_machine(mounted: Mounted, tmp_path: Path) -> None:
    for seed in range(sized(1, 3)):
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


@pytest.mark.parametrize("labels", [[], ["user.label"]], ids=["plain", "with an attribute"])
def test_ls_and_du_leave_a_file_with_its_direct_writer(mounted, labels):
    images = f"images{len(labels)}"
    image = mounted.mount(1) / images / "image"
    image.parent.mkdir()
    file = os.open(image, os.O_CREAT | os.O_RDWR | os.O_DIRECT)
    for label in labels:
        os.setxattr(file, label, b"guest")
    data = mmap.mmap(-1, 1 << 16)
    data.write(b"x" * len(data))

    def watch_a_write():
        """Returns whether the writer has kept all its locks."""
        os.write(file, data)
        written, before = os.fstat(file), demotions(mounted, 1)
        for directory in (mounted.mount(node) / images for node in (2, 3)):
            seen = (directory / "image").stat()
            assert (seen.st_size, seen.st_mtime_ns) == (written.st_size, written.st_mtime_ns), "GFS-46"
            assert os.listxattr(directory / "image") == labels
            assert f" {written.st_size} " in output("ls", "-l", directory)
            assert int(output("du", "-sB1", directory).split()[0]) >= written.st_size
        return demotions(mounted, 1) == before

    def three_in_a_row():
        return all(watch_a_write() for _ in range(3))

    try:
        # The directory is handed over first, and the node also gives up locks for its periodic work.
        until(three_in_a_row, "listings without a hand-over")
        assert (mounted.mount(2) / images / "image").read_bytes() == b"x" * os.fstat(file).st_size
        until(three_in_a_row, "listings without a hand-over, after a read")
    finally:
        os.close(file)


@pytest.mark.parametrize("flag", [os.O_DIRECT, os.O_APPEND], ids=["direct", "append"])
def test_mappings_of_direct_descriptors_agree_with_reads_and_writes(mounted: Mounted, flag: int) -> None:
    page, rng = mmap.PAGESIZE, Random(flag)
    model = bytearray(8 * page)
    paths = [mounted.mount(node) / f"mapped{flag}" for node in mounted.config.node_ids[:2]]
    paths[0].write_bytes(model)
    with ExitStack() as stack:
        fds = [os.open(path, os.O_RDWR | flag) for path in paths]
        for fd in fds:
            stack.callback(os.close, fd)
        if linux_version() < (6, 6):
            with pytest.raises(OSError, match="No such device"):
                mmap.mmap(fds[0], page)
            return
        mappings = [stack.enter_context(mmap.mmap(fd, len(model))) for fd in fds]
        buffer = stack.enter_context(mmap.mmap(-1, page))

        # Another descriptor fills the page, so the store sends no request.
        assert paths[0].read_bytes() == model
        mappings[0][:5] = model[:5] = b"first"
        assert os.preadv(fds[0], [buffer], 0) == page
        assert buffer[:5] == mappings[1][:5] == b"first"

        for step in range(sized(80, 200)):
            node, at, action = rng.randrange(2), rng.randrange(8) * page, rng.randrange(4)
            if action == 0:
                mappings[node][at + step : at + step + 9] = model[at + step : at + step + 9] = rng.randbytes(9)
            elif action == 1:
                assert mappings[node][at : at + page] == model[at : at + page], step
            elif action == 2:
                assert os.preadv(fds[node], [buffer], at) == page
                assert buffer[:] == model[at : at + page], step
            else:
                at = len(model) if flag == os.O_APPEND else at
                buffer[:] = model[at : at + page] = rng.randbytes(page)
                assert os.pwrite(fds[node], buffer, at) == page
    assert [path.read_bytes() for path in paths] == [model, model]
