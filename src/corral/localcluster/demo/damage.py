"""The steps of `corral demo --damage`: blocks of the disk are destroyed under three nodes, and then another program
formats it. The operator's commands find the damage, repair it, and take the repair back."""

import asyncio
import hashlib
import json
import os
import shutil
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from random import Random
from typing import Any, Final, NamedTuple, final

from corral.gfs.cache.inode import Inode
from corral.gfs.disk.format import BLOCK
from corral.gfs.locking.glock import INODE, Glock
from corral.localcluster.cluster import LocalCluster
from corral.localcluster.demo.checks import Failed
from corral.localcluster.demo.load import Load
from corral.localcluster.demo.reach import Mounted
from corral.localcluster.layout import Layout, make

NODES: Final = (1, 2, 3)
DISK_SIZE: Final = 512 << 20
DESTROYED: Final = 3  # inodes
COMMAND_SECONDS: Final = 300.0
STEPS: Final = 6


class Known(NamedTuple):
    digest: bytes
    inode: int


def find_mkfs() -> str | None:
    return shutil.which("mkfs.ext4", path=f"{os.environ.get('PATH', '')}:/usr/sbin:/sbin")


def _digest(path: Path) -> bytes:
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").digest()


@final
class DamageDemo:
    def __init__(
        self, directory: Path, show: Callable[[str, str], None], tell: Callable[[str], None], *, quick: bool
    ) -> None:
        self._directory: Final = directory
        self._layout: Final = Layout(directory / "cluster")
        self._show = show
        self._tell = tell
        self._count: Final = 20 if quick else 100  # files of each node
        self._files: Final[dict[str, Known]] = {}

    def run(self) -> None:
        """Raises Failed or ClusterError with the cause."""
        began = time.monotonic()
        self._step(1, "start three nodes, and write files on each")
        cluster = LocalCluster(self._layout, make(self._layout, len(NODES)), self._tell)
        reach = Mounted(cluster)
        cluster.up()
        reach.prepare(DISK_SIZE)
        self._write()
        for node in NODES:  # A node that has a block in memory would write it again.
            reach.leave(node)
        cluster.mount_all(DISK_SIZE)
        with closing(load := Load(self._layout, reach, NODES[0])):
            for node in NODES:
                load.start(node)
            self._scrub(load)
            self._row("acknowledged and found", load.check(NODES[0], self._directory / "found"))
        self._step(4, "stop the cluster, and run mkfs.ext4 over its disk")
        for node in NODES:
            reach.leave(node)
        cluster.down()
        intact = self._format()
        self._repair()
        self._step(6, "start the cluster, and compare the files")
        cluster.up()
        cluster.mounts.mount(NODES[0])
        self._compare(intact)
        reach.leave(NODES[0])
        self._row("fsck", cluster.fsck())
        cluster.down()
        self._row("total time", f"{time.monotonic() - began:.1f} s")

    def _mountpoint(self, node: int) -> Path:
        return self._layout.node(node).mount

    def _write(self) -> None:
        rng = Random(1)
        for node in NODES:
            for index in range(self._count):
                name = f"guests/{node}{index // 10}/disk{index}.raw"
                path = self._mountpoint(node) / name
                path.parent.mkdir(parents=True, exist_ok=True)
                path.write_bytes(content := rng.randbytes(rng.choice([100, 20_000, 400_000])))
                self._files[name] = Known(hashlib.sha256(content).digest(), path.stat().st_ino)

    def _scrub(self, load: Load) -> None:
        self._step(2, f"destroy the inodes of {DESTROYED} files, while an application works on every node")
        victims = sorted(Random(2).sample(sorted(self._files), DESTROYED))
        with self._layout.disk.open("r+b", buffering=0) as disk:
            for name in victims:
                os.pwrite(disk.fileno(), os.urandom(BLOCK), self._files[name].inode * BLOCK)
            os.fsync(disk.fileno())
        self._step(3, "scrub the filesystem, and read all other files")
        top = self._mountpoint(NODES[1])
        report = self._corral("scrub", str(top), "--rate=20000", "--json", status=4)
        named = sorted({each["path"] or "a block without a file" for each in report["findings"]})
        if named != [str(top / name) for name in victims]:
            raise Failed(f"the scrub has named {named} instead of {victims}")
        self._row("corral gfs scrub", f"damaged: {', '.join(victims)}")
        for name, known in self._files.items():
            if name not in victims and _digest(self._mountpoint(NODES[2]) / name) != known.digest:
                raise Failed(f"{name} has changed, although it was not damaged")
        load.goes_on()
        self._row("other files", f"{len(self._files) - DESTROYED} are right, and no application got an error")
        for name in victims:
            del self._files[name]

    def _format(self) -> list[str]:
        """Formats the disk, and returns the files whose own blocks it has left as they were."""
        with self._layout.disk.open("rb", buffering=0) as disk:

            def read(numbers: list[int]) -> bytes:
                return b"".join(os.pread(disk.fileno(), BLOCK, number * BLOCK) for number in numbers)

            async def blocks_of(number: int) -> list[int]:
                async def one(at: int) -> bytearray:
                    return bytearray(read([at]))

                inode = Inode(number, Glock(INODE, number))
                await inode.load(await one(number), one, DISK_SIZE // BLOCK)
                extents = [] if inode.extents is None else inode.extents.written()
                return [number, *(at for _, first, count in extents for at in range(first, first + count))]

            blocks = {name: asyncio.run(blocks_of(known.inode)) for name, known in self._files.items()}
            before = {name: hashlib.sha256(read(numbers)).digest() for name, numbers in blocks.items()}
            command = [find_mkfs() or "mkfs.ext4", "-q", "-F", "-E", "nodiscard", str(self._layout.disk)]
            subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, timeout=COMMAND_SECONDS, check=True)
            intact = [name for name in blocks if hashlib.sha256(read(blocks[name])).digest() == before[name]]
        self._row("mkfs.ext4", f"has left the blocks of {len(intact)} of {len(blocks)} files")
        return intact

    def _repair(self) -> None:
        self._step(5, "preview a repair, run it, take it back, and run it again")
        disk, undo = str(self._layout.disk), self._directory / "first.undo"
        damaged = _digest(self._layout.disk)
        preview = self._corral("fsck", disk, "--json", status=1)
        outcome = f"{preview['inodes']} inodes, {preview['lost_and_found']} of them in lost+found"
        self._row("corral gfs fsck", f"a repair would keep {outcome}; {preview['losses']} losses")
        repaired = self._corral("fsck", "--repair", f"--undo={undo}", disk, "--json")
        if [each["message"] for each in repaired["findings"]] != [each["message"] for each in preview["findings"]]:
            raise Failed("the repair has other findings than its preview")
        self._row("corral gfs fsck --repair", f"{repaired['found']} findings; undo file of {undo.stat().st_size} bytes")
        self._corral("undo-repair", disk, str(undo))
        if _digest(self._layout.disk) != damaged:
            raise Failed("the disk differs from the damaged one after the undo")
        self._row("corral gfs undo-repair", "the damaged disk is back, bit for bit")
        self._corral("fsck", "--repair", f"--undo={self._directory / 'second.undo'}", disk, "--json")

    def _compare(self, intact: list[str]) -> None:
        top = self._mountpoint(NODES[0])
        found = {path.stat().st_ino: path for path in top.rglob("*") if path.is_file()}
        for name in intact:
            path = found.get(self._files[name].inode)
            if path is None or _digest(path) != self._files[name].digest:
                raise Failed(f"{name} has not come back, although its blocks are intact")
        in_place = sum(found[self._files[name].inode] == top / name for name in intact)
        self._row("files after the repair", f"{len(intact)} of {len(intact)} are right, {in_place} under their paths")

    def _corral(self, *words: str, status: int = 0) -> Any:
        """Runs a command of `corral gfs`, which must end with this status. Returns its JSON, if it prints that."""
        argv = [sys.executable, "-m", "corral.cli.main", "gfs", *words]
        done = subprocess.run(argv, capture_output=True, text=True, timeout=COMMAND_SECONDS, check=False)
        if done.returncode != status or ("--json" in words and not done.stdout):
            reason = " ".join(done.stderr.split())
            raise Failed(f"`corral gfs {words[0]}` has ended with status {done.returncode}: {reason}")
        return json.loads(done.stdout) if "--json" in words else None

    def _step(self, number: int, what: str) -> None:
        self._tell(f"[{number}/{STEPS}] {what}")

    def _row(self, what: str, result: str) -> None:
        self._show(what, result)
        self._tell(f"      {what}: {result}")
