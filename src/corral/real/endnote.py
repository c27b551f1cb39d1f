"""A note beside corrald's socket with the reason why it does not run, for the commands that find no corrald."""

import os
from contextlib import suppress
from pathlib import Path

from corral.base.limits import NOTICE_MAX
from corral.real import reserve
from corral.real.atomic import write_file


def _path(socket: str) -> Path:
    return Path(f"{socket}.ended")


def write(socket: str, reason: str) -> None:
    """Replaces the note if that is possible. An empty reason removes it."""
    path = _path(socket)
    with suppress(OSError):
        if reason:
            reserve.spending(path.parent, lambda: write_file(path, os.fsencode(reason), 0o640, durable=False))
        else:
            path.unlink()


def read(socket: str) -> str:
    with suppress(OSError, ValueError), _path(socket).open(errors="replace") as file:
        return file.read(NOTICE_MAX)
    return ""
