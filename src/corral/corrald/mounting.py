"""Runs the programs that mount for corrald: `corral.mount.autoremount`, and the command `corral node-step`.

Under systemd such a process gets a scope of its own, because systemd kills every process in corrald's unit when corrald
ends, and applies the unit's limits to all of them together.
"""

import asyncio
import logging
import os
import sys
from contextlib import suppress
from typing import Final, final

from corral.base.ids import NodeId
from corral.base.limits import NOTICE_MAX
from corral.base.text import excerpt
from corral.config.schema import ClusterConfig
from corral.corrald import fstab
from corral.node.node import Node
from corral.node.supervision.hostmounts import RemovedMount
from corral.real import systemd
from corral.real.installation import DEFAULT_SOCKET
from corral.real.proc import scopes

# The environment variables with these prefixes belong to corrald's unit, so the mount does not inherit them.
OF_THE_UNIT: Final = ("NOTIFY_SOCKET", "WATCHDOG_", "JOURNAL_STREAM", "INVOCATION_ID")
AUTOMATIC: Final = {"CORRAL_MOUNT_AUTOMATIC": "1"}  # mount/callers.py reads it.
FOLLOW: Final = '{"name": "datastores"}'  # This step makes the host agree with the configuration.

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
        arguments = (self._socket, mount.device, mount.mountpoint, mount.options, mount.filesystem)
        error = await _run_module("corral.mount.autoremount", *arguments)
        if error:
            log.warning("%s is not mounted again: %s", mount.mountpoint, error, extra={"event": "participant"})
        else:
            log.info("%s is mounted again on %s", mount.device, mount.mountpoint, extra={"event": "participant"})
        return excerpt(error, NOTICE_MAX)


@final
class DatastoreWatch:
    """Keeps the datastores in /etc/fstab as the configuration has them, so a host catches up after its absence."""

    def __init__(self, node: NodeId) -> None:
        self._node = node
        self._config: ClusterConfig
        self._changed = asyncio.Event()

    def attach(self, node: Node) -> None:
        """Follows the configuration of a new incarnation."""
        self._follow(None, node.config)
        node.roster.watch(self._follow)

    def _follow(self, old: ClusterConfig | None, new: ClusterConfig) -> None:
        self._config = new
        if old is None or old.datastores != new.datastores:
            self._changed.set()

    async def run(self) -> None:
        while await self._changed.wait():
            self._changed.clear()
            if await asyncio.to_thread(self._is_current):
                continue
            if error := await _run_module("corral.cli.main", "--socket", DEFAULT_SOCKET, "node-step", FOLLOW):
                log.warning("the datastores are not as configured: %s", error, extra={"event": "participant"})

    def _is_current(self) -> bool:
        with suppress(OSError):
            return fstab.has_exactly(fstab.read(), fstab.datastores_of(self._config, self._node))
        return False


async def _run_module(module: str, *arguments: str) -> str:
    """Returns "", or the reason why the program has failed."""
    scope = scopes.SCOPE if systemd.is_notified() and scopes.are_available() else ()
    try:
        process = await asyncio.create_subprocess_exec(
            *scope, sys.executable, "-m", module, *arguments,
            stdin=asyncio.subprocess.DEVNULL, stdout=asyncio.subprocess.DEVNULL, stderr=asyncio.subprocess.PIPE,
            env={name: value for name, value in os.environ.items() if not name.startswith(OF_THE_UNIT)} | AUTOMATIC,
            cwd="/", start_new_session=True,
        )  # fmt: skip
        last = (await process.communicate())[1].decode(errors="replace").strip().rpartition("\n")[2]
    except OSError as failure:
        return f"its process cannot be started: {failure}"
    return (last or f"its process has ended with status {process.returncode}") if process.returncode else ""
