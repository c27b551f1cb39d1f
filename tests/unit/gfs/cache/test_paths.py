"""The path of a file in use, for operators: the one by which the kernel has found it last."""

from corral.api.gfs import ROOT
from tests.support.gfs.mounted import Mounted


def test_a_path_follows_creations_lookups_and_renames() -> None:
    m = Mounted()
    path_of = m.volume.inodes.path_of
    directory = m.mkdir("d")
    file = m.touch("d/file")
    assert [path_of(ino) for ino in (ROOT, directory, file)] == [b"/", b"/d", b"/d/file"]
    m.mv("d", "e")
    assert path_of(file) == b"/e/file"
    m.mv("e/file", "other")
    assert path_of(file) == b"/other"
    m.link("other", "e/second")
    m.ino("e/second")
    assert path_of(file) == b"/e/second"


def test_a_path_is_incomplete_or_missing_when_the_kernel_has_forgotten() -> None:
    m = Mounted()
    directory = m.mkdir("d")
    file = m.touch("d/file")
    m.volume.inodes.drop_lookups(m.volume.kernel.number_of(directory), 1000)
    assert (m.volume.inodes.path_of(file), m.volume.inodes.path_of(directory)) == (b"file", b"")
    assert m.volume.inodes.path_of(10**12) == b""
