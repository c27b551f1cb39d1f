"""A small filesystem with the steps that scripted tests of the repair share."""

from corral.api.gfs import FALLOC_KEEP_SIZE, FALLOC_PUNCH_HOLE
from corral.gfs.tools.fsck.findings import Report
from tests.support.gfs.aged import contents, fallocate
from tests.support.gfs.mounted import Mounted
from tests.support.gfs.world import BLOCK


class Lun(Mounted):
    def __init__(self, journal_blocks: int = 64) -> None:
        super().__init__(4096, journal_blocks=journal_blocks)
        self.touch("log")

    def number(self, path: str) -> int:
        return self.volume.kernel.number_of(self.ino(path))

    def thin(self, path: str, letter: bytes, extents: int) -> int:
        for index in range(extents):
            self.write(path, letter * BLOCK, 2 * index * BLOCK)
        self.remount()
        return self.number(path)

    def leaf(self, path: str, index: int = 0) -> int:
        self.read(path)
        return self.volume.inodes.known(self.ino(path)).extents.root.children[index].number

    def block(self, number: int) -> bytes:
        return bytes(self.disk.content[number * BLOCK : (number + 1) * BLOCK])

    def trim(self, path: str, first: int, count: int) -> None:
        fallocate(self, path, first, count, FALLOC_PUNCH_HOLE | FALLOC_KEEP_SIZE)
        self.sync()

    def forget(self) -> None:
        """Overwrites the old commits in the journal."""
        for index in range(30):
            self.write("log", b"%d" % index)
            self.sync()

    def move_to(self, slot: int) -> None:
        self.run(self.fs.destroy())
        self.mount(slot=slot)

    def harm(self, blocks: dict[int, bytes]) -> None:
        self.run(self.fs.destroy())
        for number, block in blocks.items():
            self.disk.content[number * BLOCK : (number + 1) * BLOCK] = block

    def repaired(self, blocks: dict[int, bytes]) -> tuple[Report, dict[str, bytes]]:
        self.harm(blocks)
        report = self.check(repair=True)
        assert report.repaired, report.findings[-1].message
        self.mount()
        return report, {path: content for path, (_, content) in contents(self).items() if content is not None}


def named(report: Report, code: str) -> set[str]:
    return {each.path for each in report.findings if each.code == code}
