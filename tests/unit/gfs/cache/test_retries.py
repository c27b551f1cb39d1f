"""open() with O_CREAT beside another node that creates and removes the same name: the kernel tries it twice."""

import pytest

from corral.api.gfs import O_EXCL, ROOT, Caller
from corral.gfs.ops.kernel.retries import RETRY_MAX
from tests.unit.gfs.pair import O_RDWR, Pair

ME, OTHER = Caller(0, 0, 1), Caller(0, 0, 2)


def met_and_removed(flags):
    pair = Pair()
    ino = pair.run(pair.two.mknod(ROOT, b"file", 0o100644, 0, ME)).ino
    with pytest.raises(FileExistsError):
        pair.run(pair.one.create(ROOT, b"file", 0o644, flags, ME))
    pair.two.forget(ino, 1)
    pair.run(pair.two.unlink(ROOT, b"file", ME))
    return pair, ino


def test_the_second_attempt_opens_the_file_that_the_first_has_met():
    pair, ino = met_and_removed(O_RDWR)
    with pytest.raises(FileNotFoundError):
        pair.run(pair.one.lookup(ROOT, b"file", OTHER))
    assert pair.run(pair.one.lookup(ROOT, b"file", ME)).ino == ino
    pair.run(pair.one.open(ino, O_RDWR, ME))
    with pytest.raises(FileNotFoundError):
        pair.run(pair.one.lookup(ROOT, b"file", ME))


def test_an_exclusive_open_has_no_second_attempt():
    pair, _ = met_and_removed(O_RDWR | O_EXCL)
    with pytest.raises(FileNotFoundError):
        pair.run(pair.one.lookup(ROOT, b"file", ME))


def test_the_file_is_freed_if_the_second_attempt_does_not_come():
    pair, _ = met_and_removed(O_RDWR)
    pair.run(pair.world.sleep_until(pair.world.now() + 2 * RETRY_MAX))
    assert not pair.one.names.retries.expected, "each lookup would look there"
    assert pair.one.volume.counts["reclaimed"] + pair.two.volume.counts["reclaimed"] == 1
