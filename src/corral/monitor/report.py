"""Collects a bug report from all nodes, and writes it as an archive (docs/recover/troubleshooting.md).

Every question goes through `report.ask`, so each node removes its own secrets before its answer travels. No question
returns the value of a lock or the payload of a message, and no key is read. The answers stay plain data, because a
report must also hold what this version cannot interpret.
"""

import asyncio
import io
import json
import os
import re
import tarfile
import time
from collections.abc import Awaitable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any, BinaryIO, Final, NamedTuple, final

import msgspec

from corral.asking import Corrald
from corral.base.errors import ClusterError
from corral.base.ids import NodeId
from corral.base.text import encodable, printable
from corral.config.names import NodeNames
from corral.config.schema import load
from corral.corrald.records import read_records, software
from corral.ipc import answers
from corral.ipc.answers import Askable, Question
from corral.ipc.report import RECORDS, REDACTED, NodeRecords
from corral.ipc.waits import WAITS
from corral.monitor.explain.choice import Target
from corral.monitor.explain.gathering import Gathering, ask_cluster
from corral.monitor.explain.sentences import Report
from corral.monitor.health import verdict_of
from corral.monitor.ownmounts import mounts_of
from corral.monitor.silent import unreachable
from corral.monitor.snapshot import OWN_LIMIT_S, NotKnown, ask_nodes, take_snapshot
from corral.monitor.verdict import Verdict

TOP: Final = "corral-report"  # the directory in the archive
CONTENTS: Final = (
    "The archive has paths, host names, addresses, and the names of locks and programs. It has no keys, passwords, "
    "values of locks or payloads of messages. Read it before you publish it."
)
ANSWER_S: Final = 3.0
RECORDS_S: Final = 10.0
PARTS: Final[Mapping[str, tuple[str, dict[str, Any]]]] = {  # the question and its arguments, by the name of the file
    "state.json": (answers.NODE_STATE.what, {}),
    "service-groups.json": (answers.SERVICE_GROUPS.what, {}),
    "participants.json": (answers.PARTICIPANTS.what, {}),
    "statistics.json": (answers.STATISTICS.what, {}),
    "figures.json": (answers.FIGURES.what, {}),
    "timers.json": (answers.TIMING.what, {}),
    "events.json": ("history", {"codes": True}),
    "fencing.json": (answers.FENCING.what, {}),
    "waits.json": (WAITS.what, {}),
}
SILENT: Final = frozenset({answers.NO_LINK, answers.NO_ANSWER})
HERE: Final = 0  # in place of the id of this machine's node, which only corrald knows


class NodePlace(NamedTuple):
    """The files of a node on this machine."""

    socket: str
    config: Path
    state: Path


@final
class Redacting:
    """Implements `Askable`. Each node that answers removes its secrets."""

    def __init__(self, corrald: Askable) -> None:
        self._corrald = corrald

    def ask(self, what: str, **arguments: Any) -> Awaitable[Any]:
        if what != answers.NODES_ASK.what:
            return self._corrald.ask(REDACTED.what, question=what, arguments=arguments)
        inner = {name: arguments[name] for name in ("question", "arguments") if name in arguments}
        return self._corrald.ask(what, **arguments | {"question": REDACTED.what, "arguments": inner})


