"""A short run against Linux's DLM; `make oracle` makes longer ones."""

import re
from pathlib import Path

import pytest

from tests.oracle.boot import missing
from tests.support.real.usermode import run_program


@pytest.mark.slow
def test_the_lock_engine_answers_as_linux_does(tmp_path: Path) -> None:
    printed = run_program(missing(), tmp_path, "-m", "tests.oracle", "--runs", "10")
    assert re.search(r"^10 runs, [1-9]\d+ steps; .* 0 differ$", printed, re.MULTILINE), printed
