"""The mount table of a simulated host."""

import asyncio

from corral.node.supervision.hostmounts import KernelMount, MountTables

GUARDIAN = 99999


class Kernel:
    """Implements `HostMounts`. A mount stays in the table when its process ends."""

    def __init__(self):
        self.servers = {}  # the process of each place
        self.expected = ()
        self.notes = b""
        self.namespace = 0  # of the processes
        self.hangs = self.read_only = False
        self.alive = lambda process: True
        self.waiting = None  # A guardian shows this while no process serves.
        self.unlisted = frozenset()  # These pids serve a mount that is in no table.

    async def look(self, pids, places):
        if self.hangs:
            await asyncio.Event().wait()
        mounts = [
            KernelMount(place, "/dev/sdb", self.read_only, process.pid)
            if self.alive(process)
            else KernelMount(place, "/dev/sdb", self.read_only, GUARDIAN if self.waiting else 0, 0, self.waiting)
            for place, process in self.servers.items()
        ]
        return MountTables(tuple(mounts), self.expected, dict.fromkeys(pids, self.namespace), self.unlisted)

    async def recall(self):
        return self.notes

    def remember(self, data):
        self.notes = data
