"""No operation costs more than the committed table allows."""

import pytest

from corral.gfs.ops.names import Names
from tests.costs import hosts, table
from tests.costs.rig import Costs, count, in_series
from tests.costs.rows import ROWS

pytestmark = pytest.mark.interpreted  # Calls of compiled functions cannot be counted.


@pytest.mark.slow
@pytest.mark.parametrize("title", ROWS)
def test_an_operation_costs_what_the_table_has(title):
    changes = table.changes(table.committed()[title], count(ROWS[title]))
    assert not changes, f"{'; '.join(changes)}. If that is meant, run `make costs`, and give the reason in the commit"


@pytest.mark.slow
def test_a_failure_and_a_join_read_no_more_with_more_hosts():
    """GFS-179: they read one journal of 4 MiB. A start and a rest may cost the same for each host."""
    few, many = (hosts.measure(count, 1, journal_blocks=1024) for count in (3, 6))
    assert many.failure.mib_read < 1.1 * few.failure.mib_read < 6
    assert many.join.mib_read < 1.1 * few.join.mib_read < 6
    assert many.start.mib_read / 6 < 1.2 * few.start.mib_read / 3
    assert many.rest.mib_read / 6 < 1.2 * few.rest.mib_read / 3


def test_the_table_has_no_other_rows():
    assert list(table.committed()) == list(ROWS)


def test_requests_that_overlap_count_once_in_series():
    spans = [(0, 9), (1, 2), (1, 3), (2, 4), (5, 6), (9, 11)]
    assert (in_series(spans, 10), in_series(spans, 11)) == (3, 4)


def test_a_rise_of_five_percent_is_the_limit():
    before = Costs(100, 0, 0, 0, 0, 1000, 0, 0, 0)
    assert table.changes(before, before._replace(requests=105)) == []
    assert table.changes(before, before._replace(requests=106, flushes=1, calls=700)) == [
        "FUSE requests rose from 100 to 106",
        "flushes rose from 0 to 1",
        "Python calls fell from 1,000 to 700",
    ]


@pytest.mark.slow
def test_a_planted_cost_is_noticed(monkeypatch):
    make = Names.make

    async def make_and_commit(names, *arguments, **named):
        made = await make(names, *arguments, **named)
        await names.volume.journal.commit()
        return made

    monkeypatch.setattr(Names, "make", make_and_commit)
    changes = table.changes(table.committed()["`mkdir`"], count(ROWS["`mkdir`"]))
    assert {change.partition(" rose ")[0] for change in changes} >= {"disk writes", "flushes", "Python calls"}
