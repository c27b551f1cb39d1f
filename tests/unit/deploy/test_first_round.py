"""The tokens of locks do not fall when a new cluster replaces an old one (DLM-2)."""

import tarfile
import time

import pytest

from corral.base.firstround import BY_CLOCK_END, MARGIN, first_round, round_by_clock
from corral.deploy import archives
from corral.deploy.adapters.shell import Here
from corral.deploy.firststate import first_states, highest_round
from corral.deploy.reach import scripts
from corral.deploy.reach.machine import Machine
from corral.localcluster.layout import Layout, make
from tests.support.plants.beside import caught_by

NOW, YEAR = 1_800_000_000, 365 * 86400


@pytest.mark.parametrize("known", [0, 5000, round_by_clock(NOW - 1), round_by_clock(NOW + YEAR), BY_CLOCK_END])
@pytest.mark.parametrize("clock", [0, NOW, NOW + 50 * YEAR])
def test_a_new_cluster_begins_above_the_known_rounds_and_has_rounds_left(clock, known):
    first = first_round(clock, known)
    assert first == round_by_clock(NOW) >= known or first == known + MARGIN
    assert first < (1 << 31) - MARGIN


@pytest.fixture
def config(tmp_path):
    return make(Layout(tmp_path / "local"), 2)


def test_the_rounds_of_an_installed_cluster_begin_at_the_time_of_day(tmp_path, config):
    before = round_by_clock(int(time.time()))
    archives.make(tmp_path / "home", config, "/opt/corral")
    with tarfile.open(next((tmp_path / "home").glob("*.tar.gz"))) as archive:
        content = archive.extractfile(f"{archives.STATE}/lift.store").read()
    assert highest_round(content, "lift.store") >= before, "DLM-2"


@caught_by("DLM-2", test_the_rounds_of_an_installed_cluster_begin_at_the_time_of_day)
def test_plant_a_new_cluster_begins_at_its_first_round(patch):
    patch.setattr(archives, "first_round", lambda seconds: 1)


def test_a_survivor_tells_its_round_also_after_an_interrupted_takeover(tmp_path, config, monkeypatch):
    state, told = tmp_path / "state1", []
    monkeypatch.setattr(scripts, "ROUNDS", scripts.ROUNDS.replace("/var/lib/corral", str(state)))
    machine = Machine(Here(), "/opt/corral")
    assert machine.highest_round(told.append) == 0
    first_states(config, lambda node: tmp_path / f"state{node}", 77)
    assert machine.highest_round(told.append) == 77
    (state / "before-takeover").mkdir()
    (state / "lift.store").rename(state / "before-takeover/lift.store")
    assert (machine.highest_round(told.append), told) == (77, [])
    (state / "lift.store").write_text("junk")
    assert machine.highest_round(told.append) == 77
    assert "does not begin like a store" in told[0]
