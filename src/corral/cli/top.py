"""`corral top`: a screen that is drawn again and again, one plain table, or a JSON document a line."""

import asyncio
from collections.abc import AsyncGenerator
from contextlib import aclosing, suppress
from typing import Any, Final, final

import click
import msgspec

from corral.base.errors import ClusterError
from corral.cli.output import has_screen, print_json_line, print_styled, tell, terminal_width
from corral.cli.terminal import Terminal
from corral.monitor.activity import Activity, compare
from corral.monitor.sampling import Reader, Sample
from corral.monitor.top import screen
from corral.monitor.top.tables import LOCKS, TABLES, Table, chosen
from corral.real.clock import timestamp

FIRST_S: Final = 1.0  # between the first two samples
ROWS: Final = 20  # of --once and --json


@final
class Top:
    """The interactive screen. Keys and signals only leave a note for `run`, so that each error ends it in order."""

    def __init__(self, socket: str, view: screen.Choices, interval: float) -> None:
        self._reader = Reader(socket)
        self._view = view
        self._interval = interval
        self._activity: Activity | None = None
        self._trouble = ""
        self._keys: list[str] = []
        self._status: int | None = None
        self._changed = asyncio.Event()  # there is something to draw
        self._wanted = asyncio.Event()  # a new sample, before its time

    async def run(self) -> int:
        """Returns the exit status."""
        refreshing = asyncio.ensure_future(self._refresh())
        refreshing.add_done_callback(lambda _: self._changed.set())  # it has failed
        try:
            with Terminal(self._pressed, self._changed.set, self._end) as terminal:
                while self._status is None and not refreshing.done():
                    terminal.draw(screen.draw(self._activity, self._trouble, self._view, *terminal.size))
                    await self._changed.wait()
                    self._changed.clear()
                    self._handle_keys()
            return self._status if self._status is not None else refreshing.result()
        finally:
            refreshing.cancel()
            await asyncio.wait((refreshing,))
            await self._reader.close()

    async def _refresh(self) -> int:
        before: Sample | None = None
        while True:
            pause = FIRST_S
            try:
                sample = await self._reader.read()
            except ClusterError as error:
                before, self._trouble = None, f"waits for corrald: {error}"
            else:
                self._activity, self._trouble = compare(before, sample), ""
                if before is not None:
                    pause = self._interval
                before = sample
            self._changed.set()
            self._wanted.clear()
            with suppress(TimeoutError):
                async with asyncio.timeout(pause):
                    await self._wanted.wait()

    def _pressed(self, key: str) -> None:
        self._keys.append(key)
        self._changed.set()

    def _handle_keys(self) -> None:
        keys, self._keys = self._keys, []
        for key in keys:
            if key == "q" and not self._view.typing:
                self._status = 0
            elif key == " " and not (self._view.typing or self._view.help):
                self._wanted.set()
            else:
                self._view.press(key)

    def _end(self, number: int) -> None:
        self._status = 128 + number
        self._changed.set()


async def _activities(socket: str, interval: float, *, once: bool) -> AsyncGenerator[Activity, None]:
    """Raises ClusterError with `once`; otherwise waits until corrald is back."""
    reader = Reader(socket)
    before: Sample | None = None
    reported = ""
    try:
        while True:
            try:
                sample = await reader.read()
            except ClusterError as error:
                if once:
                    raise
                if str(error) != reported:
                    tell(f"waits for corrald: {error}")
                before, reported = None, str(error)
                await asyncio.sleep(FIRST_S)
                continue
            reported = ""
            if before is not None:
                yield compare(before, sample)
                if once:
                    return
            pause = FIRST_S if before is None else interval
            before = sample
            await asyncio.sleep(pause)
    finally:
        await reader.close()


async def _print(socket: str, view: screen.Choices, interval: float, *, once: bool, as_json: bool) -> None:
    async with aclosing(_activities(socket, interval, once=once)) as activities:
        async for activity in activities:
            if as_json:
                print_json_line(_document(activity, view))
            else:
                _print_table(activity, view)


def _document(activity: Activity, view: screen.Choices) -> dict[str, Any]:
    """All three tables, each in its order."""
    found: dict[str, Any] = msgspec.to_builtins(activity)
    for table in TABLES.values():
        sort = view.sorts.get(table.name, table.sort)
        rows = chosen(table, activity, sort, view.filter)[: view.limit or ROWS]
        found[table.name] = [{k: _rounded(v) for k, v in msgspec.to_builtins(row).items()} for row in rows]
    return {**found, "at": activity.time, "time": timestamp(activity.time), "seconds": round(activity.seconds, 3)}


def _rounded(value: Any) -> Any:
    return round(value, 6) if isinstance(value, float) else value


def _print_table(activity: Activity, view: screen.Choices) -> None:
    print_styled(screen.plain(activity, view, terminal_width(screen.USUAL), view.limit or ROWS))


@click.command()
@click.argument("table", type=click.Choice(list(TABLES)), default=LOCKS.name)
@click.option("--once", is_flag=True, help="Print one plain table after a second, and end. Usual without a terminal.")
@click.option("--json", "as_json", is_flag=True, help="Print a JSON document a line, with all three tables.")
@click.option("--sort", metavar="COLUMN", help="Sort by this column, such as wait/s.")
@click.option("--filter", "wanted", default="", metavar="TEXT", help="Show only rows that contain TEXT.")
@click.option(
    "--interval",
    type=click.FloatRange(0.2, 3600),
    default=2,
    show_default=True,
    metavar="SECONDS",
    help="Time between refreshes.",
)
@click.option(
    "--limit",
    type=click.IntRange(1, 256),
    metavar="ROWS",
    help=f"Rows of a table.  [default: what fits; {ROWS} with --once and --json]",
)
@click.pass_context
def top(
    context: click.Context,
    table: str,
    once: bool,
    as_json: bool,
    sort: str | None,
    wanted: str,
    interval: float,
    limit: int | None,
) -> None:
    """Show what the cluster does right now. TABLE is locks (the most used ones), files (of the mounts of this node), or
    waits (requests that wait).

    The key ? shows the other keys."""
    view = screen.Choices(table=TABLES[table], sorts=_sorts(TABLES[table], sort), filter=wanted, limit=limit)
    interactive = not once and not as_json and has_screen()
    if interactive:
        context.exit(asyncio.run(_run(context.obj, view, interval)))
    try:
        asyncio.run(_print(context.obj, view, interval, once=once or not as_json, as_json=as_json))
    except KeyboardInterrupt:
        context.exit(130)


async def _run(socket: str, view: screen.Choices, interval: float) -> int:
    return await Top(socket, view, interval).run()


def _sorts(table: Table, sort: str | None) -> dict[str, str]:
    """The title of a column in the table is as good as its name."""
    if sort is None:
        return {}
    for column in table.columns:
        if column.key and sort in (column.key, column.title):
            return {table.name: column.key}
    raise click.BadParameter(f"{table.name} have {', '.join(table.keys)}, not {sort!r}", param_hint="--sort")
