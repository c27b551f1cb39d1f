"""The steps of the demo of high availability, in order. Every wait has a bound."""

import time
from collections.abc import Callable
from pathlib import Path
from typing import Final, final

from corral.localcluster.demo.checks import Failed
from corral.localcluster.demo.ha.guests import Guest, Watcher, provide_kernel
from corral.localcluster.demo.ha.hosts import ISOLATION, Hosts, isolate_process, until

BLOCKS: Final = 8  # A guest must flush so many blocks between two events.


@final
class HaDemo:
    def __init__(
        self, directory: Path, show: Callable[[str, str], None], tell: Callable[[str], None], *, kernel: Path
    ) -> None:
        self._directory: Final = directory
        self._show = show
        self._tell = tell
        self._kernel: Final = kernel
        self._hosts: Hosts
        self._watcher: Watcher

    def run(self) -> None:
        """Raises Failed or ClusterError with the cause."""
        began = time.monotonic()
        self._tell("[1/6] start three hosts, each with a libvirt daemon, that share one datastore")
        isolate_process()
        self._hosts, self._watcher = Hosts(self._directory, self._tell), Watcher()
        self._hosts.start()
        self._tell("[2/6] start two guests on host 1 that write numbered blocks, and one on host 2; protect them")
        db, web, mail = self._start_guests()
        self._tell("[3/6] kill host 1 with -9")
        self._kill(db, web)
        self._tell("[4/6] take the network and the LUN from the host of a guest, which goes on running there")
        self._isolate(mail, db, web)
        self._tell("[5/6] let the owner of a guest shut it down")
        mail.tell("off")
        self._hosts.wait_for(mail.name, "stopped")
        self._tell("[6/6] put a host on standby, which migrates its guests live")
        self._drain(db)
        if self._hosts.wait_for(mail.name, "stopped") and len(self._watcher.boots(mail.address)) != 2:
            raise Failed(f"the guest {mail.name} has started after its shutdown")
        self._row(f"{mail.name} after its shutdown", "stays off")
        self._watcher.check()
        self._row("addresses", f"none was seen twice in {self._watcher.count} announcements")
        self._hosts.finish()
        self._row("total time", f"{time.monotonic() - began:.1f} s")

    def _row(self, what: str, result: str) -> None:
        self._show(what, result)
        self._tell(f"      {what}: {result}")

    def _start_guests(self) -> list[Guest]:
        provide_kernel(self._hosts, self._kernel)
        guests = []
        for number, (name, node, priority) in enumerate((("db", 1, 90), ("web", 1, 50), ("mail", 2, 50)), 1):
            guests.append(guest := Guest(self._hosts, name, number))
            guest.define(node, self._kernel)
            self._hosts.virsh(node, "start", name)
            self._hosts.corral("guest", "protect", name, "--priority", str(priority))
        for guest in guests:
            guest.wait_booted()
        for guest in guests[:2]:
            guest.tell("write")
        for guest in guests[:2]:
            guest.wait_writes(BLOCKS)
        return guests

    def _kill(self, *guests: Guest) -> None:
        began = time.monotonic()
        self._hosts.kill(1)
        for guest in guests:
            node = self._hosts.wait_for(guest.name, "running", not_on=1).node
            self._row(f"{guest.name} runs on host {node}", f"{time.monotonic() - began:.0f} s after the kill")
        for guest in guests:
            guest.wait_booted()
            self._row(f"flushed by {guest.name}, and found", f"{guest.check_blocks()} blocks")
        self._hosts.bring_back(1)

    def _isolate(self, guest: Guest, *others: Guest) -> None:
        old = self._hosts.wait_for(guest.name, "running").node
        beside = [each for each in others if self._hosts.wait_for(each.name, "running").node == old]
        began = time.monotonic()
        self._hosts.isolate(old)
        node = self._hosts.wait_for(guest.name, "running", not_on=old).node
        started = time.monotonic()
        for each in (guest, *beside):
            each.wait_booted()
        last = until("both boots of the guest", lambda: self._watcher.boots(guest.address)[-2:-1])[0][1]
        if not began + ISOLATION / 2 < last < started:
            raise Failed(
                f"the old {guest.name} should have run until its host halted it, but ended after {last - began:.0f} s"
            )
        self._row(f"{guest.name} last seen on host {old}", f"{last - began:.1f} s after the isolation")
        self._row(f"{guest.name} runs on host {node}", f"{started - began:.0f} s after the isolation")
        self._hosts.bring_back(old)

    def _drain(self, guest: Guest) -> None:
        old, boots = self._hosts.wait_for(guest.name, "running").node, len(guest.reports.of("ready"))
        guest.tell("write")
        guest.wait_writes(BLOCKS)
        self._hosts.corral("node", "standby", str(old))
        node = self._hosts.wait_for(guest.name, "running", not_on=old).node
        guest.wait_writes(BLOCKS)
        if len(guest.reports.of("ready")) != boots:
            raise Failed(f"the guest {guest.name} has booted again instead of migrating")
        self._row(f"host {old} is on standby", f"{guest.name} has migrated to host {node}, and goes on writing")
