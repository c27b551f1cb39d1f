"""GFS-20 on real mounts: a path through a much used directory follows each change of another node at once."""

import os
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.real.stories import Mounted

pytestmark = [pytest.mark.fuse, pytest.mark.root]

ROUNDS = 8  # the change must be quicker than the validity of the name, which it is not always


def sites(mounted: Mounted, name: str) -> Iterator[tuple[Path, Path]]:
    """One directory on two nodes. The second node has just used the name `current` in it."""
    for number in range(ROUNDS):
        here, there = (mounted.mount(node) / f"{name}{number}" for node in (1, 2))
        for release in ("current", "next"):
            (here / release).mkdir(parents=True)
            (here / release / "mark").write_text(release)
        for _ in range(10):
            assert (there / "current/mark").read_text() == "current"
        yield here, there


def test_a_path_leads_to_the_directory_that_has_its_name_now(mounted: Mounted) -> None:
    for here, there in sites(mounted, "replaced"):
        (here / "current").rename(here / "old")
        (here / "next").rename(here / "current")
        assert (there / "current/mark").read_text() == "next"


def test_an_old_name_leads_nowhere_also_from_an_open_directory(mounted: Mounted) -> None:
    for here, there in sites(mounted, "moved"):
        site = os.open(there, os.O_PATH)
        try:
            (here / "current").rename(here / "old")
            with pytest.raises(FileNotFoundError):
                os.stat("current/mark", dir_fd=site)
        finally:
            os.close(site)


def test_a_working_directory_stays_when_another_node_renames_it(mounted: Mounted) -> None:
    """The last request of the process asks for the directory itself."""
    for here, there in sites(mounted, "entered"):
        time.sleep(0.03)  # so that the kernel asks again
        with subprocess.Popen(["cat"], cwd=there / "current", stdin=subprocess.PIPE) as process:
            (here / "current").rename(here / "old")
            assert sorted(os.listdir(there)) == ["next", "old"]
            assert not os.readlink(f"/proc/{process.pid}/cwd").endswith("(deleted)")
