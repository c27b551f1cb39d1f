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
from click.testing import CliRunner

import corral
from corral.cli.main import main
from corral.snapshots import directories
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


def test_a_snapshot_that_reaches_its_time_limit_names_the_host_of_the_writers(mounted, monkeypatch):
    def finish_together(*_):
        raise corral.TimedOut("the clone of image has kept writers waiting for 2 s")

    (top := mounted.mount(1) / "slow").mkdir()
    (top / "image").write_bytes(b"1" * MIB)
    monkeypatch.setattr(corral.Clone, "finish_together", finish_together)
    words = "--socket", str(mounted.layout.node(1).socket), "snapshot"
    with (mounted.mount(2) / "slow/image").open("r+b"):
        done = CliRunner().invoke(main, [*words, "create", str(top)])
    assert done.exit_code == 1
    assert "no snapshot; run the command on the host of the writers (the files are open on node2)" in done.stderr
    assert json.loads(command(*words, "list", "--json", "--quick", str(top)).stdout)["snapshots"] == []


def test_a_file_that_is_away_for_a_moment_is_in_the_snapshot(mounted, monkeypatch):
    """The listing has its name, and the file is back when the mount compares the directory with that listing."""

    def lstat(path):
        if path == top / "image" and away:
            raise away.pop()
        return real_lstat(path)

    (top := mounted.mount(1) / "blinking").mkdir()
    (top / "image").write_bytes(b"1")
    (top / "other").write_bytes(b"2")
    subject, real_lstat = directories.subject_of(str(top), {"data": str(mounted.mount(1))}), Path.lstat
    away = [FileNotFoundError()] * 3  # The third inventory is the first one for the hold.
    monkeypatch.setattr(Path, "lstat", lstat)
    try:
        directories.create(subject, "one", None, "", "")
    finally:
        subject.unlock()
    (manifest,) = subject.listing().snapshots
    assert not away
    assert {each.path for each in manifest.items} == {"image", "other"}
