"""A misspelt name of `corral` is an error, for a type checker and when it runs."""

import subprocess
import sys
from pathlib import Path

import pytest

import corral

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]
PROGRAM = """
import corral

async def take(cluster: corral.Cluster, name: str) -> corral.Lock:
    space: corral.Lockspace = await cluster.lockspace("orders")
    return await space.lock(name, corral.EX)

corral.connect
corral.conect
"""


def test_a_type_checker_knows_every_name_and_no_other(tmp_path: Path) -> None:
    program = tmp_path / "program.py"
    program.write_text(PROGRAM)
    command = [sys.executable, "-m", "mypy", "--strict", str(program)]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    (error, end) = done.stdout.splitlines()
    assert 'program.py:9: error: Module has no attribute "conect"' in error
    assert end.startswith("Found 1 error")


def test_a_misspelt_name_is_an_error_with_the_nearest_one() -> None:
    with pytest.raises(AttributeError, match="has no attribute 'conect'") as caught:
        corral.conect  # type: ignore[attr-defined]  # noqa: B018
    assert (caught.value.name, caught.value.obj) == ("conect", corral)
    assert "connect" in dir(corral)


def test_every_public_name_is_there() -> None:
    for name in corral.__all__:
        assert getattr(corral, name) is not None
