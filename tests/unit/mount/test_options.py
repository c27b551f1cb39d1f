"""Each mount option is declared once, and the rest follows from that."""

import pytest

from corral.mount.options import FLAGS, SWITCHES, MountOptions, parse
from tests.support import manual

CHANGING = [word for word, (field, _) in SWITCHES.items() if field not in FLAGS and parse([word]) != MountOptions()]


@pytest.mark.parametrize("word", [*CHANGING, "grace=7", "lockproto=other"])
def test_an_option_is_read_back_from_its_text(word):
    assert str(parse([word])) == f"{MountOptions()},{word}"


@pytest.mark.parametrize("word", CHANGING)
def test_the_manual_has_a_row_for_the_option(word):
    assert f"\n| `{word}` |" in manual.page("mount-options.md").read_text()
