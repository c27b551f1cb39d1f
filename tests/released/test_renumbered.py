"""The repair of 0.3.0 can give a file a new formal number, and leaves the old one in its extent nodes."""

from pathlib import Path

import pytest

from corral.gfs.disk import format as fmt
from tests.released.version import V0_3
from tests.support.gfs.aged import contents
from tests.support.gfs.mounted import Mounted
from tests.support.gfs.wrecks import opened


@pytest.mark.slow
def test_a_file_that_a_release_has_renumbered_stays_whole(tmp_path: Path) -> None:
    m, disk = Mounted(4096, journal_blocks=64), tmp_path / "disk"
    number = m.volume.kernel.number_of(m.touch("image"))
    m.fs.creation.next_formal -= 1
    m.touch("with the same formal number")
    for index in range(fmt.ROOT_ITEMS + 1):
        m.write("image", b"A" * fmt.BLOCK, 2 * index * fmt.BLOCK)
    content = m.read("image")
    m.run(m.fs.destroy())
    disk.write_bytes(m.disk.content)
    report = V0_3.version().json("gfs", "fsck", "--repair", "--undo", tmp_path / "undo", disk)
    assert ("formal number", "/image") in [(each["code"], each["path"]) for each in report["findings"]]

    m = opened(disk.read_bytes())
    assert m.check().findings == []
    m.mount()
    assert m.read("image") == content

    m = opened(disk.read_bytes())
    m.ruin(number)
    assert m.check(repair=True).repaired
    m.mount()
    assert contents(m)[f"/lost+found/#{number}"] == (number, content)
