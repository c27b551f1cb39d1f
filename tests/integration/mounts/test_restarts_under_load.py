"""SQLite and fio check their data while nodes restart. `make bench-restarts` does that 200 times."""

import shutil
import subprocess
from pathlib import Path

import pytest

from tests.support.forms import sized
from tests.support.real.forked import FORKED

pytestmark = [pytest.mark.fuse, pytest.mark.root, pytest.mark.slow]


@pytest.mark.skipif(shutil.which("fio") is None, reason="needs fio (apt-get install fio)")
def test_no_program_gets_an_error_or_wrong_data():
    argv = [*FORKED, "-m", "bench.restarts", f"--restarts={sized(1, 3)}", "--detect=4"]
    argv.append(f"--fio-size={sized(2, 8)}M")
    done = subprocess.run(argv, cwd=Path(__file__).parents[3], capture_output=True, text=True, timeout=600)
    assert done.returncode == 0, done.stdout + done.stderr
    assert done.stdout.count("steps without an error") == 9
