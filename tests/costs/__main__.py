"""Counts all rows, prints them with what has changed, and writes them into bench/costs.md."""

from tests.costs import table
from tests.costs.rig import count
from tests.costs.rows import ROWS

before, now = table.committed(), {title: count(row) for title, row in ROWS.items()}
table.write(now)
print(table.text_of(now))
for title, costs in now.items():
    for change in table.changes(before.get(title, costs), costs):
        print(f"{title}: {change}")
