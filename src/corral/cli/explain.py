"""`corral explain`: why does this program wait? From a process, path, lock or node down to the cause.

The sources are the state of the cluster (quorum, fence, recovery), the lock service and the mounts of this node. The
lock manager and the mounts follow the waits over all nodes (`deadlocks.py` of dlm and gfs); this module chooses the
waits and writes sentences.
"""

import asyncio
import os
from collections.abc import Callable, Iterator
from errno import ENOTCONN
from pathlib import Path
from typing import Any, Final, final

import click
import msgspec

from corral.api.dlm import MODE_NAMES, BlockerInfo, Cause, WaitInfo
from corral.api.gfs import FileWait
from corral.api.locknames import parse
from corral.asking import connected
from corral.base.causes import unpacked
from corral.base.errors import ClusterError
from corral.base.text import printable
from corral.cli.output import json_option, print_json, print_lines, tell
from corral.client.corrald import CorraldClient
from corral.fuse.mounting import in_time
from corral.fuse.mounttable import SUBTYPE, mounts
from corral.gfs.locking.glock import FLOCK
from corral.monitor.diskwaits import disk_waits
from corral.monitor.flockwaits import flocked
from corral.monitor.lockwaits import (
    FILESYSTEM,
    LOCKSPACE,
    Member,
    causes_of,
    file_of,
    file_waits,
    kind_of,
    members_of,
    process_of,
    waits_of,
)
from corral.monitor.remedies import remedy_of
from corral.mount import servers
from corral.real.process import RealProcesses

SHOWN_MAX: Final = 20  # waits that are explained

Step = dict[str, Any]


@final
class Target:
    """What the operator asked about. Without any, every wait on this node is meant."""

    def __init__(self, text: str | None, names: dict[int, str], this: int) -> None:
        self.pid = self.file = self.node = 0
        self.lock = b""
        self.flocks: dict[int, str] = {}  # the path by the number of the file
        numbers = {name: node for node, name in names.items()}
        if text is None:
            self.node = this
        elif text.isdecimal():
            self.pid = int(text)
            if not Path(f"/proc/{text}").exists():
                raise ClusterError(
                    f"no process {text} runs on this node; run `corral explain` on the node of the process"
                )
            self.flocks = flocked(self.pid)
        elif text in numbers:
            self.node = numbers[text]
        elif (found := _stat(Path(text))) is not None:
            self._find(Path(text), found)
        else:
            self.lock = text.encode()

    def _find(self, path: Path, found: os.stat_result) -> None:
        """Raises ClusterError for a path outside of every mount of corral."""
        for mounted in mounts():
            if mounted.type == SUBTYPE and mounted.device == os.minor(found.st_dev):
                server = servers.server_of(mounted)
                if server is None:
                    raise ClusterError(f"the process that serves {mounted.path} is gone; mount it again")
                self.file, self.pid = found.st_ino, server.pid
                return
        raise ClusterError(f"{path} is not on a filesystem that corral mounts; name a lock, a pid or a node")

    def wants(self, wait: WaitInfo) -> bool:
        if self.file:
            return file_of(wait.resource) == self.file
        if self.lock:
            return wait.resource == self.lock
        kind, number = parse(wait.resource)
        if kind == FLOCK and number in self.flocks:
            return True
        return not self.pid or process_of(wait.program)[0] == self.pid


@final
class Unanswered(ClusterError):
    """The mount does not answer, as during a recovery or without a quorum."""


def _stat(path: Path) -> os.stat_result | None:
    """None if there is no such file. Raises Unanswered after a second."""
    try:
        return in_time(path.stat)
    except (FileNotFoundError, NotADirectoryError):
        return None
    except TimeoutError:
        raise Unanswered(f"the filesystem of {path} does not answer; the log of its mount has more") from None
    except OSError as error:
        remedy = "; mount it again" if error.errno == ENOTCONN else ""
        raise ClusterError(f"{path}: {error.strerror}{remedy}") from None


