"""What a new file costs a mount that knows many files already: it should be the same for each, whatever their number.

Empty files are made in directories of 1,000, and the CPU time of the mount's process is taken for every `--step` of
them. Beside it stands the memory of that process, and how many files it still knows (a kernel before 6.18 forgets none
of them when it is asked to).

    python -m bench.known [--files 60000] [--step 10000]
"""

import argparse
import os
import re
import signal
import time
from pathlib import Path

from bench.common import cluster, cpu_of, mount_process

from corral.localcluster.layout import Layout


def known(layout: Layout, pid: int) -> str:
    """SIGUSR1 makes the mount log its figures."""
    os.kill(pid, signal.SIGUSR1)
    for _ in range(100):
        time.sleep(0.1)
        found = re.findall(r"'inodes': (\d+)", layout.node(1).mount_log.read_text())
        if found:
            return str(found[-1])
    return "?"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--files", type=int, default=60_000)
    parser.add_argument("--step", type=int, default=10_000)
    arguments = parser.parse_args()
    print(f"{'files':>8} {'CPU µs':>8} {'a second':>9} {'MiB':>5} {'known':>8}")
    with cluster(mount=True) as layout:
        pid, mountpoint = mount_process(layout, 1), layout.node(1).mount
        for first in range(0, arguments.files, arguments.step):
            cpu, begun = cpu_of([pid]), time.perf_counter()
            for number in range(first, first + arguments.step):
                directory = mountpoint / str(number // 1000)
                if number % 1000 == 0:
                    directory.mkdir()
                (directory / str(number)).touch()
            spent, took = cpu_of([pid]) - cpu, time.perf_counter() - begun
            memory = int(Path(f"/proc/{pid}/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE") >> 20
            rate = arguments.step / took
            figures = f"{spent / arguments.step * 1e6:8.0f} {rate:9.0f} {memory:5}"
            print(f"{first + arguments.step:8} {figures} {known(layout, pid):>8}", flush=True)


if __name__ == "__main__":
    main()
