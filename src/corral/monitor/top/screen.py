"""One screen of `corral top` as lines of text. Nothing here knows the terminal, so tests compare what users see."""

from collections.abc import Iterable, Iterator
from datetime import datetime
from typing import Any, Final

import msgspec
from rich.cells import cell_len
from rich.text import Text

from corral.base.words import count
from corral.monitor.activity import Activity
from corral.monitor.top.tables import LOCKS, MOUNTS, NAME, TABLES, WAITS, Column, Table, chosen, is_troubled
from corral.monitor.top.text import cut, cut_end, fit, measurable, span, wrapped
from corral.monitor.verdict import Health, HealthCheck, Verdict

NAME_MIN: Final = 18  # cells of the column with the name, before another column is left out
USUAL: Final = 80
KEYS: Final = "l f w m i d: the tables above  c checks  s sort  / filter  ? help  q quit"
CONTENDED: Final = {"name": "bold", "waiting": "bold yellow", "waited": "bold yellow"}  # cells of a row with waits
COLOURS: Final = {Health.OK: "green", Health.WARNING: "yellow", Health.ERROR: "red", Health.UNKNOWN: "red"}
SENTENCE_LINES: Final = 4  # of a cause or a next step
FIRST: Final = "waits for the first answer of corrald"
NOTHING: Final = {
    "locks": "no lock is requested at present",
    "files": "no file is used at present",
    "waits": "no request has waited for 0.1 s",
    "mounts": "no node has mounted a filesystem",
    "images": "no guest has an image open with cache=none",
    "datastores": "no node has mounted a filesystem",
}
HELP: Final = """\

l   the locks that all nodes request most
f   the files that the programs of each node use most
w   the requests that wait
m   the mounts of all nodes, and their free space
i   the disks of the running guests, with the latency of their reads and writes
d   the datastores, their space, and the latency of their LUNs
c   the failed checks of `corral health`, and what is not known
s   sort by the next column; S: by the one before
/   show only rows with a text: type it, then Enter; Esc shows all rows again
q   quit; the space bar refreshes now

req/s     requests of programs for a lock, or of the kernel for a file
waiting   requests that wait now
wait/s    the time that all requests together have waited in each second
held by   the highest mode, and the nodes that hold the lock
median    half of the requests have taken longer; p99: one of a hundred has

`corral explain NAME` shows why a program waits for a lock."""


class Choices(msgspec.Struct):
    """The choices of the user. `typing`: the keys change the filter."""

    table: Table = LOCKS
    sorts: dict[str, str] = {}
    filter: str = ""
    limit: int | None = None
    typing: bool = False
    help: bool = False
    checks: bool = False  # they replace the table

    @property
    def sort(self) -> str:
        return self.sorts.get(self.table.name, self.table.sort)

    def press(self, key: str) -> None:
        if self.typing:
            self._type(key)
        elif self.help:
            self.help = False
        elif key == "c":
            self.checks = not self.checks
        elif key in {name[0] for name in TABLES}:
            self.checks = False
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
    line = Text(style="bold red" if is_troubled(row) else "")
    for at, (column, width) in enumerate(columns):
        line.append(" " if at else "")
        line.append(fit(measurable(column.show(row)), width, right=column.right), styles.get(column.key))
    return line


