"""`Cluster.mount_changes` with an imitated corrald whose mounts never change."""

import asyncio

import pytest

from corral import Cluster, NotMember


class Corrald:
    """It ends during the first `ends` questions for the mounts. `waits` counts the questions that it keeps open."""

    def __init__(self, ends=0):
        self.ends, self.waits = ends, 0
        self.cluster = Cluster("unused")
        self.cluster._link = self

    async def ask(self, what, seen=None):
        if seen is not None:
            self.waits += 1
            await asyncio.Event().wait()
        if what == "mounts" and self.ends:
            self.ends -= 1
            raise NotMember("corrald has ended")
        return [] if what == "mounts" else 7


def test_the_changes_go_on_after_a_restart_of_corrald_and_end_if_it_stays_away():
    async def run():
        assert await anext(Corrald(ends=1).cluster.mount_changes()) == ()
        with pytest.raises(NotMember):
            await anext(Corrald(ends=100).cluster.mount_changes())

    asyncio.run(run())


def test_cancelled_waits_leave_one_question_open():
    async def run():
        corrald = Corrald()
        for _ in range(3):
            changes = corrald.cluster.mount_changes()
            await anext(changes)
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(anext(changes), 0.01)
        assert corrald.waits == 1

    asyncio.run(run())
