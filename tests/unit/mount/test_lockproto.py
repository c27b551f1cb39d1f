"""The mount option `lockproto`, and what the filesystem does without."""

from pathlib import Path

import pytest

from corral.api.lockproto import Gives, gives_of
from corral.base.errors import ClusterError
from corral.gfs.locking.features import BLOCKS, RANGES, SUPPORTED
from corral.gfs.needs import features_with, no_record_locks
from corral.mount.options import parse
from corral.mount.standalone import is_standalone


def test_the_last_name_applies_and_only_the_default_is_not_written() -> None:
    options = parse(["lockproto=lock_nolock,ro", "lockproto=lock_libdlm"])
    assert options.lockproto == "lock_libdlm"
    assert parse([str(options)]) == options
    assert "lockproto" not in str(parse(["lockproto=lock_dlm"]))


@pytest.mark.parametrize("name", ["", "a b", "a/b", "ä", "x" * 65])
def test_a_text_that_is_no_name_is_refused(name: str) -> None:
    with pytest.raises(ClusterError, match="takes a name that `corral providers` lists"):
        parse([f"lockproto={name}"], sloppy=True)


def test_only_a_lock_manager_that_is_not_shared_needs_no_cluster(tmp_path: Path) -> None:
    image = tmp_path / "image"
    image.touch()
    names = ("lock_dlm", "lock_libdlm", "lock_nolock")
    assert [is_standalone(str(image), parse([f"lockproto={name}"])) for name in names] == [False, False, True]


@pytest.mark.parametrize(
    ("gives", "lacks", "has_records"),
    [
        (gives_of("lock_dlm"), set(), True),
        (gives_of("lock_libdlm"), {BLOCKS, RANGES}, False),
        (Gives(4096, keeps_locks=True, queries=True), {BLOCKS, RANGES}, True),
        (Gives(4096, keeps_locks=True, ranges=True, tokens=True), {RANGES}, False),
    ],
)
def test_the_features_follow_from_the_guarantees(gives: Gives, lacks: set[str], has_records: bool) -> None:
    assert set(SUPPORTED) - set(features_with(gives)) == lacks
    assert bool(no_record_locks("lock_some", gives)) != has_records
