"""Clones that a simulation makes beside its own work, so that its operations meet shared blocks."""

from contextlib import suppress
from errno import EOPNOTSUPP

from corral.api.gfs import O_RDONLY, O_RDWR, O_TRUNC, ROOT, Caller
from corral.gfs.filesystem import GfsFilesystem

SHADOW = b"shadow"  # The models leave out the files whose names begin with this.
ME = Caller(0, 0, 1)


def clones_in(seed: int) -> bool:
    """Returns whether this seed makes clones. The lower seeds stay as they are, because they catch planted bugs."""
    return seed >= 200 and seed % 3 == 0


class Shadows:
    """Three files, each of which is a clone until its next turn. So a block has one reference or several."""

    def __init__(self, enabled: bool) -> None:
        self._enabled = enabled
        self._turn = 0

    async def cast(self, filesystem: GfsFilesystem, ino: int) -> None:
        if not self._enabled:
            return
        self._turn += 1
        name = SHADOW + b"%d" % (self._turn % 3)
        with suppress(FileExistsError):
            await filesystem.mknod(ROOT, name, 0o100644, 0, ME)
        shadow = (await filesystem.lookup(ROOT, name, ME)).ino
        source, target = await filesystem.open(ino, O_RDONLY, ME), await filesystem.open(shadow, O_RDWR | O_TRUNC, ME)
        filesystem.clones.least = 1
        try:
            await filesystem.clone(source.handle, 0, target.handle, 0, 1 << 40, kill_suidgid=False)
        except OSError as error:
            if error.errno != EOPNOTSUPP:
                raise
        await filesystem.release(ino, source.handle, None)
        await filesystem.release(shadow, target.handle, None)
