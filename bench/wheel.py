"""Runs a benchmark as users run corral: from the wheel with the compiled engines, on the Python that hosts get.

python -m bench.wheel fusepeers --runs 3
"""

import os
import sys

from tests.support import builds


def main() -> None:
    if len(sys.argv) < 2:
        raise SystemExit("name a program of bench/, for example: python -m bench.wheel fusepeers")
    environment = os.environ | {"PYTHONPATH": str(builds.installed_wheel())}
    command = [sys.executable, "-m", f"bench.{sys.argv[1]}", *sys.argv[2:]]
    os.execve(sys.executable, command, environment)  # A parent would kill it during its cleanup after an interrupt.


if __name__ == "__main__":
    main()
