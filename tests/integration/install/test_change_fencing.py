"""The commands of docs/operate/change-fencing.md."""

from pathlib import Path

import pytest

from tests.integration.localdisk import give_up
from tests.integration.pages import run_page

pytestmark = pytest.mark.slow


def test_the_guide_page(tmp_path: Path) -> None:
    try:
        printed = run_page("change-fencing.md", tmp_path)
    finally:
        give_up(tmp_path / "corral-local")
    _, in_effect, checked = printed.partition("version 1 is in effect\n")
    assert in_effect
    assert checked.count("manual") == 3