@final
class Explainer:
    def __init__(self, client: CorraldClient, status: dict[str, Any], name_of: Callable[[int], str]) -> None:
        self._ask = client.ask
        self._name_of = name_of  # a process of this node
        self._names: Final = {node["id"]: node["name"] or f"node {node['id']}" for node in status["nodes"]}
        self._this: int = status["node"]
        self._status = status
        self.hidden = 0  # waits that are not explained, because there are too many
        self._paths: dict[int, str] = {}  # by number of the file, as the operator has named it
        self._silent: dict[int, list[str]] = {}  # by node: the groups for which it did not answer

    async def explain(self, text: str | None) -> list[Step]:
        steps = list(self._cluster())
        try:
            target = Target(text, self._names, self._this)
        except Unanswered:
            if steps:
                return steps
            raise
        if target.file and text is not None:
            self._paths[target.file] = text
        groups = {group["name"]: members_of(group) for group in await self._ask("groups")}
        here = [process for process in await self._ask("participants") if not process["dying"]]
        for process in here:
            if process["waits_for"] and target.pid == process["pid"]:
                steps.append({"kind": "participant", "text": f"pid {target.pid} waits for {process['waits_for']}"})
        for path in target.flocks.values():
            steps.append(
                {"kind": "flock", "text": f"pid {target.pid} waits for flock of {path}, which its mount requests"}
            )
        chosen = [process for process in here if not target.file or process["pid"] == target.pid]
        mine = sorted({name for process in chosen for name in process["groups"]})
        if target.node not in (0, self._this) and not any(name.startswith(LOCKSPACE) for name in mine):
            raise ClusterError("this node uses no lockspace; run `corral explain` on the node whose programs wait")
        for group in mine:
            if group.startswith(LOCKSPACE):
                steps += await self._locks(group, groups.get(group, []), target)
            elif group.startswith(FILESYSTEM):
                steps += await self._files(group, target)
        if target.node == self._this or target.file:
            pids = {process["pid"] for process in chosen}
            steps += [wait for wait in await disk_waits(self._ask) if wait["pid"] in pids]
        for node, silent in self._silent.items():
            more = f" and {len(silent) - 1} more" if len(silent) > 1 else ""
            why = "its locks are suspended" if self._status["waits_for"] else "it may run an earlier version"
            tell(f"{self._place(node)} did not answer for {silent[0]}{more}; {why}")
        if target.node not in (0, self._this):
            tell(f"for record locks (fcntl) of programs on {self._place(target.node)}, run `corral explain` there")
        return steps

    def _cluster(self) -> Iterator[Step]:
        """A lost quorum, a fence or a recovery stops every request."""
        cause = self._status["waits_for"]
        if cause:
            remedy = remedy_of(unpacked(self._status.get("cause"), cause))
            text = f"{self._place(self._this)} waits for {cause}" + (f"; what to do: {remedy}" if remedy else "")
            yield {"kind": "cluster", "text": text, "waits_for": cause, "remedy": remedy}

    # --- locks -------------------------------------------------------------------------------------------------------

    async def _locks(self, group: str, members: list[Member], target: Target) -> list[Step]:
        steps: list[Step] = []
        found: list[WaitInfo] = []
        wanted = target.node or (self._this if target.pid else 0)
        for member in members:
            if wanted in (0, member[0]):
                waits = await waits_of(self._ask, group, member)
                if waits is None:
                    self._silent.setdefault(member[0], []).append(group)
                found += [wait for wait in waits or () if target.wants(wait)]
        self.hidden += max(0, len(found) - SHOWN_MAX)
        for wait in found[:SHOWN_MAX]:
            steps += self._chain(group, await causes_of(self._ask, group, wait))
        return steps

    def _chain(self, group: str, causes: list[Cause]) -> Iterator[Step]:
        """From the first wait to its cause, one step for each request on the way."""
        by_lock = {(cause.wait.member, cause.wait.lock): cause for cause in causes}
        cause: Cause | None = causes[0]
        seen: set[tuple[Any, int]] = set()
        while cause is not None:
            key = (cause.wait.member, cause.wait.lock)
            if key in seen:
                yield {"kind": "deadlock", "text": "these requests wait for each other: a deadlock; end one of them"}
                return
            seen.add(key)
            following = [(each, (each.member, lock)) for each in cause.blockers for lock in each.waits]
            blocker, after = next(((b, lock) for b, lock in following if lock in by_lock), (None, None))
            if blocker is None and cause.blockers:
                blocker = cause.blockers[0]
            yield self._step(group, cause, blocker)
            cause = None if after is None else by_lock[after]

    def _step(self, group: str, cause: Cause, blocker: BlockerInfo | None) -> Step:
        wait = cause.wait
        name = wait.resource.decode(errors="backslashreplace")
        what = _describe(group, wait.resource)
        seconds = wait.waited_ns / 1e9
        text = f"{self._who(wait.member.node, wait.program)} waits since {_time(seconds)} for {what}"
        if blocker is None:
            text += ": no lock blocks it any more, or the node that decides did not answer; ask again"
        else:
            since = f" since {_time(blocker.held_ns / 1e9)}" if blocker.held_ns >= 0 else ""
            text += f": {MODE_NAMES[blocker.mode]} held by {self._who(blocker.member.node, blocker.program)}{since}"
            text += ", for which an earlier request waits" if blocker.queued else ""
            more = len(cause.blockers) - 1
            text += f", and {more} more" if more else ""
        return {
            "kind": "lock",
            "text": text,
            "lockspace": group.removeprefix(LOCKSPACE),
            "resource": name,
            "mode": MODE_NAMES[wait.mode],
            "node": wait.member.node,
            "pid": process_of(wait.program)[0],
            "program": process_of(wait.program)[1],
            "waited": round(seconds, 3),
            "blockers": [
                {
                    "node": each.member.node,
                    "pid": process_of(each.program)[0],
                    "program": process_of(each.program)[1],
                    "mode": MODE_NAMES[each.mode],
                    "held": round(each.held_ns / 1e9, 3) if each.held_ns >= 0 else None,
                    "waits": bool(each.waits),
                }
                for each in cause.blockers
            ],
        }

    # --- files -------------------------------------------------------------------------------------------------------

    async def _files(self, group: str, target: Target) -> list[Step]:
        """Record locks, which the mounts keep themselves."""
        if target.lock or target.node not in (0, self._this):
            return []
        waits = await file_waits(self._ask, group)
        chosen = [wait for wait in waits if (wait.file == target.file if target.file else target.pid in (0, wait.pid))]
        self.hidden += max(0, len(chosen) - SHOWN_MAX)
        return [step for wait in chosen[:SHOWN_MAX] for step in self._file_chain(group, wait)]

    def _file_chain(self, group: str, first: FileWait) -> Iterator[Step]:
        """From a wait to its cause, one step for each process on the way."""
        for wait in (first, *first.behind):
            yield self._file_step(group, wait)
        if first.deadlock:
            yield {"kind": "deadlock", "text": "these processes wait for each other: a deadlock; one of them will fail"}

    def _file_step(self, group: str, wait: FileWait) -> Step:
        node = wait.node or self._this
        if wait.holders:
            first = wait.holders[0]
            pid = first.pid
            holder = self._process(first.node, pid)
            holder += f", and {len(wait.holders) - 1} more" if len(wait.holders) > 1 else ""
        else:  # a mount of an earlier version does not report its processes
            pid = wait.blocker
            holder = (f"pid {pid} on " if pid else "a process on ") + " and ".join(map(self._place, wait.nodes))
        file = self._paths.get(wait.file, f"file {wait.file} of {group.removeprefix(FILESYSTEM)}")
        text = (
            f"{self._process(node, wait.pid)} waits since {_time(wait.waited_ns / 1e9)} for "
            f"{'an exclusive' if wait.exclusive else 'a shared'} record lock (fcntl) on {file}: held by {holder}"
        )
        return {
            "kind": "file",
            "text": text,
            "file": wait.file,
            "pid": wait.pid,
            "waited": round(wait.waited_ns / 1e9, 3),
            "held_by": {"nodes": wait.nodes, "pid": pid, "processes": msgspec.to_builtins(wait.holders)},
            "node": node,
        }

    # --- words -------------------------------------------------------------------------------------------------------

    def _place(self, node: int) -> str:
        return self._names.get(node, f"node {node}")

    def _who(self, node: int, program: str) -> str:
        pid, _, name = program.partition(" ")
        return (f"pid {pid}" + f' "{name}"' * bool(name) if pid else "a program") + f" on {self._place(node)}"

    def _process(self, node: int, pid: int) -> str:
        """Mounts report no names, but the processes of this node have one here."""
        return self._who(node, f"{pid} {self._name_of(pid) if node == self._this else ''}")


