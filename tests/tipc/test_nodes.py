"""The parts of `python -m tests.tipc` as tests."""

from pathlib import Path

import pytest

from tests.support.real.usermode import run_program
from tests.tipc.__main__ import PARTS, missing


@pytest.mark.slow
@pytest.mark.parametrize("part", PARTS)
def test_tipc_in_a_kernel_of_its_own(tmp_path: Path, part: str) -> None:
    assert f"passed: {part}" in run_program(missing(), tmp_path, "-m", "tests.tipc", "--only", part)