def draw(activity: Activity | Verdict | None, view: Choices, width: int, height: int) -> list[Text]:
    """Returns one screen: `height` lines of at most `width` cells. A verdict alone stands for a corrald that does not
    answer."""
    footer = [_filter_line(view, width)] if view.typing else [_keys(width)]
    if view.help:
        lines = [Text(cut_end(line, width)) for line in HELP.splitlines()]
        footer = [Text(cut_end("any key: back", width), "dim")]
    elif isinstance(activity, Verdict):
        lines = [_title(width), *_checks(activity, width, height - 2, "")]
    elif activity is None:
        lines = [_title(width), Text(cut_end(FIRST, width))]
    elif view.checks:
        lines = list(_header(activity, width))
        lines += _checks(activity.health, width, height - len(lines) - 1, "`corral health` shows all")
        lines += [line for note in activity.notes for line in _sentence(note, width, SENTENCE_LINES, "yellow")]
    else:
        if activity.notes and not view.typing:
            footer.insert(0, _note(activity.notes, width))
        lines = [*_header(activity, width), *_checks(activity.health, width, height // 2 - 2, "the key c shows them")]
        lines.append(_tabs(activity, view, width))
        lines += _rows(activity, view, width, height - len(lines) - 1 - len(footer))
    room = max(0, height - len(footer))
    return [*lines[:room], *[Text()] * (room - len(lines)), *footer][:height]


def _rows(activity: Activity, view: Choices, width: int, limit: int) -> list[Text]:
    columns = columns_for(view.table, width)
    rows = chosen(view.table, activity, view.sort, view.filter)
    if not rows:
        nothing = f'nothing with "{measurable(view.filter)}"' if view.filter else NOTHING[view.table.name]
        nothing += ", as far as is known" if activity.notes else ""
        return [headings(columns, view.sort), Text(cut_end(nothing, width), "dim")]
    limit = min(limit, view.limit or limit)
    return [headings(columns, view.sort), *(row_line(columns, row) for row in rows[: max(0, limit)])]


def plain(activity: Activity, view: Choices, width: int, limit: int) -> list[Text]:
    """The state of the cluster and one table, without a frame around them. Commands stay on one line."""
    checks = [Text(measurable(part), style) for check in activity.health.checks for part, style in _parts(check)]
    lines = [*_header(activity, width), *checks, *_rows(activity, view, width, limit)]
    lines += [Text(measurable(note)) for note in activity.notes]
    for line in lines:
        line.rstrip()
    return lines


def _title(width: int) -> Text:
    return Text(cut_end("corral top", width), "bold")


def _sentence(text: str, width: int, lines: int, style: str = "red") -> list[Text]:
    return [Text(line, style) for line in wrapped(text, width, max(1, lines))]


def _parts(check: HealthCheck) -> list[tuple[str, str]]:
    """The sentences of a check, each with its style."""
    return [(f"{check.code}: {check.cause}", COLOURS[check.severity]), (f"what to do: {check.next_step}", "")]


def _checks(verdict: Verdict, width: int, room: int, elsewhere: str) -> list[Text]:
    """The worst checks that fit into `room` lines, and the number of the others. The first one is always shown."""
    lines: list[Text] = []
    for shown, check in enumerate(verdict.checks):
        more = [line for part, style in _parts(check) for line in _sentence(part, width, SENTENCE_LINES, style)]
        left = len(verdict.checks) - shown
        if shown and len(lines) + len(more) + (left > 1) > room:
            rest = f"and {count(left, 'more check')}; {elsewhere}"
            return [*lines, Text(cut_end(rest, width), COLOURS[check.severity])]
        lines += more
    return lines


def _header(activity: Activity, width: int) -> Iterator[Text]:
    """Two lines: the state of the cluster, and the links. The cause of a wait may need more."""
    state = "quorate" if activity.quorate else "no quorum"
    if activity.quorate:
        state += ", active" if activity.active else ", not active"
    left = f"{measurable(activity.cluster)}: {len(activity.members)} of {activity.nodes} nodes, {state}"
    if (votes := activity.votes) and (votes.present, votes.expected) != (len(activity.members), activity.nodes):
        left += f", {votes.present} of {votes.expected} votes"
    left += f"  HEALTH_{activity.health.status.name}"
    right = f"{measurable(activity.node)} {datetime.fromtimestamp(activity.time).astimezone():%H:%M:%S}"
    yield _both(left, right, width, f"bold {COLOURS[activity.health.status]}")
    if activity.waits_for:
        yield from _sentence(f"waits for {activity.waits_for}", width, 3)
    else:
        yield Text(cut_end(_links(activity, width), width))


def _links(activity: Activity, width: int) -> str:
    """Links that are missing, or else the round-trip times; the longest ones first if there is no room for all."""
    away = [name for name, link in activity.links.items() if link != "up"]
    down = [measurable(name) + " (maintenance)" * (name in activity.standby) for name in away]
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
        rows = sum(bool(row.name) for row in table.rows(activity)) if table in (WAITS, MOUNTS) else 0
        line.append(f" {table.name}{f': {rows}' if rows else ''} ", "bold reverse" if table is view.table else "")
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
