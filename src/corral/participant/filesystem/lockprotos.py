"""The two lock managers that a mount has without a further lockspace. Both implement `api.lockproto.LockProto`."""

from typing import ClassVar, final

from corral.api.lockproto import Gives, Mounting
from corral.config.providers import NoSettings
from corral.gfs.disk.format import LOCKS_MAX


class _Builtin:
    def __init__(self, settings: NoSettings) -> None:
        """Ignores the table, because these lock managers have no settings."""

    async def open(self, mounting: Mounting) -> None:
        """Opens nothing, because the locks of files stay in the lockspace of the mount."""


@final
class LockDlm(_Builtin):
    guarantees = "corral's own lock manager has everything that the filesystem can use."
    gives: ClassVar[Gives] = Gives(LOCKS_MAX, keeps_locks=True, ranges=True, queries=True, tokens=True)


@final
class LockNolock(_Builtin):
    guarantees = "One mount has the disk for itself, and needs no cluster."
    gives: ClassVar[Gives] = Gives(LOCKS_MAX, keeps_locks=False, shared=False, queries=True)
