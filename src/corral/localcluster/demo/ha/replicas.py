"""The steps of the demo of replicas, in order. Every wait has a bound."""

import json
import time
from collections.abc import Callable
from typing import Final, final

from corral.guests import EVERY_MIN
from corral.localcluster.demo.checks import Failed
from corral.localcluster.demo.ha.guests import Guest, provide_kernel
from corral.localcluster.demo.ha.hosts import Hosts, isolate_process, until
from corral.localcluster.demo.ha.machine import DATASTORE, PLACE
from corral.localcluster.demo.ha.site import Site
from corral.localcluster.demo.ha.snapshots import NAME, GuestDemo
from corral.localcluster.demo.ha.steps import BLOCKS

REHEARSED: Final = f"{NAME}-test"
SITE_SIZE: Final = 2 << 30  # The file is sparse.


@final
class ReplicaDemo(GuestDemo):
    _site: Site
    _replicated = 0  # The last point has at least so many of the guest's blocks.

    def _steps(self) -> dict[str, Callable[[], None]]:
        return {
            "start three hosts with a protected guest, and a second site with sshd and XFS": self._start,
            "send two snapshots of the running guest": self._send,
            f"send one every {EVERY_MIN} s, and migrate the guest": self._migrate,
            "kill the host of the guest with -9": self._kill,
            "boot the replica as a rehearsal, while the original runs": self._rehearse,
            "destroy the cluster and its LUN, and recover the guest on a new cluster": self._recover,
        }

    def _start(self) -> None:
        isolate_process()
        self._site = Site(self._directory / "site", SITE_SIZE)
        self._hosts = Hosts(self._directory, self._tell)
        self._hosts.start()
        provide_kernel(self._hosts, self._kernel)
        self._start_guest(PLACE)

    def _send(self) -> None:
        self._write()
        traffic = []
        for which in ("first", "second"):
            self._guest.wait_writes(BLOCKS)
            self._hosts.corral("snapshot", "create", NAME)
            sent = json.loads(self._hosts.corral("snapshot", "send", "--json", NAME, self._site.target))
            traffic.append(sent["traffic"])
            self._row(f"the {which} transfer", f"{sent['traffic'] >> 10:,} KiB")
            for remark in sent["remarks"]:
                if "leaves out" not in remark:  # No snapshot has the guest's pipe to the demo.
                    raise Failed(remark)
        if traffic[1] > traffic[0] / 2:
            raise Failed("the second transfer has sent more than the changes")

    def _slow_down(self) -> None:
        """The guest must read each block twice at the end, so it writes few while the demo waits."""
        self._guest.stop_writing()
        self._guest.tell(f"write 20 {self._guest.reports.flushed()}")

    def _next_point(self, node: int) -> None:
        def found() -> bool:
            return any(each.time > since for each in self._hosts.wait_for(NAME, "running").replicas)

        self._replicated, since = self._guest.reports.flushed(), time.time()
        until("a scheduled transfer", found)
        self._row(f"a new point from host {node}", f"after {time.time() - since:.0f} s")

    def _migrate(self) -> None:
        self._slow_down()
        rule = f"--every={EVERY_MIN}s", "--keep=last=1"
        self._hosts.corral("snapshot", "schedule", NAME, *rule, "--send", self._site.target)
        self._next_point(1)
        self._hosts.corral("guest", "migrate", NAME)
        self._next_point(self._hosts.wait_for(NAME, "running", not_on=1).node)

    def _kill(self) -> None:
        self._hosts.kill(dead := self._hosts.wait_for(NAME, "running").node)
        node = self._hosts.wait_for(NAME, "running", not_on=dead).node
        self._guest.wait_booted()
        self._write()
        self._slow_down()
        self._next_point(node)
        self._hosts.corral("snapshot", "schedule", NAME, "--off")

    def _rehearse(self) -> None:
        hosts, node, second = self._hosts, max(self._hosts.machines), Guest(self._hosts, REHEARSED, 2)
        place = str(self._site.directory / "rehearsal")
        hosts.corral_on(node, "snapshot", "recover", str(self._site.directory), "--to", place, "--as", REHEARSED)
        second.continue_from(self._guest, node)
        hosts.virsh(node, "start", REHEARSED)
        second.wait_booted()
        self._row("found by the rehearsal", f"{second.check_blocks(self._replicated)} blocks")
        self._guest.wait_writes(1)
        hosts.virsh(node, "destroy", REHEARSED)

    def _recover(self) -> None:
        self._hosts.kill(*self._hosts.machines)
        self._hosts.finish()
        (self._directory / f"{DATASTORE}.lun").unlink()
        (place := self._directory / "new").mkdir()
        hosts = self._hosts = Hosts(place, self._tell)
        hosts.start()
        # The demo talks to its guest through a pipe on the host, which needs --trust.
        hosts.corral_on(1, "snapshot", "recover", str(self._site.directory), "--to", str(PLACE / NAME), "--trust")
        self._site.close()
        hosts.corral("guest", "protect", NAME)
        hosts.corral("guest", "start", NAME)
        self._guest.wait_booted()
        self._row("found on the new cluster", f"{self._guest.check_blocks(self._replicated)} blocks")
