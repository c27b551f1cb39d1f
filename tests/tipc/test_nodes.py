"""The parts of `python -m tests.tipc` as tests. The short form needs no demo, because `cluster` also has mounts."""

from pathlib import Path

import pytest

from tests.support.forms import sized
from tests.support.real.usermode import run_program
from tests.tipc.__main__ import PARTS, missing


@pytest.mark.slow
@pytest.mark.parametrize(
    "parts", sized([("cluster",), ("sockets", "membership")], [(part,) for part in PARTS]), ids="-".join
)
def test_tipc_in_a_kernel_of_its_own(tmp_path: Path, parts: tuple[str, ...]) -> None:
    printed = run_program(missing(), tmp_path, "-m", "tests.tipc", *(f"--only={part}" for part in parts))
    assert f"passed: {', '.join(parts)}" in printed
