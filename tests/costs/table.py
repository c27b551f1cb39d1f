"""The committed table of costs, which is the only table of bench/costs.md."""

import re
from pathlib import Path

from tests.costs.rig import Costs
from tests.costs.rows import TIMES

PAGE = Path(__file__).parents[2] / "bench/costs.md"
COLUMNS = ("FUSE requests", "messages", "disk reads", "disk writes", "flushes", "Python calls")
RISE_MAX = 0.05
FALL_MAX = 0.2  # A gain that the table does not have could be lost again unnoticed.


def committed() -> dict[str, Costs]:
    rows = (line.strip("| ").split(" | ") for line in PAGE.read_text().splitlines() if line.startswith("| "))
    return {title: Costs(*(int(cell.replace(",", "")) for cell in cells)) for title, *cells in list(rows)[1:]}


def text_of(table: dict[str, Costs]) -> str:
    lines = [f"| {TIMES} times | {' | '.join(COLUMNS)} |", "|---|" + "--:|" * len(COLUMNS)]
    lines += [f"| {title} | {' | '.join(f'{count:,}' for count in costs)} |" for title, costs in table.items()]
    return "\n".join(lines) + "\n"


def write(table: dict[str, Costs]) -> None:
    PAGE.write_text(re.sub(r"(?m)(^\|.*\n)+", lambda _: text_of(table), PAGE.read_text()))


def changes(before: Costs, now: Costs) -> list[str]:
    """Returns a phrase for each count that differs by more than the table allows."""
    return [
        f"{column} {'rose' if new > old else 'fell'} from {old:,} to {new:,}"
        for column, old, new in zip(COLUMNS, before, now, strict=True)
        if new > old * (1 + RISE_MAX) or new < old * (1 - FALL_MAX) - 1
    ]
