"""The run of `python -m tests.tipc` as a test."""

from pathlib import Path

import pytest

from tests.support.real.usermode import run_program
from tests.tipc.__main__ import missing


@pytest.mark.slow
def test_three_nodes_report_each_other_and_their_failures(tmp_path: Path) -> None:
    assert "three nodes report each other" in run_program(missing(), tmp_path, "-m", "tests.tipc")
