"""A journal without a filesystem, whose blocks each have one number."""

from typing import Any

from corral.gfs.disk import format as fmt
from corral.gfs.disk.device import Device
from corral.gfs.disk.meta import Meta
from corral.gfs.journal.journal import Journal
from corral.gfs.journal.replay import clean_header, scan
from corral.gfs.journal.ring import Ring
from corral.gfs.locking.glock import INODE, Glock
from tests.support.gfs.world import MemoryDisk, World

UUID = b"0123456789abcdef"
BLOCK = fmt.BLOCK


class Cell(Meta):
    """A block with one number in it."""

    __slots__ = ("value",)

    kind = fmt.LEAF

    def __init__(self, number: int, glock: Glock) -> None:
        super().__init__(number, glock)
        self.value = 0

    def pack(self) -> bytearray:
        block = bytearray(BLOCK)
        block[64:72] = self.value.to_bytes(8, "little")
        return block


class Data:
    """Stands in for the file data of a mount, of which none is dirty."""

    def __init__(self) -> None:
        self.taken = 0

    def take(self) -> list[Any]:
        self.taken += 1
        return []

    def taken_ended(self, error: OSError | None = None) -> None:
        return

    async def write_all(self) -> None:
        raise AssertionError("`take` has already returned everything")


class Bench:
    """A journal in two pieces at the end of a small disk; metadata blocks from 100 on."""

    def __init__(self, blocks: int = 64) -> None:
        self.world = World()
        self.disk = MemoryDisk(self.world, 600)
        self.device = Device(self.world, self.disk)  # type: ignore[arg-type]
        self.ring = Ring([(0, 500, blocks // 2), (blocks // 2, 540, blocks - blocks // 2)])
        self.glock = Glock(INODE, 1)
        self.cells = {number: Cell(number, self.glock) for number in range(100, 140)}
        self.data = Data()
        self.failures: list[str] = []
        header = clean_header(self.ring, 0, UUID, 0, 1, 0)
        self.run(self.device.write(self.ring.address(0), [header]))
        self.journal = self.open()

    def open(self) -> Journal:
        state = self.run(scan(self.device, self.ring, 0, UUID))

        return Journal(
            self.world,  # type: ignore[arg-type]
            self.device,
            self.ring,
            slot=0,
            uuid=UUID,
            sequence=state.next_sequence,
            position=state.next_position,
            data=self.data,
            begun=lambda: None,
            failed=self.failures.append,
        )

    def run(self, coroutine):  # type: ignore[no-untyped-def]
        return self.world.run(coroutine)

    def set(self, number: int, value: int) -> None:
        self.cells[number].value = value
        self.journal.add(self.cells[number])

    def commit(self) -> None:
        self.run(self.journal.commit())

    def on_disk(self, number: int) -> int:
        return int.from_bytes(self.disk.content[number * BLOCK + 64 : number * BLOCK + 72], "little")

    def replay(self) -> dict[int, int]:
        """The values that a replay would write, by block."""
        state = self.run(scan(self.device, self.ring, 0, UUID))
        return {number: int.from_bytes(image[64:72], "little") for number, image in state.images.items()}
