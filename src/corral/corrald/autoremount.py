"""Runs `corral.mount.autoremount` for corrald. Under systemd the process gets a scope of its own, because systemd kills
every process in corrald's unit when corrald ends, and applies the unit's limits to all of them together."""

import asyncio
import logging
import os
import sys
from typing import Final, final

from corral.base.limits import NOTICE_MAX
from corral.base.text import excerpt
from corral.node.supervision.hostmounts import RemovedMount
from corral.real import systemd
from corral.real.proc import scopes

# The environment variables with these prefixes belong to corrald's unit, so the mount does not inherit them.
OF_THE_UNIT: Final = ("NOTIFY_SOCKET", "WATCHDOG_", "JOURNAL_STREAM", "INVOCATION_ID")

log = logging.getLogger("corral")


@final
class Remounting:
    """Mounts a removed filesystem again, as `MountAgain` describes. An attempt goes on when corrald begins a new
    incarnation, so at most one process waits for a silent disk."""

    def __init__(self, socket: str) -> None:
        self._socket = os.path.abspath(socket)
        self._running: dict[str, asyncio.Task[str]] = {}

    async def __call__(self, mount: RemovedMount) -> str:
        if mount.mountpoint not in self._running:
            task = self._running[mount.mountpoint] = asyncio.create_task(self._run(mount))
            task.add_done_callback(lambda _: self._running.pop(mount.mountpoint))
        return await asyncio.shield(self._running[mount.mountpoint])

    async def _run(self, mount: RemovedMount) -> str:
        try:
            process = await asyncio.create_subprocess_exec(
                *_scope(), sys.executable, "-m", "corral.mount.autoremount",
                self._socket, mount.device, mount.mountpoint, mount.options, mount.filesystem,
                stdin=asyncio.subprocess.DEVNULL, stdout=asyncio.subprocess.DEVNULL, stderr=asyncio.subprocess.PIPE,
                env={name: value for name, value in os.environ.items() if not name.startswith(OF_THE_UNIT)},
                cwd="/", start_new_session=True,
            )  # fmt: skip
            last = (await process.communicate())[1].decode(errors="replace").strip().rpartition("\n")[2]
            error = (last or f"its process has ended with status {process.returncode}") if process.returncode else ""
        except OSError as failure:
            error = f"its process cannot be started: {failure}"
        if error:
            log.warning("%s is not mounted again: %s", mount.mountpoint, error, extra={"event": "participant"})
        else:
            log.info("%s is mounted again on %s", mount.device, mount.mountpoint, extra={"event": "participant"})
        return excerpt(error, NOTICE_MAX)


def _scope() -> tuple[str, ...]:
    return scopes.SCOPE if systemd.is_notified() and scopes.are_available() else ()
