"""Extended attributes, ACLs, long links, temporary files and whiteouts against a model (GFS-58).

Three mounts take turns with random operations in two directories, and each sees what the model has. Then one mount runs
another story, and the power fails before each of its flushes: the disk must show the state after some operation, not
older than the last sync, and fsck must find nothing.
"""

import struct
from random import Random
from stat import S_IFCHR, S_IFDIR, S_IFLNK, S_IFMT, S_IFREG, S_ISLNK
from typing import Any, NamedTuple

from corral.api.gfs import RENAME_WHITEOUT, ROOT, Caller, Changes
from corral.gfs.filesystem import GfsFilesystem
from corral.gfs.mount import mount
from corral.gfs.tools.fsck import check as fsck
from tests.support.engines.gfs.crash import ViolationError, crash_image, forget_removed
from tests.support.engines.gfs.nodes import BLOCKS, Cluster, cluster_of
from tests.support.engines.notation import Story
from tests.support.gfs.acls import ACCESS, DEFAULT, acl_of
from tests.support.gfs.world import MemoryDisk, World

ME = Caller(1000, 1000, 1, 0o027)
SUPERUSER = Caller(0, 0, 1)
DIRECTORIES = (b"one", b"two")
NAMES = (b"user.a", b"user.b/c", b"trusted." + b"t" * 247, b"security.capability")
SIZES = (0, 1, 100, 4000, 4024, 9000, 30_000)


class File(NamedTuple):
    mode: int
    xattrs: dict[bytes, bytes] = {}
    target: bytes = b""


Path = tuple[bytes, ...]
State = dict[Path, File]


class Operations:
    """Applies each operation to a filesystem and to `state`. Each ACL of the story names user 7 with all rights."""

    def __init__(self, rng: Random) -> None:
        self.rng = rng
        self.state: State = {}
        self.fs: GfsFilesystem
        self._looked_up: list[int] = []

    async def begin(self, filesystem: GfsFilesystem) -> None:
        for name in DIRECTORIES:
            await filesystem.mkdir(ROOT, name, 0o777, ME)
            self.state[name,] = File(S_IFDIR | 0o750)
        await filesystem.sync()

    async def step(self, filesystem: GfsFilesystem) -> None:
        self.fs = filesystem
        kinds = [self.create, self.tmpfile, self.symlink, self.rename, self.unlink, self.chmod, self.chown, self.acl]
        await self.rng.choice([*kinds, self.default, self.put, self.put, self.put, self.remove])()
        while self._looked_up:
            filesystem.forget(self._looked_up.pop(), 1)

    async def _ino(self, path: Path) -> int:
        ino = ROOT
        for name in path:
            ino = (await self.fs.lookup(ino, name, ME)).ino
            self._looked_up.append(ino)
        return ino

    def _any_name(self) -> Path:
        return self.rng.choice(DIRECTORIES), b"%d" % self.rng.randrange(5) + b"x" * 250 * self.rng.randrange(2)

    def _with_attributes(self) -> Path:
        return self.rng.choice([path for path, file in self.state.items() if S_IFMT(file.mode) in (S_IFDIR, S_IFREG)])

    def _new(self, directory: Path, mode: int) -> File:
        default = self.state[directory].xattrs.get(DEFAULT)
        if default is None:
            return File(mode & ~0o027)
        bits = [permissions for _, permissions, _ in struct.iter_unpack("<HHI", default[4:])]
        mode &= ~0o777 | bits[0] << 6 | bits[3] << 3 | bits[4]
        return File(mode, {ACCESS: acl_of(mode)})

    def _set(self, path: Path, name: bytes, value: bytes | None) -> None:
        xattrs = {other: each for other, each in self.state[path].xattrs.items() if other != name}
        self.state[path] = self.state[path]._replace(xattrs=xattrs if value is None else {**xattrs, name: value})

    def _set_mode(self, path: Path, bits: int) -> None:
        self.state[path] = self.state[path]._replace(mode=self.state[path].mode & ~0o777 | bits)
        if ACCESS in self.state[path].xattrs:
            self._set(path, ACCESS, acl_of(bits))

    async def create(self) -> None:
        if (path := self._any_name()) not in self.state:
            self._looked_up.append((await self.fs.mknod(await self._ino(path[:1]), path[1], 0o100666, 0, ME)).ino)
            self.state[path] = self._new(path[:1], S_IFREG | 0o666)

    async def tmpfile(self) -> None:
        """The file may get its name in another directory, or none."""
        home, path = (self.rng.choice(DIRECTORIES),), self._any_name()
        entry, opened = await self.fs.tmpfile(await self._ino(home), 0o664, 2, ME)
        self._looked_up.append(entry.ino)
        await self.fs.setxattr(entry.ino, b"user.a", b"unnamed" * 700, 0, ME)
        if self.rng.random() < 0.3:
            await self.fs.sync()
        if path not in self.state:
            self._looked_up.append((await self.fs.link(entry.ino, await self._ino(path[:1]), path[1], ME)).ino)
            self.state[path] = self._new(home, S_IFREG | 0o664)
            self._set(path, b"user.a", b"unnamed" * 700)
        await self.fs.release(entry.ino, opened.handle, None)

    async def symlink(self) -> None:
        if (path := self._any_name()) not in self.state:
            target = self.rng.randbytes(self.rng.choice([3840, 3841, 4095])).replace(b"\0", b"/")
            self._looked_up.append((await self.fs.symlink(await self._ino(path[:1]), path[1], target, ME)).ino)
            self.state[path] = File(S_IFLNK | 0o777, {}, target)

    async def rename(self) -> None:
        old, new = self._any_name(), self._any_name()
        if old in self.state and old != new:
            await self.fs.rename(
                await self._ino(old[:1]), old[1], await self._ino(new[:1]), new[1], RENAME_WHITEOUT, ME
            )
            self.state[new], self.state[old] = self.state[old], self._new(old[:1], S_IFCHR)

    async def unlink(self) -> None:
        if (path := self._any_name()) in self.state:
            await self.fs.unlink(await self._ino(path[:1]), path[1], SUPERUSER)
            del self.state[path]

    async def chmod(self) -> None:
        path, bits = self._with_attributes(), self.rng.randrange(0o1000)
        await self.fs.setattr(await self._ino(path), Changes(mode=bits), None, SUPERUSER)
        self._set_mode(path, bits)

    async def chown(self) -> None:
        path = self._with_attributes()
        await self.fs.setattr(await self._ino(path), Changes(uid=5), None, SUPERUSER)
        if len(path) > 1:
            self._set(path, b"security.capability", None)

    async def acl(self) -> None:
        path, bits = self._with_attributes(), self.rng.randrange(0o1000)
        await self.fs.setxattr(await self._ino(path), ACCESS, acl_of(bits), 0, SUPERUSER)
        self._set(path, ACCESS, b"")
        self._set_mode(path, bits)

    async def default(self) -> None:
        path, value = (self.rng.choice(DIRECTORIES),), acl_of(self.rng.randrange(0o1000))
        await self.fs.setxattr(await self._ino(path), DEFAULT, value, 0, SUPERUSER)
        self._set(path, DEFAULT, value)

    async def put(self) -> None:
        path, name = self._with_attributes(), self.rng.choice(NAMES)
        value = self.rng.randbytes(self.rng.choice(SIZES))
        await self.fs.setxattr(await self._ino(path), name, value, 0, SUPERUSER)
        self._set(path, name, value)

    async def remove(self) -> None:
        path = self._with_attributes()
        if names := sorted(self.state[path].xattrs):
            await self.fs.removexattr(await self._ino(path), name := self.rng.choice(names), SUPERUSER)
            self._set(path, name, None)


