"""Runs the program that reports the membership of another cluster (docs/guide/membership.md describes its lines).

One program runs per corrald. When it ends, or writes a line that is not valid, this node sees no other node and no
quorum until the program runs again: a membership that is not known must not count as one that is whole."""

import asyncio
import contextlib
import os
import signal
import sys
from collections.abc import Callable, Mapping, Sequence
from typing import Annotated, Final, final

import msgspec

from corral.api.cman import Presence, PresenceProvider
from corral.base.errors import ClusterError, ConfigurationError
from corral.base.ids import NodeId
from corral.base.limits import NODE_NAME_MAX, QUOTED_MAX
from corral.base.text import excerpt
from corral.node import plugins
from corral.node.config import NODES_MAX, ClusterConfig

LINE_MAX: Final = 1 << 16
STATE_MAX: Final = 32
PAUSE_SECONDS: Final = 0.5  # until an ended program is started again; doubled up to the next value
PAUSE_SECONDS_MAX: Final = 10.0
END_SECONDS: Final = 2.0  # for a program to end after its input was closed
CALM_SECONDS: Final = 0.05  # between two reports; of the lines that arrive meanwhile only the newest counts
EXIT_SECONDS: Final = 0.2  # between two looks at whether the program has ended

BUILT_IN: Final[Mapping[str, Sequence[str]]] = {
    name: (sys.executable, "-m", f"corral.corrald.memberships.{name}") for name in ("corosync", "heartbeat", "tipc")
}
NOTHING: Final = Presence(frozenset(), False)

Factory = Callable[[ClusterConfig, NodeId, Callable[[str], None]], PresenceProvider]
"""`factory(config, node, log)` makes the provider for this node; `log` takes a sentence for the log of corrald."""


class Line(msgspec.Struct, forbid_unknown_fields=True):
    """One line of the program. Members are numbers or names of `cluster.toml`."""

    view: Annotated[int, msgspec.Meta(ge=0)]
    members: Annotated[list[int | str], msgspec.Meta(max_length=1024)]
    quorate: bool
    states: dict[str, Annotated[str, msgspec.Meta(max_length=STATE_MAX)]] = {}


_DECODER: Final = msgspec.json.Decoder(Line)


class ReportReader:
    """Reads the lines of one run of a program. `unknown`: members that the configuration does not have. `repeated`:
    the program has used the number of a view again for other members."""

    def __init__(self, config: ClusterConfig) -> None:
        self._nodes: Final[dict[int | str, NodeId]] = {}
        for node in config.nodes:
            self._nodes[node.id] = self._nodes[str(node.id)] = node.id
        for node in config.nodes:
            if node.name:
                self._nodes[node.name] = node.id
        self._last: Line | None = None
        self.unknown: tuple[str, ...] = ()
        self.repeated = False

    def read(self, line: bytes) -> Presence | None:
        """Returns the presence in a line, or None for a view that is not newer than the last one. Raises ClusterError
        for a line that is not valid."""
        if len(line) > LINE_MAX:
            raise ClusterError(f"a line of {len(line)} bytes; at most {LINE_MAX} are accepted")
        try:
            found = _DECODER.decode(line)
        except (msgspec.DecodeError, UnicodeDecodeError) as error:
            shown = line[:80].decode(errors="replace").strip()
            raise ClusterError(f"the line {shown!r} is not valid: {excerpt(str(error), QUOTED_MAX)}") from None
        last = self._last
        if last is not None and found.view <= last.view:
            self.repeated = self.repeated or (found.view == last.view and found != last)
            return None
        self._last = found
        unknown = {excerpt(str(member), NODE_NAME_MAX) for member in found.members if member not in self._nodes}
        self.unknown = tuple(sorted(unknown))[:NODES_MAX]
        nodes = frozenset(self._nodes[member] for member in found.members if member in self._nodes)
        states = {self._nodes[node]: state for node, state in found.states.items() if node in self._nodes}
        return Presence(nodes, found.quorate, tuple(sorted(states.items())))


def command_of(config: ClusterConfig) -> list[str]:
    return list(config.cman.program or BUILT_IN[config.cman.provider])


