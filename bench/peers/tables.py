"""The figures of a run, the leads of corral, and the tables that show them."""

import itertools
import statistics
from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

from bench.peers.trace import Series

OURS: Final = "corral"
NONE: Final = "-"


class Figure(NamedTuple):
    """One operation of one row on one filesystem."""

    row: str
    filesystem: str
    variant: str  # empty for the main settings of the filesystem
    ms: float
    series: Series | None


class Lead(NamedTuple):
    """The peer's time divided by corral's. It is None if one of them lacks the row, or waits for no request."""

    time: float | None
    series: float | None


def milliseconds(times: Sequence[Sequence[float]]) -> float:
    """Returns the time of one operation, from the seconds of each operation on each node. It counts only the period
    in which all nodes were at work, because the last node is faster alone."""
    ends = [list(itertools.accumulate(node)) for node in times]
    period = min(node[-1] for node in ends)
    return 1000 * period / sum(end <= period for node in ends for end in node)


def _variants(figures: Iterable[Figure], row: str, filesystem: str) -> list[Figure]:
    """Returns the fastest first."""
    found = (figure for figure in figures if (figure.row, figure.filesystem) == (row, filesystem))
    return sorted(found, key=lambda figure: figure.ms)


def lead(figures: Sequence[Figure], row: str, peer: str) -> Lead:
    """The peer counts with its best variant for each of the two leads."""
    ours, theirs = _variants(figures, row, OURS), _variants(figures, row, peer)
    if not ours or not theirs:
        return Lead(None, None)
    own, other = (min((each.series.ms for each in side if each.series), default=0) for side in (ours, theirs))
    return Lead(theirs[0].ms / ours[0].ms, other / own if own and other else None)


def mean_lead(figures: Sequence[Figure], rows: Iterable[str], peer: str) -> Lead:
    """Returns the geometric means over the rows that have a lead."""
    leads = [lead(figures, row, peer) for row in rows]
    times, series = [each.time for each in leads if each.time], [each.series for each in leads if each.series]
    return Lead(*(statistics.geometric_mean(values) if values else None for values in (times, series)))


def _number(value: float | None) -> str:
    if value is None:
        return NONE
    return f"{value:,.0f}" if value >= 99.5 else f"{value:.3g}" if value >= 1 else f"{round(value, 4):.2g}"


def _cell(variants: list[Figure], unit_ms: float = 1) -> str:
    if not variants:
        return NONE
    best = variants[0]
    series = f" ({_number(best.series.requests)}+{_number(best.series.packets)})" if best.series else ""
    return f"{_number(best.ms / unit_ms)}{series} {best.variant}".rstrip()


def _lead_cell(found: Lead) -> str:
    return _number(found.time) + (f" ({_number(found.series)})" if found.series else "")


def markdown(heads: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """The columns are aligned, so that it also reads well in a terminal."""
    lines = [heads, *rows]
    widths = [max(3, *map(len, column)) for column in zip(*lines, strict=True)]
    lines.insert(1, ["-" * width for width in widths])
    return "\n".join(f"| {' | '.join(map(str.ljust, line, widths))} |" for line in lines)


def rows_table(figures: Sequence[Figure], rows: Sequence[str], filesystems: Sequence[str]) -> str:
    peers = [name for name in filesystems if name != OURS] if OURS in filesystems else []
    lines = [
        [
            row,
            *(_cell(_variants(figures, row, name)) for name in filesystems),
            *(_lead_cell(lead(figures, row, peer)) for peer in peers),
        ]
        for row in rows
    ]
    if peers:
        means = (_lead_cell(mean_lead(figures, rows, peer)) for peer in peers)
        lines.append(["geometric mean", *("" for _ in filesystems), *means])
    return markdown(["milliseconds", *filesystems, *(f"lead over {peer}" for peer in peers)], lines)


def mounts_table(figures: Sequence[Figure], rows: Sequence[str], filesystems: Sequence[str]) -> str:
    lines = ([row, *(_cell(_variants(figures, row, name), 1000) for name in filesystems)] for row in rows)
    return markdown(["seconds", *filesystems], lines)
