"""A membership for nodes on one machine: a node is present while it touches its file in a directory."""

import asyncio
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import msgspec

from corral.api.cman import Presence


class Directory:
    guarantees = "A node is present while it touches its file in a directory of this machine."

    class Settings(msgspec.Struct):
        path: str
        silence: float = 2.0  # seconds until a node is absent

        def __post_init__(self) -> None:
            if self.silence < 0.5:
                raise ValueError("silence is at least 0.5 seconds")

    def __init__(self, config: Any, node: int, log: Callable[[str], None], settings: Settings) -> None:
        self.name = "directory"
        self.trouble = ""
        self._nodes: tuple[int, ...] = config.node_ids
        self._own = Path(settings.path, str(node))
        self._silence = settings.silence

    def reconfigure(self, config: Any) -> None:
        self._nodes = config.node_ids

    def start(self, report: Callable[[Presence], None]) -> None:
        self._task = asyncio.create_task(self._run(report))

    async def close(self) -> None:
        self._task.cancel()
        await asyncio.wait([self._task])

    async def _run(self, report: Callable[[Presence], None]) -> None:
        last = None
        while True:
            try:
                self._own.touch()
                present, self.trouble = frozenset(filter(self._is_present, self._nodes)), ""
            except OSError as error:
                present, self.trouble = frozenset(), f"its directory ({error.strerror})"
            presence = Presence(present, quorate=2 * len(present) > len(self._nodes))
            if presence != last:
                report(last := presence)
            await asyncio.sleep(0.1)

    def _is_present(self, node: int) -> bool:
        with suppress(FileNotFoundError):
            return time.time() - self._own.with_name(str(node)).stat().st_mtime < self._silence
        return False
