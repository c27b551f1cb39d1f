"""Reads the counters of the cluster for `corral top`: the uses of locks and files, and the requests that wait.

Each question has a limit of time, and a part of the answers may be missing, for example because a node runs an earlier
version. `Sample.notes` then gives the reason.
"""

import asyncio
import time
from contextlib import suppress
from typing import Any, Final, final

import msgspec

from corral.api.dlm import ResourceUse, WaitInfo
from corral.api.gfs import FileUse, FileWait
from corral.asking import Corrald
from corral.base.errors import ClusterError
from corral.client.corrald import CorraldClient
from corral.monitor.lockwaits import BYTES, FILESYSTEM, LOCKSPACE, groups_here, member_of

ANSWER_S: Final = 1.0  # for one question
OPEN_S: Final = 3.0  # for connecting and the state of the cluster
ASKING_MAX: Final = 32  # questions at the same time; corrald accepts 64
USES_MAX: Final = 256
WAITS_MAX: Final = 200  # of one member
SPACES_MAX: Final = 32  # lockspaces that are looked at, the first by name
EARLIER: Final = "it is busy, or runs an earlier version"


class Sample(msgspec.Struct):
    """The numbers at one moment. Uses of locks are by lockspace, name and master, because the master can change; those
    of files are by filesystem, pid of the mount, and number."""

    at: float  # seconds of a clock that only rises
    status: dict[str, Any]
    locks: dict[tuple[str, bytes, str], ResourceUse] = {}
    files: dict[tuple[str, int, int], FileUse] = {}
    waits: list[tuple[str, WaitInfo]] = []
    file_waits: list[tuple[str, FileWait]] = []
    notes: list[str] = []


@final
class Reader:
    """Reads samples from corrald, and reconnects when the connection has ended. Use it in one event loop, and close it
    there."""

    def __init__(self, socket: str) -> None:
        self._socket = socket
        self._corrald = Corrald(socket, limit_s=OPEN_S)

    async def close(self) -> None:
        await self._corrald.close()

    async def read(self) -> Sample:
        """Raises ClusterError with the reason when corrald does not answer."""
        try:
            async with asyncio.timeout(OPEN_S):
                client = await self._corrald.client()
                status = await client.ask("cman.status")
                groups = await client.ask("groups")
                here = groups_here(await client.ask("participants"))
        except ClusterError:
            self._corrald.disconnect()
            raise
        except TimeoutError:
            self._corrald.disconnect()
            raise ClusterError(f"it does not answer at {self._socket}; it hangs or is stopped") from None
        sample = Sample(time.monotonic(), status)
        await _Collector(client, sample).collect(groups, here)
        if client.gone.done():
            raise ClusterError(client.gone.result())
        return sample


@final
class _Collector:
    """Adds the counters to one sample. All questions are sent at the same time, so a node that does not answer delays
    no other."""

    def __init__(self, client: CorraldClient, sample: Sample) -> None:
        self._client = client
        self._sample = sample
        self._names = names_of(sample.status)
        self._asking = asyncio.Semaphore(ASKING_MAX)

    async def collect(self, groups: list[dict[str, Any]], here: set[str]) -> None:
        """`groups`: all service groups; `here`: the names of those in which this node takes part."""
        spaces = [group for group in groups if group["name"].startswith(LOCKSPACE)]
        used = [group for group in spaces if group["name"] in here]
        asked = [self._files()]
        for group in used[:SPACES_MAX]:
            asked += [self._locks(group["name"], member) for member in group["members"]]
        asked += [self._file_waits(name) for name in sorted(here) if name.startswith(FILESYSTEM)]
        await asyncio.gather(*asked)
        notes = self._sample.notes
        if self._sample.status["waits_for"]:
            notes.clear()  # the same cause delays answers
        if len(used) > SPACES_MAX:
            notes.append(f"only the first {SPACES_MAX} of {len(used)} lockspaces are shown")
        elsewhere = [group["name"].removeprefix(LOCKSPACE) for group in spaces if group not in used]
        if elsewhere:
            notes.append(f"lockspaces that only other nodes use are not shown: {', '.join(elsewhere)}")
        self._sample.notes = sorted(set(notes))

    async def _ask(self, what: str, **arguments: Any) -> Any:
        """Returns None without an answer in time. Raises ClusterError with corrald's error message."""
        async with self._asking:
            with suppress(TimeoutError):
                async with asyncio.timeout(ANSWER_S):
                    return await self._client.ask(what, **arguments)
        return None

    async def _locks(self, group: str, member: dict[str, Any]) -> None:
        sample = self._sample
        asked = member_of(member)
        place = self._names.get(asked[0], str(asked[0]))
        question = {"group": group, "member": asked}
        space = group.removeprefix(LOCKSPACE)
        uses = waits = None
        with suppress(ClusterError):  # an earlier version
            uses = await self._ask("lock.uses", **question, limit=USES_MAX)
        if uses is None:
            sample.notes.append(f"{place} does not count the uses of locks: {EARLIER}")
        for use in msgspec.convert(uses or [], list[ResourceUse], builtin_types=BYTES):
            sample.locks[space, use.name, member["member"]] = use
        with suppress(ClusterError):
            waits = await self._ask("lock.waits", **question, limit=WAITS_MAX)
        if waits is None:
            sample.notes.append(f"{place} does not report its waits: {EARLIER}")
        sample.waits += [(space, wait) for wait in msgspec.convert(waits or [], list[WaitInfo], builtin_types=BYTES)]

    async def _files(self) -> None:
        sample = self._sample
        try:
            mounts = await self._ask("file.uses", limit=USES_MAX)
        except ClusterError:
            sample.notes.append("corrald runs an earlier version, which does not count the uses of files")
            return
        for mount in mounts or ():
            if mount["files"] is None:
                sample.notes.append(f"the mount of {mount['filesystem']} does not count uses: {EARLIER}")
            for use in msgspec.convert(mount["files"] or [], list[FileUse]):
                sample.files[mount["filesystem"], mount["pid"], use.file] = use

    async def _file_waits(self, group: str) -> None:
        with suppress(ClusterError):
            waits = msgspec.convert(await self._ask("file.waits", group=group) or [], list[FileWait])
            self._sample.file_waits += [(group.removeprefix(FILESYSTEM), wait) for wait in waits]


def names_of(status: dict[str, Any]) -> dict[int, str]:
    """The names of nodes by number, from the answer to `cman.status`."""
    return {node["id"]: node["name"] or f"node {node['id']}" for node in status["nodes"]}