def _describe(group: str, resource: bytes) -> str:
    space = group.removeprefix(LOCKSPACE)
    kind = kind_of(resource)
    if kind:
        return f"{kind} in filesystem {space} (number {file_of(resource)})"
    return f"'{printable(resource.decode(errors='backslashreplace'))}' in lockspace {space}"


def _time(seconds: float) -> str:
    return f"{seconds:.1f} s" if seconds < 10 else f"{seconds:.0f} s"


async def _explained(socket: str, text: str | None) -> tuple[list[Step], int]:
    async with connected(socket) as client:
        explainer = Explainer(client, await client.ask("cman.status"), RealProcesses.name_of)
        return await explainer.explain(text), explainer.hidden


@click.command()
@click.argument("target", required=False)
@json_option
@click.pass_context
def explain(context: click.Context, target: str | None, as_json: bool) -> None:
    """Show why a program waits, down to the cause. TARGET is a pid on this node, a path on a mount, the name of a lock,
    or the name of a node. Without it, all waits on this node are explained.

    One sentence for each step: the request, the lock that blocks it, and the program that holds it. Waits of less than
    0.1 s are left out. Exit status 1 if nothing waits."""
    steps, hidden = asyncio.run(_explained(context.obj, target))
    if as_json:
        print_json({"target": target, "steps": steps, "hidden": hidden})
    else:
        for step in steps:
            print_lines(step["text"])
        if hidden:
            tell(f"{hidden} more requests wait")
        if not steps:
            subject = "" if target is None else f"{target}: "
            print_lines(f"{subject}nothing waits here")
    if not steps:
        context.exit(1)
