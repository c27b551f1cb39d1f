"""A released program is a member of the same dictionary and job queue as one of this version."""

from datetime import date
from pathlib import Path

import pytest

import corral
from corral.recipes.blocking import Jobs, SharedDict
from tests.released.version import PRESENT, V0_2

pytestmark = pytest.mark.slow

MEMBER = """
import sys, corral
from corral.recipes.blocking import Jobs, SharedDict
with corral.sync.connect(sys.argv[1]) as cluster:
    shared, jobs, replies = SharedDict.open(cluster, "d"), Jobs.open(cluster, "j"), Jobs.open(cluster, "replies")
    for _ in range(2):
        with jobs.take(timeout=60) as job:
            replies.put([job.data, shared.read("k")])
    assert shared.replace("k", [2], (3,))
"""


def test_a_released_member_gets_the_plain_forms_and_makes_the_same_changes(tmp_path: Path) -> None:
    old, home = V0_2.version(), tmp_path / "cluster"
    socket = home / "node1" / "corrald.sock"
    try:
        old.corral("up", "--nodes", 1, "--dir", home)
        with corral.sync.connect(socket) as cluster:
            shared, replies = SharedDict.open(cluster, "d"), Jobs.open(cluster, "replies")
            jobs = Jobs.open(cluster, "j", retry_delay=0.01)
            shared.set("k", (1,))
            jobs.put(("in the state", date(2024, 2, 29)))
            jobs.take().give_back()
            with old.start("-c", MEMBER, socket) as member:
                try:
                    assert replies.take(timeout=60).data == [["in the state", "2024-02-29"], [1]]
                    shared.set("k", {2})
                    jobs.put(("in a message", Path("/srv")))
                    assert replies.take(timeout=60).data == [["in a message", "/srv"], [2]]
                    member.communicate(timeout=60)
                finally:
                    member.kill()
            assert (member.returncode, shared.read("k"), jobs.length()) == (0, [3], 0)
    finally:
        PRESENT.corral("down", "--dir", home)
