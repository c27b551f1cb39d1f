"""Runs the commands of a page of the guide."""

import os
import re
import subprocess
import sys
from pathlib import Path

from tests.support import manual

SHELL_BLOCK = re.compile(r"^```sh\n(.*?)^```$", re.MULTILINE | re.DOTALL)


def run_page(name: str, directory: Path, seconds: float = 240) -> str:
    """Runs all `sh` blocks in one shell, which stops at the first command that fails. Returns their output."""
    script = "\n".join(SHELL_BLOCK.findall(manual.page(name).read_text()))
    assert script
    environment = os.environ | {"PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"}
    done = subprocess.run(
        ["bash", "-euo", "pipefail", "-c", script],
        cwd=directory, env=environment, capture_output=True, text=True, timeout=seconds, check=False,
    )  # fmt: skip
    assert done.returncode == 0, f"{done.stdout[-2000:]}\n{done.stderr[-2000:]}"
    assert "Traceback" not in done.stderr, done.stderr
    return done.stdout