@final
class ProgramProvider:
    def __init__(self, config: ClusterConfig, node: NodeId, log: Callable[[str], None]) -> None:
        self.name: Final = config.cman.provider
        self.trouble = f"the first report of {self.name}"
        self.failed = False  # the program does not run, or has not reported anything since it failed
        self.heard = False  # there was a report
        self._config = config
        self._node = config.node(node)
        self._log = log
        self._logged = ""
        self._report: Callable[[Presence], None]
        self._task: asyncio.Task[None] | None = None
        self._ending: asyncio.Task[None] | None = None  # ends the last program; `close` may come meanwhile

    def start(self, report: Callable[[Presence], None]) -> None:
        self._report = report
        self._task = asyncio.ensure_future(self._keep_running())

    async def close(self) -> None:
        if self._task is not None:
            self._task.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await self._task
        if self._ending is not None:
            await self._ending

    async def _keep_running(self) -> None:
        pause = PAUSE_SECONDS
        while True:
            started = asyncio.get_running_loop().time()
            await self._run()
            if asyncio.get_running_loop().time() - started > PAUSE_SECONDS_MAX:
                pause = PAUSE_SECONDS
            await asyncio.sleep(pause)
            pause = min(2 * pause, PAUSE_SECONDS_MAX)

    def _failed(self, reason: str) -> None:
        self.trouble = f"{self.name}: {reason}"
        self.failed = True
        self._note(f"the membership of {self.name} is not known: {reason}")
        self._report(NOTHING)

    def _note(self, sentence: str) -> None:
        if sentence != self._logged:
            self._logged = sentence
            self._log(sentence)

    async def _run(self) -> None:
        """Runs the program once, and reports its failure before it waits for its end."""
        argv = command_of(self._config)
        # Spaces separate the nodes, so a name that contains one is left out.
        names = {node.id: node.name if len(node.name.split()) == 1 else "" for node in self._config.nodes}
        environment = {
            **os.environ,
            "CORRAL_CLUSTER": self._config.name,
            "CORRAL_NODE": str(self._node.id),
            "CORRAL_NODE_NAME": self._node.name,
            "CORRAL_NODES": " ".join(f"{node}={name}" for node, name in names.items()),
        }
        try:
            program = await asyncio.create_subprocess_exec(
                *argv,
                stdin=asyncio.subprocess.PIPE,
                stdout=asyncio.subprocess.PIPE,
                stderr=asyncio.subprocess.PIPE,
                start_new_session=True,
                limit=2 * LINE_MAX,
                env=environment,
            )
        except OSError as error:
            self._failed(f"{argv[0]} cannot be started: {error.strerror or error}")
            return
        assert program.stdout is not None
        assert program.stderr is not None
        last = LastLine()
        reading = asyncio.ensure_future(self._read(program.stdout))
        errors = asyncio.ensure_future(last.read(program.stderr))
        try:
            self._failed(await _reason(program, reading, errors, last))
        finally:
            self._ending = asyncio.ensure_future(_end(program, reading, errors))
            await asyncio.shield(self._ending)

    async def _read(self, output: asyncio.StreamReader) -> str:
        """Passes on what the program reports, until it ends (""), or writes a line that is not valid."""
        reader = ReportReader(self._config)
        rest = b""
        while piece := await output.read(LINE_MAX):
            *lines, rest = (rest + piece).split(b"\n")
            newest = None
            try:
                for line in lines:
                    newest = reader.read(line) or newest
            except ClusterError as error:
                return str(error)
            if len(rest) > LINE_MAX:
                return f"a line of more than {LINE_MAX} bytes"
            self._note_ignored(reader)
            if newest is not None:
                self._reported(newest)
            await asyncio.sleep(CALM_SECONDS)
        return ""

    def _note_ignored(self, reader: ReportReader) -> None:
        if reader.unknown:
            names = ", ".join(reader.unknown)
            self._note(f"{self.name} reports nodes that are not in cluster.toml, and corral ignores them: {names}")
        elif reader.repeated:
            self._note(f"{self.name} reports changes without a higher number in `view`, and corral ignores them")
        else:
            self._logged = ""

    def _reported(self, presence: Presence) -> None:
        self.failed, self.heard = False, True
        self.trouble = "" if self._node.id in presence.nodes else f"{self.name} to count this node as present"
        self._report(presence)


@final
class LastLine:
    """The last line that a program writes to standard error."""

    def __init__(self) -> None:
        self._end = b""

    async def read(self, errors: asyncio.StreamReader) -> None:
        while piece := await errors.read(4096):
            self._end = (self._end + piece)[-4096:]

    def shown(self) -> str:
        """Returns the line in brackets, for the end of a sentence; empty if there is none."""
        lines = self._end.decode(errors="replace").strip().splitlines()
        text = excerpt(lines[-1], QUOTED_MAX) if lines else ""
        return f" ({text})" if text else ""


async def _reason(
    program: asyncio.subprocess.Process, reading: asyncio.Task[str], errors: asyncio.Task[None], last: LastLine
) -> str:
    """Waits until the program reports nothing any more, and returns the cause."""
    while program.returncode is None and not reading.done():  # its children may keep the output open
        await asyncio.wait((reading,), timeout=EXIT_SECONDS)
    if not reading.done() or not reading.result():
        await asyncio.wait((reading, errors), timeout=EXIT_SECONDS)
    if reading.done() and (wrong := reading.result()):
        return wrong
    if program.returncode is None:
        return f"the program has closed its output{last.shown()}"
    return f"the program ended with status {program.returncode}{last.shown()}"


async def _end(program: asyncio.subprocess.Process, reading: asyncio.Task[str], errors: asyncio.Task[None]) -> None:
    """Closes the input of the program, which asks it to end, and kills its process group if it does not."""
    assert program.stdin is not None
    assert program.stdout is not None
    program.stdin.close()
    reading.cancel()
    await asyncio.wait((reading,))
    rest = asyncio.ensure_future(_discard(program.stdout))
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(END_SECONDS):
            await program.wait()
    with contextlib.suppress(ProcessLookupError, PermissionError):
        os.killpg(program.pid, signal.SIGKILL)
    exited = asyncio.ensure_future(program.wait())
    await asyncio.wait((rest, errors, exited), timeout=END_SECONDS)
    for task in (rest, errors, exited):
        task.cancel()


async def _discard(output: asyncio.StreamReader) -> None:
    while await output.read(LINE_MAX):
        pass


def provider_of(config: ClusterConfig, node: NodeId, log: Callable[[str], None]) -> PresenceProvider | None:
    """Returns the configured provider, or None for corral's own heartbeats. Raises ConfigurationError."""
    name = config.cman.provider
    if name == "native":
        return None
    if name in BUILT_IN or config.cman.program:
        return ProgramProvider(config, node, log)
    return _factory(name)(config, node, log)


def _factory(name: str) -> Factory:
    """Loads the provider of another package. Raises ConfigurationError."""
    entry = plugins.find(name)
    if entry is None:
        raise ConfigurationError(f"no installed package provides the membership {name}: install it where corrald runs")
    try:
        factory: Factory = entry.load()
    except Exception as error:  # the code of another package
        raise ConfigurationError(f"the membership {name} cannot be loaded from {entry.value}: {error!r}") from error
    return factory
