"""One screen of `corral top` as lines of text. Nothing here knows the terminal, so tests compare what users see."""

from collections.abc import Iterable, Iterator
from datetime import datetime
from typing import Any, Final

import msgspec
from rich.cells import cell_len
from rich.text import Text

from corral.monitor.activity import Activity
from corral.monitor.top.tables import LOCKS, NAME, TABLES, WAITS, Column, Table, chosen
from corral.monitor.top.text import cut, cut_end, fit, measurable, span, wrapped

NAME_MIN: Final = 18  # cells of the column with the name, before another column is left out
USUAL: Final = 80
KEYS: Final = "l locks  f files  w waits  s sort  / filter  ? help  q quit"
CONTENDED: Final = {"name": "bold", "waiting": "bold yellow", "waited": "bold yellow"}  # cells of a row with waits
FIRST: Final = "waits for the first answer of corrald"
NOTHING: Final = {
    "locks": "no lock is requested at present",
    "files": "no file of this node is used at present",
    "waits": "no request has waited for 0.1 s",
}
HELP: Final = """\

l   the locks that all nodes request most
f   the files that programs of this node use most
w   the requests that wait
s   sort by the next column; S: by the one before
/   show only rows with a text: type it, then Enter; Esc shows all rows again
q   quit; the space bar refreshes now

req/s     requests of programs for a lock, or of the kernel for a file
waiting   requests that wait now
wait/s    the time that all requests together have waited in each second
held by   the highest mode, and the nodes that hold the lock

`corral explain NAME` shows why a program waits for a lock."""


class Choices(msgspec.Struct):
    """The choices of the user. `typing`: the keys change the filter."""

    table: Table = LOCKS
    sorts: dict[str, str] = {}
    filter: str = ""
    limit: int | None = None
    typing: bool = False
    help: bool = False

    @property
    def sort(self) -> str:
        return self.sorts.get(self.table.name, self.table.sort)

    def press(self, key: str) -> None:
        if self.typing:
            self._type(key)
        elif self.help:
            self.help = False
        elif key in ("l", "f", "w"):
            self.table = next(table for table in TABLES.values() if table.name[0] == key)
        elif key in ("s", "S"):
            keys = self.table.keys
            self.sorts[self.table.name] = keys[(keys.index(self.sort) + (1 if key == "s" else -1)) % len(keys)]
        elif key == "/":
            self.typing = True
        elif key == "\x1b":
            self.filter = ""
        elif key in ("?", "h"):
            self.help = True

    def _type(self, key: str) -> None:
        if key in ("\r", "\n"):
            self.typing = False
        elif key == "\x1b":
            self.typing, self.filter = False, ""
        elif key in ("\x7f", "\b"):
            self.filter = self.filter[:-1]
        elif key == "\x15":  # Ctrl-U
            self.filter = ""
        elif key.isprintable() and len(self.filter) < 64:
            self.filter += key


def columns_for(table: Table, width: int) -> list[tuple[Column, int]]:
    """The columns that a screen of this width has, with their widths."""
    columns = list(table.columns)
    more = max(0, width - USUAL)
    while True:
        widths = [column.width + int(column.wide * more) for column in columns]
        room = width - sum(widths) - (len(columns) - 1)
        if room >= NAME_MIN or len(columns) == 1:
            break
        columns.remove(min(columns, key=lambda column: column.keeps))
    return [(c, wide if c.width != NAME else max(1, room)) for c, wide in zip(columns, widths, strict=True)]


def headings(columns: Iterable[tuple[Column, int]], sort: str) -> Text:
    line = Text()
    for at, (column, width) in enumerate(columns):
        line.append(" " if at else "", "reverse")
        title = fit(column.title, width, right=column.right)
        line.append(title, "reverse bold underline" if column.key == sort else "reverse")
    return line


def row_line(columns: Iterable[tuple[Column, int]], row: Any) -> Text:
    styles = CONTENDED if getattr(row, "waiting", 0) else {}
    line = Text()
    for at, (column, width) in enumerate(columns):
        line.append(" " if at else "")
        line.append(fit(measurable(column.show(row)), width, right=column.right), styles.get(column.key))
    return line


