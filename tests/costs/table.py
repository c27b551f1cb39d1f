"""The committed tables of bench/costs.md: first that of operations, then that of hosts."""

import re
from pathlib import Path

from tests.costs.rig import Costs
from tests.costs.rows import TIMES

PAGE = Path(__file__).parents[2] / "bench/costs.md"
TABLE = re.compile(r"(?m)(?:^\|.*\n)+")
SUMS = ("FUSE requests", "messages", "disk reads", "disk writes", "flushes", "Python calls")
COLUMNS = (*SUMS, "reads and writes in series", "all disk requests in series", "messages in series")
RISE_MAX = 0.05
FALL_MAX = 0.2  # A gain that the table does not have could be lost again unnoticed.


def committed() -> dict[str, Costs]:
    lines = TABLE.findall(PAGE.read_text())[0].splitlines()
    rows = (line.strip("| ").split(" | ") for line in lines if line.startswith("| "))
    return {title: Costs(*(int(cell.replace(",", "")) for cell in cells)) for title, *cells in list(rows)[1:]}


def text_of(table: dict[str, Costs]) -> str:
    lines = [f"| {TIMES} times | {' | '.join(COLUMNS)} |", "|---|" + "--:|" * len(COLUMNS)]
    lines += [f"| {title} | {' | '.join(f'{count:,}' for count in costs)} |" for title, costs in table.items()]
    return "\n".join(lines) + "\n"


def write(table: dict[str, Costs]) -> None:
    PAGE.write_text(TABLE.sub(lambda _: text_of(table), PAGE.read_text(), count=1))


def write_growth(row: str) -> None:
    """Puts a row into the table of hosts, in place of the one with the same hosts and datastores."""
    page = PAGE.read_text()
    old = TABLE.findall(page)[1]
    heading, rule, *lines = old.splitlines()
    rows = {(int(line.split("|")[2]), int(line.split("|")[1])): line for line in (*lines, row)}
    PAGE.write_text(page.replace(old, "\n".join((heading, rule, *(rows[size] for size in sorted(rows)), ""))))


def changes(before: Costs, now: Costs) -> list[str]:
    """Returns a phrase for each count that differs by more than the table allows."""
    return [
        f"{column} {'rose' if new > old else 'fell'} from {old:,} to {new:,}"
        for column, old, new in zip(COLUMNS, before, now, strict=True)
        if new > old * (1 + RISE_MAX) or new < old * (1 - FALL_MAX) - 1
    ]
