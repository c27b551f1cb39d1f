"""Status and explain name the writes that wait for the disk."""

import asyncio

from corral.base.errors import ClusterError
from corral.base.time import MILLISECOND
from corral.monitor.diskwaits import disk_waits


def waits(*figures):
    async def ask(question):
        assert question == "figures"
        return [{"pid": pid, "figures": each} for pid, each in enumerate(figures)]

    return asyncio.run(disk_waits(ask))


def test_only_writes_that_have_waited_for_a_while_are_named() -> None:
    (found,) = waits(
        None,
        {"gfs:earlier": {"dirty_bytes": 5}, "loop": {}},
        {"gfs:quick": {"writes_waiting": 9, "writes_waited_ns": 3 * MILLISECOND}},
        {"gfs:home": {"writes_waiting": 64, "writes_waited_ns": 1500 * MILLISECOND}},
    )
    assert (found["pid"], found["filesystem"], found["writes"], found["waited"]) == (3, "home", 64, 1.5)
    assert found["text"].startswith("filesystem home has 64 writes waiting for the disk, the oldest since 1.5 s")


def test_an_earlier_corrald_reports_none() -> None:
    async def ask(_question):
        raise ClusterError("no such question")

    assert asyncio.run(disk_waits(ask)) == []
