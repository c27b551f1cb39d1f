"""`corral demo --ha`, `--snapshots` and `--replicate`, with real libvirt daemons and Linux in the guests."""

import json
import os
import subprocess
import sys
import uuid

import pytest

from tests.integration.cluster.with_libvirt import MARKS, home_of_hosts
from tests.integration.interrupted import MARK, what_is_left

pytestmark = [*MARKS, pytest.mark.rare]


def rows_of_demo(option):
    mark, command = uuid.uuid4().hex, [sys.executable, "-m", "corral.cli.main", "demo", option, "--json"]
    with home_of_hosts() as home:
        variables = dict(os.environ, **{MARK: mark}, TMPDIR=home)
        done = subprocess.run(command, env=variables, capture_output=True, text=True)
        assert not what_is_left(mark, home)
    assert done.returncode == 0, done.stderr
    return {row["what"]: row["result"] for row in json.loads(done.stdout)["results"]}


def test_the_demo_of_snapshots_finds_all_blocks_after_each_step():
    rows = rows_of_demo("--snapshots")
    assert int(rows["flushed, and found after the move"].split()[0]) >= 32
    assert "are wrong, first 0" in rows["destroyed"]
    assert rows["db is protected on"] == "more"


def test_the_demo_of_replicas_recovers_its_guest_on_a_new_cluster():
    rows = rows_of_demo("--replicate")
    assert rows["found by the rehearsal"] == rows["found on the new cluster"]
    assert int(rows["found on the new cluster"].split()[0]) >= 32


def test_the_demo_brings_its_guests_back():
    rows = rows_of_demo("--ha")
    assert int(rows["flushed by db, and found"].split()[0]) >= 8
    assert rows["addresses"].startswith("none was seen twice")