def draw(activity: Activity | None, trouble: str, view: Choices, width: int, height: int) -> list[Text]:
    """`height` lines of at most `width` cells. `trouble`: why there is no present activity."""
    footer = [_filter_line(view, width)] if view.typing else [_keys(width)]
    if view.help:
        lines = [Text(cut_end(line, width)) for line in HELP.splitlines()]
        footer = [Text(cut_end("any key: back", width), "dim")]
    elif trouble:
        lines = [_title(width), *_sentence(trouble, width, height - 2)]
    elif activity is None:
        lines = [_title(width), Text(cut_end(FIRST, width))]
    else:
        if activity.notes and not view.typing:
            footer.insert(0, _note(activity.notes, width))
        lines = [*_header(activity, width), _tabs(activity, view, width)]
        lines += _rows(activity, view, width, height - len(lines) - 1 - len(footer))
    room = max(0, height - len(footer))
    return [*lines[:room], *[Text()] * (room - len(lines)), *footer][:height]


def _rows(activity: Activity, view: Choices, width: int, limit: int) -> list[Text]:
    columns = columns_for(view.table, width)
    rows = chosen(view.table, activity, view.sort, view.filter)
    if not rows:
        nothing = f'nothing with "{measurable(view.filter)}"' if view.filter else NOTHING[view.table.name]
        return [headings(columns, view.sort), Text(cut_end(nothing, width), "dim")]
    limit = min(limit, view.limit or limit)
    return [headings(columns, view.sort), *(row_line(columns, row) for row in rows[: max(0, limit)])]


def plain(activity: Activity, view: Choices, width: int, limit: int) -> list[Text]:
    """The state of the cluster and one table, without a frame around them."""
    lines = [*_header(activity, width), *_rows(activity, view, width, limit)]
    lines += [Text(measurable(note)) for note in activity.notes]
    for line in lines:
        line.rstrip()
    return lines


def _title(width: int) -> Text:
    return Text(cut_end("corral top", width), "bold")


def _sentence(text: str, width: int, lines: int) -> list[Text]:
    return [Text(line, "red") for line in wrapped(text, width, max(1, lines))]


def _header(activity: Activity, width: int) -> Iterator[Text]:
    """Two lines: the state of the cluster, and the links. The cause of a wait may need more."""
    state = "quorate" if activity.quorate else "no quorum"
    if activity.quorate:
        state += ", active" if activity.active else ", not active"
    left = f"{measurable(activity.cluster)}: {len(activity.members)} of {activity.nodes} nodes, {state}"
    right = f"{measurable(activity.node)} {datetime.fromtimestamp(activity.time).astimezone():%H:%M:%S}"
    yield _both(left, right, width, "bold" if activity.quorate and activity.active else "bold red")
    if activity.waits_for:
        yield from _sentence(f"waits for {activity.waits_for}", width, 3)
    else:
        yield Text(cut_end(_links(activity, width), width))


def _links(activity: Activity, width: int) -> str:
    """Links that are missing, or else the round-trip times; the longest ones first if there is no room for all."""
    down = [measurable(name) for name, link in activity.links.items() if link != "up"]
    if down or not activity.links:
        return f"no link to {', '.join(down)}" if down else "the only node"
    if not activity.round_trips:
        return f"links to {', '.join(map(measurable, activity.links))}"
    trips = [f"{measurable(name)} {span(trip)}" for name, trip in activity.round_trips.items()]
    line = f"round trips: {', '.join(trips)}"
    if cell_len(line) <= width:
        return line
    longest = sorted(activity.round_trips.items(), key=lambda trip: -trip[1])
    return f"longest round trips: {', '.join(f'{measurable(name)} {span(trip)}' for name, trip in longest)}"


def _both(left: str, right: str, width: int, style: str) -> Text:
    room = width - cell_len(right) - 2
    if room < cell_len(left):
        return Text(cut_end(left, width), style)
    line = Text(fit(left, room), style)
    line.append(f"  {right}", "not bold default")
    return line


def _tabs(activity: Activity, view: Choices, width: int) -> Text:
    line = Text()
    for table in TABLES.values():
        waits = len(activity.waits) if table is WAITS else 0
        line.append(f" {table.name}{f': {waits}' if waits else ''} ", "bold reverse" if table is view.table else "")
    title = next(column.title for column in view.table.columns if column.key == view.sort)
    line.append(f"  by {title}", "dim")
    if view.filter and not view.typing:
        line.append(f', only "{measurable(view.filter)}"', "yellow")
    line.truncate(width)
    return line


def _filter_line(view: Choices, width: int) -> Text:
    return Text(cut(f"only rows with: {measurable(view.filter)}_", width), "yellow")


def _keys(width: int) -> Text:
    return Text(KEYS if width >= len(KEYS) else cut_end("? help  q quit", width), "dim")


def _note(notes: list[str], width: int) -> Text:
    more = f" (and {len(notes) - 1} more)" if len(notes) > 1 else ""
    return Text(cut_end(cut_end(measurable(notes[0]), max(1, width - len(more))) + more, width), "yellow")
