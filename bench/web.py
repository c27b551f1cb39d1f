"""What `corral web` costs: the CPU time of corrald, of its participants and of `corral web`, with no page open and with
one.

Three nodes with mounts, on which no program works. The first line is without `corral web`, so the difference to it is
the price of the questions.

    python -m bench.web [--seconds 60]
"""

import argparse
import itertools
import subprocess
import sys
import threading
import time
import urllib.request

from bench.common import cluster, corralds, cpu_of, participants

from corral.localcluster.layout import free_port


def read(url: str, lines: int | None = None) -> None:
    """As the browser does: one connection on which the changes arrive."""
    page, _, token = url.partition("?token=")
    request = urllib.request.Request(f"{page}events", headers={"Authorization": f"Bearer {token.strip()}"})
    with urllib.request.urlopen(request) as events:
        for _ in itertools.islice(events, lines):
            pass


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seconds", type=float, default=60)
    seconds = parser.parse_args().seconds
    with cluster(mount=True, size="256M") as layout:
        groups = {"corrald": corralds(layout, 1), "its participants": participants(layout, 1)}
        print("CPU seconds in a minute, on node 1")

        def measure(what: str) -> None:
            time.sleep(2)
            before = {name: cpu_of(pids) for name, pids in groups.items()}
            time.sleep(seconds)
            spent = {name: (cpu_of(pids) - before[name]) * 60 / seconds for name, pids in groups.items()}
            print(f"{what:20}", ", ".join(f"{name} {cpu:.2f}" for name, cpu in spent.items()), flush=True)

        measure("without corral web")
        command = [sys.executable, "-m", "corral.cli.main", "--socket", str(layout.node(1).socket), "web"]
        command += ["--listen", f"127.0.0.1:{free_port(set())}"]
        with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True) as web:
            try:
                assert web.stdout is not None
                url = web.stdout.readline().strip()
                groups["corral web"] = [web.pid]
                read(url, 1)  # it has started
                measure("no page open")
                threading.Thread(target=read, args=(url,), daemon=True).start()
                measure("one page open")
            finally:
                web.terminate()


if __name__ == "__main__":
    main()
