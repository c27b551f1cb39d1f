"""Runs every story in this directory. CORRAL_REWRITE=1 writes the events to the files: read the diff then."""

import os
from pathlib import Path

import pytest

from corral.cman.state import State
from tests.scenario.cman.story import Story
from tests.support.plants.beside import caught_by

STORIES = sorted(Path(__file__).parent.glob("*.txt"))
DASHES = "----\n"


def test_there_are_stories() -> None:
    assert len(STORIES) >= 8


@pytest.mark.parametrize("path", STORIES, ids=[path.stem for path in STORIES])
def test_story(path: Path) -> None:
    script, _, expected = path.read_text().partition(DASHES)
    happened = Story().run(script)
    if os.environ.get("CORRAL_REWRITE"):
        path.write_text(script + DASHES + happened)
    else:
        assert happened == expected


def restored_state() -> None:
    script = Path(__file__).with_name("restored_state.txt").read_text().partition(DASHES)[0]
    assert "3 unclean" in Story().run(script)


@caught_by("CMAN-23", restored_state)
def test_plant_only_a_later_incarnation_shows_a_lost_memory(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(State, "has_missed", lambda self, incarnation: incarnation > self.incarnation)