async def read_state(filesystem: GfsFilesystem, ino: int = ROOT, path: Path = ()) -> State:
    state: State = {}
    for dirent in (await filesystem.readdir(ino, 0, 0, 1 << 20, plus=False))[2:]:
        entry = await filesystem.lookup(ino, dirent.name, ME)
        mode = entry.attributes.mode
        xattrs: Any = {
            name: await filesystem.getxattr(entry.ino, name) for name in await filesystem.listxattr(entry.ino)
        }
        state[*path, dirent.name] = File(mode, xattrs, await filesystem.readlink(entry.ino) if S_ISLNK(mode) else b"")
        if not path:
            state |= await read_state(filesystem, entry.ino, (dirent.name,))
        filesystem.forget(entry.ino, 1)
    return state


async def in_turns(cluster: Cluster, rng: Random, count: int) -> None:
    await cluster.begin()
    operations = Operations(rng)
    await operations.begin(cluster.nodes[0].filesystem)
    for number in range(count):
        await operations.step(rng.choice(cluster.nodes).filesystem)
        if rng.random() < 0.3 and await read_state(rng.choice(cluster.nodes).filesystem) != operations.state:
            raise ViolationError(f"GFS-58 a mount shows other attributes than the model after operation {number}")
    await cluster.unmount()
    await cluster.check()


class Recorded(NamedTuple):
    """`states` has the length of the log and the state after each operation, and `synced` the durable indexes."""

    base: bytearray
    states: list[tuple[int, State]]
    synced: list[int]


async def record(cluster: Cluster, rng: Random, count: int) -> Recorded:
    log = cluster.disk.log = []
    await cluster.begin(1)
    filesystem, operations = cluster.nodes[0].filesystem, Operations(rng)
    await operations.begin(filesystem)
    recorded = Recorded(bytearray(cluster.disk.content), [(0, dict(operations.state))], [0])
    log.clear()
    for _ in range(count):
        await operations.step(filesystem)
        await forget_removed(filesystem)
        if rng.random() < 0.3:
            await filesystem.sync()
            recorded.synced.append(len(recorded.states))
        recorded.states.append((len(log), dict(operations.state)))
    return recorded


def examine(image: bytearray, possible: list[State]) -> None:
    world = World()
    disk = MemoryDisk(world, BLOCKS, image)
    filesystem = world.run(mount(world, disk, None, slot=0))
    world.run(filesystem.start(None))
    filesystem.finish(None)
    world.run(filesystem.go_live())
    world.settle()
    if world.run(read_state(filesystem)) not in possible:
        raise ViolationError("GFS-58 after a crash, the attributes are those of no moment since the last sync")
    world.run(filesystem.destroy())
    if any(rgrp.unlinked for rgrp in filesystem.volume.rgrps):
        raise ViolationError("GFS-58 a file without a name is left after a crash")
    if findings := world.run(fsck.check(world, disk)).findings:
        raise ViolationError(f"GFS-58 fsck finds {findings[0].message}")


def run(seed: int, operations: int = 60, story: Story | None = None) -> dict[str, int]:
    with cluster_of(seed) as (cluster, rng):
        cluster.story = story
        cluster.world.run(in_turns(cluster, rng, 2 * operations))
    with cluster_of(seed) as (cluster, rng):
        cluster.story = story
        base, states, synced = cluster.world.run(record(cluster, rng, operations))
        log = list(cluster.disk.log)
    cuts = [at for at, (kind, _, _) in enumerate(log) if kind == "flush"]
    for cut in cuts:
        least = max(index for index in synced if states[index][0] <= cut)
        most = sum(at <= cut for at, _ in states)
        examine(crash_image(base, log, cut, rng), [state for _, state in states[least : most + 1]])
    return {"cuts": len(cuts), "operations": 3 * operations}
