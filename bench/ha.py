"""The restart of protected guests, and the cost of their service, on the three hosts of `corral demo --ha` (root).

    python -m bench.ha [--runs 5] [--guests 500] [--rows restart idle]

The guests have no operating system. Those of the idle host are paused, and all run on host 1.
"""

import argparse
import asyncio
import os
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from bench.common import Results, Row, Spent, corralds, participants
from tests.support.guests.real import define, processes, qemu_of

from corral.guests import operations
from corral.guests.pure.records import ISOLATION_S
from corral.guests.serving.checks import CHECK_S
from corral.ipc import log
from corral.localcluster.cluster import ask
from corral.localcluster.demo.ha.hosts import Hosts, isolate_process, until

IDLE_SECONDS = CHECK_S + 10  # This includes one check of each guest, and two readings of all records.


def now() -> float:
    return time.clock_gettime(time.CLOCK_BOOTTIME)


def restart(hosts: Hosts, *, is_off: bool) -> tuple[float, float]:
    """Returns the seconds from the fault and from the replay of the journal to the start of the process of QEMU."""
    old, began = hosts.wait_for("web", "running").node, now()
    hosts.kill(old) if is_off else hosts.isolate(old)
    node = hosts.wait_for("web", "running", not_on=old).node
    ticks = Path(f"/proc/{qemu_of(hosts, node, 'web')}/stat").read_text().rpartition(")")[2].split()[19]
    started = int(ticks) / os.sysconf("SC_CLK_TCK")
    entries = log.HISTORY.read(asyncio.run(ask(str(hosts.layout.node(node).socket), "history", codes=True)))
    replayed = max(each.at for each in entries if isinstance(each.event, log.RoundFinished)) / 1e9
    hosts.bring_back(old)
    hosts.corral("guest", "stop", "--force", "web")  # This gives it all attempts again.
    hosts.corral("guest", "start", "web")
    return started - began, started - replayed


def restarts(hosts: Hosts, runs: int) -> list[Row]:
    define(hosts, 1, "web", "web")
    hosts.virsh(1, "start", "web")
    hosts.corral("guest", "protect", "web")
    whole, after = Row("host switched off: kill to QEMU", "ms"), Row("host switched off: replay to QEMU", "ms")
    for _ in range(runs):
        for row, seconds in zip((whole, after), restart(hosts, is_off=True), strict=True):
            row.add(1000 * seconds)
    isolated = Row("host isolated: isolation to QEMU", "ms")
    isolated.add(1000 * restart(hosts, is_off=False)[0])
    hosts.corral("guest", "stop", "--force", "web")
    return [whole, after, isolated]


def shares(hosts: Hosts) -> list[float]:
    """Returns milliseconds of CPU time a second for host 1, and then for host 3: first those of all processes but QEMU,
    and then those of corrald and its participants."""
    spent = []
    for node in (1, 3):
        pids = [*corralds(hosts.layout, node), *participants(hosts.layout, node)]
        service = processes(hosts, node, "^libvirtd|corral.guests.main") + processes(hosts, node, "ha.machine")[1:]
        spent += [Spent([*pids, *service], own=False).__enter__(), Spent(pids, own=False).__enter__()]
    time.sleep(IDLE_SECONDS)
    for each in spent:
        each.__exit__(None, None, None)
    return [1000 * each.cpu / each.wall for each in spent]


def idle(hosts: Hosts, count: int) -> list[Row]:
    async def protect(names: list[str]) -> None:
        async with operations.connected(str(hosts.layout.node(1).socket), print) as guests:
            for first in range(0, len(names), 20):
                await asyncio.gather(*(guests.protect(name, 50) for name in names[first : first + 20]))

    def start(name: str) -> str:
        define(hosts, 1, name, name, mebibytes=2)
        hosts.virsh(1, "start", "--paused", name)
        return name

    without = shares(hosts)
    with ThreadPoolExecutor(2) as pool:
        asyncio.run(protect(list(pool.map(start, (f"guest{number}" for number in range(count))))))
    until("all guests", lambda: sum(each.state == "running" for each in hosts.overview().guests) >= count)
    time.sleep(10)
    rows, found = [], shares(hosts)
    for name, place in ((f"host with all {count} guests", 0), ("another host", 2)):
        rows.append(Row(f"idle {name}: CPU time a second that the guests add", "ms"))
        rows[-1].add(found[place] - without[place])
        rows.append(Row(f"idle {name}: CPU time a second of service, keeper and libvirtd", "ms", of="without guests"))
        rows[-1].add(found[place] - found[place + 1], beside=without[place] - without[place + 1])
    return rows


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--runs", type=int, default=5)
    parser.add_argument("--guests", type=int, default=500)
    parser.add_argument("--rows", nargs="+", choices=("restart", "idle"), default=("restart", "idle"))
    parser.add_argument("--json", type=Path, help="write the results to this file")
    arguments = parser.parse_args()
    if os.getpid() != 1:  # All processes end with the first one of their namespace.
        contained = ["unshare", "--pid", "--kill-child", "--mount-proc", sys.executable, "-m", "bench.ha"]
        with tempfile.TemporaryDirectory(prefix="corral-ha-", dir="/var/tmp") as directory:
            raise SystemExit(
                subprocess.run([*contained, *sys.argv[1:]], env=os.environ | {"TMPDIR": directory}).returncode
            )
    isolate_process()
    results, hosts = Results("ha"), Hosts(Path(os.environ["TMPDIR"]), lambda _: None, ISOLATION_S, detect=2)
    hosts.start()
    if "restart" in arguments.rows:
        results.add(*restarts(hosts, arguments.runs))
    if "idle" in arguments.rows:
        results.add(*idle(hosts, arguments.guests))
    results.write(arguments.json)


if __name__ == "__main__":
    main()
