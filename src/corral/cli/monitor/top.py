"""The command `corral top` shows a screen that is drawn again and again, one plain table, or a JSON document a line."""

import asyncio
from contextlib import suppress
from typing import Any, Final, final

import click
import msgspec

from corral.base.errors import ClusterError
from corral.cli.monitor.terminal import Terminal
from corral.cli.options import Time
from corral.cli.output import has_screen, print_json_line, print_styled, tell, terminal_width
from corral.cli.target import (
    asks_member,
)
from corral.monitor.activity import Activity
from corral.monitor.observing import Observation
from corral.monitor.top import screen
from corral.monitor.top.following import Follower
from corral.monitor.top.tables import LISTS, LOCKS, TABLES, Table, chosen
from corral.real.clock import timestamp

ROWS: Final = 20  # of --once and --json


@final
class Top:
    """The interactive screen. Keys and signals only leave a note for `run`, so that each error ends it in order."""

    def __init__(self, socket: str, view: screen.Choices, interval: float) -> None:
        self._follower = Follower(socket, interval, lambda _: self._changed.set())
        self._view = view
        self._keys: list[str] = []
        self._status: int | None = None
        self._changed = asyncio.Event()  # there is something to draw

    async def run(self) -> int:
        """Returns the exit status."""
        follower = self._follower
        following = asyncio.ensure_future(follower.run())
        following.add_done_callback(lambda _: self._changed.set())  # it has failed
        try:
            with Terminal(self._pressed, self._changed.set, self._end) as terminal:
                while self._status is None:
                    shown = follower.activity or (follower.observation and follower.observation.verdict)
                    terminal.draw(screen.draw(shown, self._view, *terminal.size))
                    await self._changed.wait()
                    self._changed.clear()
                    self._handle_keys()
                    if following.done():
                        following.result()
            return self._status
        finally:
            following.cancel()
            await asyncio.wait((following,))

    def _pressed(self, key: str) -> None:
        self._keys.append(key)
        self._changed.set()

    def _handle_keys(self) -> None:
        keys, self._keys = self._keys, []
        for key in keys:
            if key == "q" and not self._view.typing:
                self._status = 0
            elif key == " " and not (self._view.typing or self._view.help):
                self._follower.hurried.set()
            else:
                self._view.press(key)

    def _end(self, number: int) -> None:
        self._status = 128 + number
        self._changed.set()


class _PrintedOnce(Exception):
    """Ends the follower after the only table."""


async def _print(socket: str, view: screen.Choices, interval: float, *, once: bool, as_json: bool) -> None:
    """Raises ClusterError with `once` if corrald does not answer. Otherwise it waits until corrald is back."""
    reported = ""

    def changed(seen: Observation) -> None:
        nonlocal reported
        if seen.error and once:
            raise ClusterError(seen.error)
        if seen.error not in ("", reported):
            tell(f"waits for corrald: {seen.error}")
        reported = seen.error

    def measured(activity: Activity) -> None:
        if as_json:
            print_json_line(_document(activity, view))
        else:
            limit = _limit(view.table, activity, view)
            print_styled(screen.plain(activity, view, terminal_width(screen.USUAL), limit))
        if once:
            raise _PrintedOnce

    with suppress(_PrintedOnce):
        await Follower(socket, interval, changed, measured).run()


def _limit(table: Table, activity: Activity, view: screen.Choices) -> int:
    """The other tables are rankings, but a reader expects every row of a list."""
    return view.limit or (len(table.rows(activity)) if table in LISTS else ROWS)


def _document(activity: Activity, view: screen.Choices) -> dict[str, Any]:
    """All tables, each in its order."""
    found: dict[str, Any] = msgspec.to_builtins(activity)
    for table in TABLES.values():
        sort = view.sorts.get(table.name, table.sort)
        rows = chosen(table, activity, sort, view.filter)[: _limit(table, activity, view)]
        found[table.name] = [{k: _rounded(v) for k, v in msgspec.to_builtins(row).items()} for row in rows]
    return {**found, "at": activity.time, "time": timestamp(activity.time), "seconds": round(activity.seconds, 3)}


def _rounded(value: Any) -> Any:
    return round(value, 6) if isinstance(value, float) else value


@click.command()
@click.argument("table", type=click.Choice(list(TABLES)), default=LOCKS.name)
@click.option("--once", is_flag=True, help="Print one plain table after a second, and end. Usual without a terminal.")
@click.option("--json", "as_json", is_flag=True, help="Print a JSON document a line, with all tables.")
@click.option("--sort", metavar="COLUMN", help="Sort by this column, such as wait/s.")
@click.option("--filter", "wanted", default="", metavar="TEXT", help="Show only rows that contain TEXT.")
@click.option(
    "--interval",
    type=Time(click.FloatRange(0.2, 3600)),
    default=2,
    show_default=True,
    help="Time between refreshes of the tables. A change of the health shows at once.",
)
@click.option(
    "--limit",
    type=click.IntRange(1, 256),
    metavar="ROWS",
    help=f"Rows of a table.  [default: what fits; {ROWS} with --once and --json]",
)
@asks_member
def top(
    socket: str,
    table: str,
    once: bool,
    as_json: bool,
    sort: str | None,
    wanted: str,
    interval: float,
    limit: int | None,
) -> None:
    """Show what the cluster does right now. TABLE is locks (the most used ones), files (the most used ones of
    each mount), waits (requests that wait), mounts (of all nodes), images (of running guests, with their latency), or
    datastores.

    The key ? shows the other keys."""
    view = screen.Choices(table=TABLES[table], sorts=_sorts(TABLES[table], sort), filter=wanted, limit=limit)
    interactive = not once and not as_json and has_screen()
    if interactive:
        raise SystemExit(asyncio.run(_run(socket, view, interval)))
    try:
        asyncio.run(_print(socket, view, interval, once=once or not as_json, as_json=as_json))
    except KeyboardInterrupt:
        raise SystemExit(130) from None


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
