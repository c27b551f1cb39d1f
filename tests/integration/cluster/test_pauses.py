"""A node that stalls, with every program on it, and goes on when others have its locks."""

import asyncio
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import corral
from corral.localcluster.cluster import LocalCluster
from corral.mount import processes
from tests.integration.commands import Local, command

HOLDER = """
import asyncio, corral, sys, time
async def main():
    async with corral.connect(sys.argv[1]) as cluster:
        held = await (await cluster.lockspace("pause")).lock("x")
        print("held", flush=True)
        now = time.clock_gettime_ns(time.CLOCK_BOOTTIME)
        while held.valid:  # the loop does not turn, so only the lease can end this
            sure = now  # read before the look: the pause may come between the two
            now = time.clock_gettime_ns(time.CLOCK_BOOTTIME)
        print(sure, flush=True)
        sys.stdin.read()
asyncio.run(main())
"""


async def take_when_paused(local: Local, paused: list[int]) -> int:
    async with corral.connect(local.socket(1)) as cluster:
        space = await cluster.lockspace("pause")
        for pid in paused:
            os.kill(pid, signal.SIGSTOP)
        async with space.lock("x", corral.EX, timeout=60):
            return time.clock_gettime_ns(time.CLOCK_BOOTTIME)


def test_a_program_that_was_paused_with_its_node_does_not_count_on_its_old_lease(tmp_path: Path) -> None:
    local = Local(tmp_path / "c")
    command("up", "--nodes=3", local.dir)
    holder = subprocess.Popen(
        [sys.executable, "-c", HOLDER, local.socket(3)], stdout=subprocess.PIPE, stdin=subprocess.PIPE
    )
    try:
        assert holder.stdout is not None
        assert holder.stdout.readline() == b"held\n"
        files = local.layout.node(3)
        daemon = processes.read_pid_file(files.pid)
        assert daemon is not None
        services = [process.pid for process in processes.read_participants(files.participants)]
        granted = asyncio.run(take_when_paused(local, [holder.pid, daemon.pid, *services]))
        holder.send_signal(signal.SIGCONT)
        assert 0 < int(holder.stdout.readline()) < granted
    finally:
        holder.kill()
        holder.communicate()
        LocalCluster(local.layout, local.layout.load(), lambda _: None).abandon()
