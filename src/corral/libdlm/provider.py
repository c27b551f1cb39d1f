"""The lock manager `lock_libdlm` (docs/python/lock-managers.md)."""

import hashlib
from typing import ClassVar, final

from corral.api.lockproto import Gives, Mounting
from corral.base.errors import ProviderError
from corral.config.providers import NoSettings
from corral.libdlm.device import VALUE_SIZE
from corral.libdlm.library import LibraryDevice, Unavailable
from corral.libdlm.space import KernelSpace


def lockspace_name(key: bytes) -> str:
    """Returns the name of the kernel's lockspace. Rounds can be compared only within one cluster, so two clusters must
    not share entries, and the name of the filesystem would not be enough."""
    return f"corral-{hashlib.sha256(key).hexdigest()[:16]}"


@final
class LockLibdlm:
    """Implements `api.lockproto.LockProto`."""

    guarantees = "Linux's DLM keeps the locks of a failed mount until its recovery, and has no record locks."
    gives: ClassVar[Gives] = Gives(VALUE_SIZE, keeps_locks=True)

    def __init__(self, settings: NoSettings) -> None:
        """It has no settings, because corosync and dlm_controld configure the kernel."""

    async def open(self, mounting: Mounting) -> KernelSpace:
        device = LibraryDevice(lockspace_name(mounting.key))
        try:
            await device.open()
        except Unavailable as error:
            raise ProviderError(f"the lock manager lock_libdlm cannot be used: {error}") from None
        return KernelSpace(mounting, device)
