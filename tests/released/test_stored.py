"""A cluster of f6fd770 that lost power starts with this version, in its own directory, and goes on.

Programs and scripts written for f6fd770 run on it.
"""

from collections.abc import Iterator
from pathlib import Path

import pytest

import corral
from tests.released import answers, compare, stored
from tests.released.version import PRESENT, RELEASES

HERE = RELEASES[0].folder
PROGRAMS = sorted((HERE / "programs").glob("*.py"))


@pytest.fixture(scope="module")
def home(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    directory = tmp_path_factory.mktemp("released") / "cluster"
    stored.unpack(RELEASES[0], directory)
    try:
        PRESENT.corral("up", "--dir", directory)
        yield directory
    finally:
        PRESENT.corral("down", "--dir", directory)


def test_a_token_is_larger_than_all_before_the_power_loss(home: Path) -> None:
    before = int((home / "token").read_text())
    socket = home / "node2" / "corrald.sock"
    with corral.sync.connect(socket) as cluster, cluster.lockspace("orders").lock("invoice-42", timeout=30) as held:
        assert held.token > before


def test_every_file_that_was_synced_is_there(home: Path) -> None:
    with corral.sync.open_filesystem(home / "disk.img", home / "node1" / "corrald.sock") as files:
        stored.check(files)
    assert PRESENT.json("gfs", "fsck", home / "disk.img", accept=(0, 1))["findings"] == []


@pytest.mark.parametrize("program", PROGRAMS, ids=lambda program: program.name)
def test_a_released_program_runs(program: Path, home: Path) -> None:
    PRESENT.python(program, home / "disk.img", CORRAL_SOCKET=home / "node1" / "corrald.sock")


def test_every_json_output_has_the_released_fields(home: Path, tmp_path: Path) -> None:
    """Last, because it kills a node."""
    stored.unpack(RELEASES[0], tmp_path)
    known = RELEASES[0].recorded("answers.json")
    present = answers.fsck_answer(PRESENT, tmp_path / "disk.img") | answers.answers(PRESENT, home)
    missing = [
        sentence
        for command in known
        for sentence in compare.fields(f"`corral {command}`", known[command], present[command])
    ]
    assert not missing, "\n".join(missing)
