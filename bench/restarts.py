"""Restarts the nodes of a local cluster in turn under running programs, and measures their pauses.

    python -m bench.restarts [--restarts 200] [--programs sqlite fio] [--guest] [--fsx FILE] [--postgres DIRECTORY]
    python -m bench.restarts --restarts 5 --node 1 --programs --known 100000 --open 10000

A probe on each node overwrites a file every 10 ms. The pause of a restart is the longest such write on its node. The
exit status is 0 only if no program has got an error, all their data is right, and fsck finds nothing.
"""

import argparse
import time
from contextlib import ExitStack
from pathlib import Path
from typing import Final

from bench.checking import (
    IMAGE,
    command,
    fio,
    forks,
    many_files,
    probe,
    repeated,
    running_guest,
    running_postgres,
    standby,
    transfers,
)
from bench.common import Results, Row, cluster, corral

from corral.localcluster.layout import Layout

NODES: Final = (1, 2, 3)
ALLOWANCE_S: Final = 3.0  # A pause may be so much longer than `detect`.


def start_programs(stack: ExitStack, layout: Layout, arguments: argparse.Namespace) -> None:
    mounts = {node: layout.node(node).mount for node in NODES}
    if arguments.known:
        work = (many_files, mounts[1] / "many", arguments.known, arguments.open)
        stack.enter_context(repeated("many files", *work))
    if arguments.guest:
        stack.enter_context(running_guest(layout.root, mounts[1] / IMAGE))
        stack.enter_context(repeated("a standby for the image on node 2", standby, mounts[2] / IMAGE))
    if arguments.postgres:
        for path in (layout.root, layout.node(1).root, mounts[1]):
            path.chmod(0o755)
        stack.enter_context(running_postgres(layout.root, mounts[1] / "postgres", arguments.postgres))
    for node, mount in mounts.items():
        if "sqlite" in arguments.programs:
            stack.enter_context(repeated(f"SQLite on node {node}", transfers, mount / "rows.db", node))
        if "fio" in arguments.programs:
            engine = ("libaio", "psync", "mmap")[node - 1]
            argv = [*fio(mount / engine, engine), f"--size={arguments.fio_size}"]
            stack.enter_context(repeated(f"fio {engine} on node {node}", command, argv))
        if arguments.fsx:
            argv = ["nice", str(arguments.fsx), "-q", "-N", "300", "-S", "{seed}", "-P", str(layout.root)]
            stack.enter_context(repeated(f"fsx on node {node}", command, [*argv, str(mount / f"fsx{node}")]))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--restarts", type=int, default=200)
    parser.add_argument("--node", type=int, choices=NODES, help="restart only this node")
    parser.add_argument("--detect", type=float, default=2.0)
    parser.add_argument("--programs", nargs="*", choices=("sqlite", "fio"), default=("sqlite", "fio"))
    parser.add_argument("--fio-size", default="8M", help="each run of fio writes and checks a file of this size")
    parser.add_argument("--guest", action="store_true", help="run the guest of the demo on node 1")
    parser.add_argument("--fsx", type=Path, help="the program fsx of fstests")
    parser.add_argument("--postgres", type=Path, help="the directory with the programs of PostgreSQL")
    parser.add_argument("--known", type=int, default=0, help="files that the kernel of node 1 knows")
    parser.add_argument("--open", type=int, default=0, help="so many of them are open")
    parser.add_argument("--output", type=Path, help="write the results to this file")
    arguments = parser.parse_args()
    results = Results("restarts", detect=arguments.detect)
    own = Row("pause on the node that restarts", "s")
    others, whole = Row("longest write on the other nodes", "s"), Row("corral node restart", "s")
    with cluster(mount=True, size="4G", detect=arguments.detect) as layout:
        with ExitStack() as stack:
            start_programs(stack, layout, arguments)
            longest = {node: forks.Value("d") for node in NODES}
            for node in NODES:
                path = layout.node(node).mount / f"probe{node}"
                stack.enter_context(repeated(f"the probe of node {node}", probe, path, longest[node]))
            for number in range(arguments.restarts):
                node, began = arguments.node or NODES[number % len(NODES)], time.monotonic()
                for each in longest.values():
                    each.value = 0.0
                corral("node", "restart", str(node), "--dir", str(layout.root))
                whole.add(time.monotonic() - began)
                time.sleep(0.5)  # The programs take their files back.
                own.add(longest[node].value)
                others.add(max(each.value for other, each in longest.items() if other != node))
        corral("down", "--dir", str(layout.root))
        print(f"  {corral('gfs', 'fsck', str(layout.disk)).strip().splitlines()[-1]}")
    results.add(own, others, whole)
    print(f"  the longest of {arguments.restarts} pauses: {max(own.runs):.2f} s")
    print(f"  the target for the median: {arguments.detect + ALLOWANCE_S:g} s")
    if arguments.output:
        results.write(arguments.output)


if __name__ == "__main__":
    main()
