"""The example of docs/python/providers.md gives the documented result."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

PAGE = (Path(__file__).parents[2] / "docs/python/providers.md").read_text()


@pytest.fixture
def example(tmp_path: Path) -> Path:
    (program,) = re.findall(r"^```sh\n(.*?)^```$", PAGE, re.MULTILINE | re.DOTALL)
    (test,) = re.findall(r"^```python\n# test_fence_rack.py\n(.*?)^```$", PAGE, re.MULTILINE | re.DOTALL)
    (tmp_path / "fence_rack").write_text(program)
    (tmp_path / "fence_rack").chmod(0o700)
    (tmp_path / "test_fence_rack.py").write_text(test)
    return tmp_path


def run(directory: Path, *options: str) -> str:
    """Without a temporary directory of its own, pytest would remove those of earlier runs, which can take minutes."""
    command = [sys.executable, "-m", "pytest", "-q", "-rs", f"--basetemp={directory}/temporary", *options]
    plain = os.environ | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}  # The example needs no plugin.
    return subprocess.run(command, cwd=directory, env=plain, capture_output=True, text=True, timeout=120).stdout


def test_the_example_passes(example: Path) -> None:
    report = run(example)
    assert "8 passed, 2 skipped" in report, report
    for line in re.findall(r"^SKIPPED (.*)$", PAGE, re.MULTILINE):
        assert line in report


def test_a_mistake_in_the_example_is_reported_as_documented(example: Path) -> None:
    program = example / "fence_rack"
    program.write_text(program.read_text().replace("$rack/$plug", "$rack/node1"))
    report = run(example, "-x")
    (line,) = re.findall(r"^AssertionError: .*$", PAGE, re.MULTILINE)
    assert line in report, report
