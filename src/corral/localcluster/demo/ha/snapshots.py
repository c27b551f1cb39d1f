"""The steps of the demo of snapshots and moves, in order. Every wait has a bound."""

import json
import time
from abc import ABC, abstractmethod
from collections.abc import Callable
from pathlib import Path
from typing import Final, final

from corral.guests import EVERY_MIN
from corral.localcluster.demo.checks import Failed
from corral.localcluster.demo.ha.guests import Guest, provide_kernel
from corral.localcluster.demo.ha.hosts import Hosts, isolate_process, until
from corral.localcluster.demo.ha.machine import DATASTORE, SECOND_PLACE
from corral.localcluster.demo.ha.steps import BLOCKS

NAME: Final = "db"


class GuestDemo(ABC):
    """A demo with one protected guest, which writes to two disks."""

    def __init__(
        self, directory: Path, show: Callable[[str, str], None], tell: Callable[[str], None], *, kernel: Path
    ) -> None:
        self._directory: Final = directory
        self._show = show
        self._tell = tell
        self._kernel: Final = kernel
        self._hosts: Hosts
        self._guest: Guest

    @abstractmethod
    def _steps(self) -> dict[str, Callable[[], None]]: ...

    def run(self) -> None:
        """Raises Failed or ClusterError with the cause."""
        began = time.monotonic()
        steps = self._steps()
        for number, (text, step) in enumerate(steps.items(), 1):
            self._tell(f"[{number}/{len(steps)}] {text}")
            step()
        self._hosts.finish()
        self._row("total time", f"{time.monotonic() - began:.1f} s")

    def _row(self, what: str, result: str) -> None:
        self._show(what, result)
        self._tell(f"      {what}: {result}")

    def _start_guest(self, place: Path) -> None:
        hosts = self._hosts
        self._guest = Guest(hosts, NAME, 1)
        self._guest.define(1, self._kernel, place, ("qcow2", "raw"))
        hosts.virsh(1, "start", NAME)
        hosts.corral("guest", "protect", NAME)
        self._guest.wait_booted()

    def _write(self) -> None:
        self._guest.tell(f"write 5 {self._guest.reports.flushed()}")
        self._guest.wait_writes(BLOCKS)


@final
class SnapshotDemo(GuestDemo):
    def _steps(self) -> dict[str, Callable[[], None]]:
        return {
            "start three hosts with two datastores, and a protected guest that writes to two disks": self._start,
            f"make a snapshot every {EVERY_MIN} s": self._schedule,
            "kill the host of the guest with -9": self._kill,
            "let the guest destroy its data, and restore the snapshot before": self._restore,
            "move the running guest to the second datastore, and remove the first one": self._move,
        }

    def _start(self) -> None:
        isolate_process()
        hosts = self._hosts = Hosts(self._directory, self._tell)
        hosts.start()
        hosts.add_datastore(SECOND_PLACE.name)
        provide_kernel(hosts, self._kernel, SECOND_PLACE)  # QEMU keeps it open, so it could not move.
        self._start_guest(SECOND_PLACE)

    def _check(self, when: str) -> None:
        self._guest.stop_writing()
        self._row(f"flushed, and found {when}", f"{self._guest.check_blocks()} blocks")

    def _next_snapshot(self) -> str:
        def found() -> str | None:
            # The status has whole seconds.
            if all(at < int(since) for at, _ in self._hosts.wait_for(NAME, "running").snapshots):
                return None
            listed = json.loads(self._hosts.corral("snapshot", "list", "--quick", "--json", NAME))["snapshots"]
            return next((each["name"] for each in listed if each["time"] > since), None)

        since = time.time()
        return until("a scheduled snapshot", found)

    def _schedule(self) -> None:
        self._write()
        self._hosts.corral("snapshot", "schedule", NAME, f"--every={EVERY_MIN}s", "--keep=last=100")
        self._row("snapshot on host 1", self._next_snapshot())
        self._check("after it")

    def _kill(self) -> None:
        self._write()
        self._hosts.kill(1)
        node = self._hosts.wait_for(NAME, "running", not_on=1).node
        self._row(f"snapshot on host {node}", self._next_snapshot())
        self._guest.wait_booted()
        self._check("after the restart")
        self._hosts.bring_back(1)

    def _restore(self) -> None:
        hosts, guest, snapshot = self._hosts, self._guest, self._next_snapshot()
        hosts.corral("snapshot", "schedule", NAME, "--off")
        guest.tell("discard")
        try:
            guest.check_blocks()
        except Failed as error:
            self._row("destroyed", str(error))
        else:
            raise Failed("the guest has not destroyed its data")
        hosts.corral("guest", "stop", "--force", NAME)
        hosts.corral("snapshot", "restore", NAME, snapshot)
        hosts.corral("guest", "start", NAME)
        guest.wait_booted()
        self._check("after the restore")

    def _move(self) -> None:
        hosts, guest, boots = self._hosts, self._guest, self._guest.reports.of("ready")
        self._write()
        hosts.corral("datastore", "drain", DATASTORE, "--to", str(SECOND_PLACE))
        hosts.corral("datastore", "remove", "--yes", DATASTORE)
        guest.wait_writes(BLOCKS)
        self._check("after the move")
        status = hosts.wait_for(NAME, "running")
        if guest.reports.of("ready") != boots or status.risk:
            raise Failed(f"the guest {NAME} has booted again, or is not protected any more")
        self._row(f"{NAME} is protected on", ", ".join(status.datastores))