@final
class BugReport:
    """Collects the files of a bug report. `places` has all nodes of a local cluster, or this machine as HERE. `files`
    are those of the archive by name, and `gaps` has a sentence for each part that is missing."""

    def __init__(self, places: Mapping[NodeId, NodePlace]) -> None:
        self.files: Final[dict[str, str]] = {}
        self.gaps: Final[list[str]] = []
        self._places: Final = places
        self._names = NodeNames(())
        self._asked = HERE
        self._records: Final[dict[NodeId, NodeRecords]] = {}

    async def collect(self) -> None:
        """Asks the first corrald that answers. The files of this machine stand in for nodes without an answer."""
        verdicts = []
        for place in self._places.values():
            verdicts.append(await self._ask(place.socket))
            if self._asked != HERE:
                del verdicts[:-1]
                break
        for node, place in self._places.items():
            if (node or self._asked) not in self._records:
                self._read(node or self._asked, place)
        if self._asked == HERE and HERE in self._places:
            self.gaps.append("the other nodes are not known without corrald; run `corral report` on one of them")
        self.files["verdict.json"] = _json(msgspec.to_builtins(verdicts[0]))
        self.files["summary.txt"] = _text(self._summary(verdicts[0]))

    async def _ask(self, socket: str) -> Verdict:
        corrald, verdict = Corrald(socket, limit_s=OWN_LIMIT_S), None
        try:
            client = await corrald.client()
            snapshot = await take_snapshot(Redacting(client), ANSWER_S)
            self._asked, self._names, verdict = snapshot.asked, snapshot.names, verdict_of(snapshot)
            await self._ask_nodes(client, self._answering(snapshot.nodes, ""))
            await self._explain(Redacting(client))
        except (ClusterError, TimeoutError) as error:
            cause = str(error) or "it has stopped answering"
            self.gaps.append(f"corrald at {socket} has not given its part: {cause}")
            verdict = verdict or unreachable(socket, error if str(error) else cause)
        finally:
            await corrald.close()
        return verdict

    async def _ask_nodes(self, corrald: Askable, nodes: list[NodeId]) -> None:
        """Asks one question at a time, because the answers share their sessions with the membership."""
        for name, (what, arguments) in PARTS.items():
            asking = ask_nodes(Redacting(corrald), Question[Any](what, Any), nodes, limit_s=ANSWER_S, **arguments)
            parts = await asyncio.wait_for(asking, ANSWER_S + OWN_LIMIT_S)
            nodes = self._answering(parts, name)
            self.files.update(
                (f"node{node}/{name}", _json(part)) for node, part in parts.items() if not isinstance(part, NotKnown)
            )
        found = await asyncio.wait_for(ask_nodes(corrald, RECORDS, nodes, limit_s=RECORDS_S), RECORDS_S + OWN_LIMIT_S)
        self._answering(found, "configuration and logs")
        for node, records in found.items():
            if isinstance(records, NodeRecords):
                self._add(node, records)

    def _answering(self, found: Mapping[NodeId, object], part: str) -> list[NodeId]:
        """Notes the missing answers, and returns the nodes that are worth another question."""
        silent = set()
        for node, answer in found.items():
            if isinstance(answer, NotKnown) and answer.code in SILENT:
                silent.add(node)
                step = "only its files were read" if node in self._places else "run `corral report` on that node"
                self.gaps.append(f"{self._label(node)} is {answer}; {step}")
            elif isinstance(answer, NotKnown) and part:
                self.gaps.append(f"{self._label(node)}, {part}: {answer}; run `corral report` on that node")
        return [node for node in found if node not in silent]

    async def _explain(self, corrald: Askable) -> None:
        facts, target = await ask_cluster(corrald), Target()
        found = Report(facts, target, await Gathering(corrald, facts).explain(target))
        more = [f"{found.hidden} more requests wait"] if found.hidden else []
        self.files["explanations.txt"] = _text([*(found.lines or ["no wait is known"]), *more, *found.not_known])

    def _read(self, node: NodeId, place: NodePlace) -> None:
        try:
            self.files[f"{_directory(node)}/software.json"] = _json(msgspec.to_builtins(software()))
            if HERE in self._places:
                self.files[f"{_directory(node)}/dead-mounts.json"] = _json(mounts_of(place.socket))
            self._add(node, read_records(load(place.config), place.socket, place.state, journal=HERE in self._places))
        except (ClusterError, OSError) as error:
            reason = "the logs are left out, because only the configuration shows which words are secret"
            self.gaps.append(f"{self._label(node)}: {reason}: {error}")

    def _add(self, node: NodeId, records: NodeRecords) -> None:
        self._records[node] = records
        directory = _directory(node)
        self.files[f"{directory}/software.json"] = _json(msgspec.to_builtins(records.software))
        self.files[f"{directory}/cluster.toml"] = records.configuration
        for number, log in enumerate(records.logs, 1):
            if log.error:
                self.gaps.append(f"{self._label(node)}, {log.source}: {log.error}")
            else:
                name = re.sub(r"[^A-Za-z0-9.]+", "-", log.source.rpartition("/")[2])[-80:]
                lines = [f"# the end of {log.source}", *log.text.splitlines()]
                self.files[f"{directory}/logs/{number}-{name}"] = _text(lines)

    def _label(self, node: NodeId) -> str:
        return "this machine" if node == HERE else f"node {self._names.label(node)}"

    def _summary(self, verdict: Verdict) -> Iterator[str]:
        through = "without corrald" if self._asked == HERE else f"through {self._label(self._asked)}"
        yield f"Report of corral {software().version}, made {time.strftime('%F %T UTC', time.gmtime())} {through}"
        yield from ("", CONTENTS, "", *verdict.lines(), "", "Nodes:")
        for node, records in sorted(self._records.items()):
            its = records.software
            engines = "compiled" if its.compiled else "pure Python"
            yield f"  {self._label(node)}: corral {its.version} ({engines}), {its.python}, {its.kernel}"
        if self.gaps:
            yield from ("", "Missing:", *(f"  {gap}" for gap in self.gaps))

    def write(self, file: BinaryIO) -> None:
        with tarfile.open(fileobj=file, mode="w:gz") as archive:
            for name in sorted(self.files, key=lambda name: (name != "summary.txt", "/" in name, name)):
                data = encodable(self.files[name]).encode()
                entry = tarfile.TarInfo(f"{TOP}/{name}")
                entry.size, entry.mode, entry.mtime = len(data), 0o600, int(time.time())
                archive.addfile(entry, io.BytesIO(data))


@contextmanager
def new_archive(path: Path) -> Iterator[BinaryIO]:
    """Creates a file that only its owner may read, and removes it after an error. Raises ClusterError."""
    try:
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
        try:
            with open(descriptor, "wb") as file:
                yield file
        except BaseException:
            path.unlink(missing_ok=True)
            raise
    except OSError as error:
        reason = error.strerror or error
        raise ClusterError(f"{path} cannot be created ({reason}); name another file with --output") from None


def _directory(node: NodeId) -> str:
    return "this-machine" if node == HERE else f"node{node}"


def _json(value: object) -> str:
    """The names of locks are bytes, and become text with escapes."""
    return json.dumps(value, indent=1, default=lambda name: name.decode(errors="backslashreplace")) + "\n"


def _text(lines: Iterable[str]) -> str:
    return "".join(f"{printable(line)}\n" for line in lines)
