"""Sends the newest snapshot of each guest of this host to the targets of its schedule.

Each transfer is a process of its own (job.py), so that it takes no time and no memory from the service.
"""

import asyncio
import logging
import math
import sys
from contextlib import suppress
from functools import partial
from typing import Final, final

import msgspec

from corral import ClusterError
from corral.guests.pure import rules
from corral.guests.pure.records import Guest
from corral.guests.serving.chores import LOOK_S
from corral.guests.serving.service import Service
from corral.snapshots.replicas.results import Replica, Sending

TRANSFERS_MAX: Final = 2  # A host makes this number of transfers to each target at a time.
TURN_S: Final = 600  # After this time, a transfer gives way to those that wait.
STOP_S: Final = 1800  # It is killed if it does not stop within this time.
RETRY_S: Final = 300
CONFIRM_S: Final = 86400  # A target is asked this often to confirm and to check the last point of a stopped guest.
COMMAND: Final = (sys.executable, "-P", "-m", "corral.snapshots.replicas.job")

log = logging.getLogger("corral.guests")


@final
class Replication:
    """The key of each transfer is the UUID of its guest, and its target."""

    def __init__(self, service: Service) -> None:
        self._service: Final = service
        self._running: Final[dict[tuple[str, str], asyncio.Task[None]]] = {}
        self._waiting: list[tuple[str, str]] = []
        self._tried: Final[dict[tuple[str, str], tuple[object, float]]] = {}  # Each has its occasion, and its end.
        self._has_ended: Final = asyncio.Event()

    def _is_due(self, guest: Guest, target: str) -> bool:
        occasion, ended = self._tried.get((guest.uuid, target), (None, 0))
        if not guest.snapshots:
            return False
        idle = self._service.machine.clock() - ended
        if any((it.target, it.time, it.error) == (target, guest.snapshots[-1][0], "") for it in guest.replicas):
            return occasion is None or idle > CONFIRM_S  # The service has just begun, or the transfer has given way.
        return occasion != (guest.snapshots, guest.schedule) or idle > RETRY_S

    async def run(self) -> None:
        """Runs until it is cancelled. The transfer that has waited longest begins first."""
        while True:
            guests = self._service.records.guests
            keys = [(uuid, target) for uuid, guest in guests.items() for target in self._service.targets_of(guest)]
            for key in self._tried.keys() - keys:
                del self._tried[key]
            due = [key for key in keys if key not in self._running and self._is_due(guests[key[0]], key[1])]
            self._waiting = []
            for uuid, target in sorted(due, key=lambda key: self._tried.get(key, (None, 0))[1]):
                if sum(each == target for _, each in self._running) < TRANSFERS_MAX:
                    self._running[uuid, target] = asyncio.create_task(self._send(guests[uuid], target))
                else:
                    self._waiting.append((uuid, target))
            self._has_ended.clear()
            with suppress(TimeoutError):
                async with asyncio.timeout(LOOK_S):
                    await self._has_ended.wait()

    async def _send(self, guest: Guest, target: str) -> None:
        occasion: object = guest.snapshots, guest.schedule
        try:
            result = await self._transfer(guest, target)
            if result.error:
                log.warning("the transfer of the guest %r to %r reports: %r", guest.name, target, result.error)
            if not result.time and not result.error:
                occasion = None  # It has given way.
            else:
                await self._service.change(guest.uuid, partial(rules.sent, result=result))
        except (ClusterError, OSError) as error:
            log.warning("the transfer of the guest %r to %r is not recorded: %r", guest.name, target, error)
        finally:
            self._tried[guest.uuid, target] = occasion, self._service.machine.clock()
            del self._running[guest.uuid, target]
            self._has_ended.set()

    async def _transfer(self, guest: Guest, target: str) -> Replica:
        service, pipe = self._service, asyncio.subprocess.PIPE
        assert guest.schedule is not None
        was_sent = any(each.target == target and each.time for each in guest.replicas)
        order = Sending(guest.uuid, target, guest.schedule.bandwidth, service.local.working(), was_sent)
        child = await asyncio.create_subprocess_exec(*COMMAND, msgspec.json.encode(order), stdin=pipe, stdout=pipe)
        assert child.stdin is not None
        assert child.stdout is not None
        output, began = asyncio.create_task(child.stdout.read()), service.machine.clock()
        deadline = math.inf
        try:
            while not (await asyncio.wait([output], timeout=LOOK_S))[0]:
                now = service.records.guests.get(guest.uuid)
                is_wanted = now and now.schedule == guest.schedule and service.targets_of(now)
                is_late = service.machine.clock() > began + TURN_S and any(it == target for _, it in self._waiting)
                if is_late or not is_wanted:
                    child.stdin.close()
                    deadline = min(deadline, service.machine.clock() + STOP_S)
                if service.machine.clock() > deadline:
                    with suppress(ProcessLookupError):
                        child.kill()  # It may not end before its datastore answers.
                    return Replica(target, error=f"it has hung for {STOP_S} s; check its datastores and the receiver")
        finally:
            child.stdin.close()
        if status := await child.wait():
            return Replica(target, error=f"its process has ended with the status {status}; read the log of the service")
        return msgspec.json.decode(output.result(), type=Replica)
