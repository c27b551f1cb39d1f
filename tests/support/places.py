"""The folders whose tests have real processes. The Makefile lists them, because they decide the target of a test."""

import re
from pathlib import Path

_MAKEFILE = (Path(__file__).parents[2] / "Makefile").read_text()
_LISTS = re.findall(r"^(?:PROCESSES|KERNELS) := (.*)", _MAKEFILE, re.MULTILINE)
PROCESSES = tuple(f"{folder}/" for folders in _LISTS for folder in folders.split())
