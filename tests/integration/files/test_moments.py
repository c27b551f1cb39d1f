"""The snapshot of a directory has one moment, while programs on two nodes change it (GFS-205)."""

import json
import os
import subprocess
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from itertools import count
from pathlib import Path

import pytest

import corral
from tests.integration.commands import command
from tests.support.forms import sized
from tests.support.real.directio import MIB, PAGE, opened, write_direct
from tests.support.real.stories import Mounted

pytestmark = [pytest.mark.fuse, pytest.mark.root, pytest.mark.slow]

ROUNDS = 30  # The names change once in so many rounds.
WRITTEN = {"a": 1, "below/b": 2, "c": 1}  # Each file has the node of its writer.


@pytest.fixture(scope="module")
def mounted(tmp_path_factory):
    found = Mounted(tmp_path_factory.mktemp("cluster") / "c", nodes=2, size=256 * MIB, detect=5)
    try:
        found.restore()
        yield found
    finally:
        found.end()


def snapshots_of(mounted, name, times=1):
    """Makes snapshots, and returns the files of each by their paths within the directory."""
    words, top = ("--socket", str(mounted.layout.node(1).socket), "snapshot"), mounted.mount(1) / name
    for number in range(times):
        command(*words, "create", str(top), f"s{number}")
    found = json.loads(command(*words, "list", "--json", "--quick", str(top)).stdout)["snapshots"]
    assert [each["consistency"] for each in found] == ["crash"] * times
    return [{os.path.relpath(path, top): Path(clone) for path, clone in each["files"].items()} for each in found]


def test_each_snapshot_is_a_state_that_the_directory_has_had(mounted):
    """Each round writes its number into the files in their order. Some rounds then replace the file `round`."""

    def program():
        paths = [mounted.mount(node) / "busy" / name for name, node in WRITTEN.items()]
        with opened(paths[0], os.O_DIRECT) as a, opened(paths[1], os.O_DIRECT) as b, opened(paths[2], 0) as c:
            for number in count(1):
                for file in (a, b, c):
                    write_direct(file, 0, (b"%d" % number).ljust(PAGE))
                    time.sleep(0.01)
                if number % ROUNDS == 0:
                    place = mounted.mount(number // ROUNDS % 2 + 1) / "busy"
                    (place / "new").write_text(str(number))
                    (place / "new").replace(place / "round")
                if has_ended.is_set():
                    return

    top, has_ended = mounted.mount(1) / "busy", threading.Event()
    (top / "below").mkdir(parents=True)
    for name in (*WRITTEN, "round", *(f"b-{number}" for number in range(10))):
        (top / name).write_bytes(b"0".ljust(MIB))
    with ThreadPoolExecutor() as pool:
        running = pool.submit(program)
        try:
            snapshots = snapshots_of(mounted, "busy", sized(4, 40))
        finally:
            has_ended.set()
        running.result()
    states = [[int(files[name].read_bytes()[:PAGE]) for name in (*WRITTEN, "round")] for files in snapshots]
    assert all(c + 1 >= a >= b >= c >= named >= a - ROUNDS for a, b, c, named in states), states
    assert states[0] != states[-1]


def test_hard_links_empty_files_and_bind_mounts_are_no_changes(mounted):
    (top := mounted.mount(1) / "odd").mkdir()
    (outside := mounted.mount(1) / "outside").mkdir()
    (top / "covered").mkdir()
    (top / "covered/hidden").touch()
    (top / "empty").touch()
    (top / "one").write_bytes(b"1" * MIB)
    (top / "two").hardlink_to(top / "one")
    (outside / "shown").write_bytes(b"2")
    subprocess.run(["mount", "--bind", outside, top / "covered"], check=True)
    try:
        (files,) = snapshots_of(mounted, "odd")
    finally:
        subprocess.run(["umount", top / "covered"], check=True)
    contents = {name: path.read_bytes() for name, path in files.items()}
    assert contents == {"covered/shown": b"2", "empty": b"", "one": b"1" * MIB, "two": b"1" * MIB}


def test_a_program_finishes_its_clones_only_in_the_expected_directory(mounted):
    (top := mounted.mount(1) / "own").mkdir()
    (top / "image").write_bytes(b"1" * MIB)
    with corral.Clone(top / "image", top.parent / "clone") as clone:
        assert corral.Clone.finish_together([clone], {top.stat().st_ino: {}}) is None
        with pytest.raises(corral.ClusterError, match="not finished"):
            clone.keep()
        assert corral.Clone.finish_together([clone], {}) == [(top / "image").stat().st_mtime_ns]
        assert clone.keep() == MIB
    assert (mounted.mount(2) / "clone").read_bytes() == b"1" * MIB
