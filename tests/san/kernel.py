"""Runs the tests of coherence between mounts on the Linux 6.1 of a guest: python -m tests.san.kernel [for pytest]

The FUSE of that kernel differs from that of newer ones, and the users of Debian 12 have it.
"""

import shlex
import sys
import tempfile
from pathlib import Path
from typing import Final

from tests.support.san.rig import ROOT, Rig
from tests.support.san.shape import Shape

FILES: Final = [
    "tests/integration/mounts/test_fuse_notify.py",
    "tests/integration/files/test_coherence.py",
    "tests/integration/files/test_kept_names.py",
    "tests/integration/files/test_removed_files.py",
]
SECONDS: Final = 3600


def main(arguments: list[str]) -> int:
    directory = Path(tempfile.mkdtemp(prefix="corral-san-"))
    print(f"The output goes to {directory}/pytest.log, and comes here at the end.", flush=True)
    rig = Rig.up(directory, Shape(1, "single", ("plain",), memory_mib=2048))
    try:
        command = shlex.join([sys.executable, "-m", "pytest", "-p", "no:cacheprovider", "-vv", *(arguments or FILES)])
        status = rig.attempt(1, f"cd {shlex.quote(str(ROOT))}; {command} > /rig/pytest.log 2>&1", SECONDS).status
    finally:
        rig.down()
    print((directory / "pytest.log").read_text())
    return status


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
