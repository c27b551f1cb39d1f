"""The ioctl by which `corral gfs ack` ends the report of a loss in health (fuse/restart/losses.py)."""

import errno
import logging
import os
from pathlib import Path
from typing import Final

import msgspec

from corral.base.capabilities import Capability
from corral.fuse.ioctl.framing import Ioctl, opened
from corral.fuse.restart import losses
from corral.fuse.restart.ledger import Ledger

IOCTL: Final = Ioctl(17, 64)

_CAUSES: Final = {
    errno.ENOTTY: f"it is not on a corral filesystem, or {Capability.LOSS_ACK.lacking} serves its mount: check the "
    "path, or upgrade this node",
    errno.EIO: "this shell may be barred since the failure: repeat the command in a new login",
}

log = logging.getLogger("corral.fuse")


def serve(ledger: Ledger, user: int) -> bytes:
    """Carries out a request in the mount, for root or for the user who has mounted."""
    if user not in (0, os.geteuid()):
        raise OSError(errno.EPERM, "only root may acknowledge a loss")
    at, files = losses.last_loss(ledger)
    if at:
        losses.acknowledge(ledger)
        log.info("an operator has acknowledged the last loss of changes")
    return IOCTL.pack((at, files))


def acknowledge(path: Path) -> tuple[int, int]:
    """Acknowledges the loss of the mount with the directory `path`, and returns it as `last_loss` does. Raises
    ClusterError."""
    with opened(path, f"no loss is acknowledged for {path}", _CAUSES) as directory:
        return msgspec.json.decode(IOCTL.call(directory, b""), type=tuple[int, int])
