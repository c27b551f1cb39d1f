"""Halts the protected guests of a host that has lost both the cluster network and its shared disks.

Such a host never learns of its fence, and its guests keep their addresses. So the other hosts wait for `ends_after`,
within which the keeper has halted these guests, or the watchdog has reset the host. If no other host has gone on, the
service later confirms each guest by a write to its record, and the keeper lets it continue. The keeper never uses a
datastore.

GUEST-6  The watchdog is fed only while the host is not isolated, or while its guests cannot run. No guest is halted
         while the host has a lease or sees its keys. The watchdog runs only while the host has a protected guest.
GUEST-7  corral ends a guest only if it was asked to, its disk has failed, it cannot be kept halted, or another host may
         have started it.
"""

import asyncio
import logging
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Final, NamedTuple, final

from msgspec.structs import replace

import corral
from corral.guests.adapters.ledger import Entry, Ledger, Promise
from corral.guests.adapters.qemu import Qemus
from corral.guests.pure.records import TAKEN, WATCHDOG, needs_watchdog

OPEN_AGAIN_S: Final = 10
LOOK_S: Final = 1

log = logging.getLogger("corral.guests")


class Tools(NamedTuple):
    """The parts of this machine that the keeper uses. `boot` names the present boot, and `open_watchdog` takes a device
    and a timeout."""

    boot: str
    clock: Callable[[], float]
    qemus: Qemus
    open_watchdog: Callable[[str, int], corral.Watchdog]


@final
class Keeper:
    """Halts the protected guests when this host has lost the cluster and its disks, and feeds the watchdog. `cluster`
    is set while there is a connection to corrald. `device` is "" for the default watchdog."""

    def __init__(self, ledger: Ledger, tools: Tools, device: str, isolation: int) -> None:
        self.cluster: corral.Cluster | None = None
        self._ledger: Final = ledger
        self._boot, self._clock, self._qemus, self._open_watchdog = tools
        self._device: Final = device
        self.promise = ledger.promise()  # After a crash of the keeper, the records still rely on its promise.
        # `ends_after` adds two timeouts of the watchdog to `isolation`, because a feed can be late by one.
        self._isolation: Final = round(self.promise.ends_after / 1.5) or isolation
        self._watchdog: corral.Watchdog | None = None
        self._open_at = 0.0
        self._signalled: Final[set[str]] = set()  # This process has sent SIGSTOP to the guests with these UUIDs.

    async def run(self) -> None:
        """Runs until it is cancelled."""
        period = self._isolation / 30
        while True:
            began = self._clock()
            with suppress(corral.ClusterError, TimeoutError):
                async with asyncio.timeout(period):
                    if self.cluster is not None:
                        self._learn(began, await self.cluster.host())
            self.guard()
            await asyncio.sleep(began + period - self._clock())

    def _learn(self, asked_at: float, host: corral.HostState) -> None:
        """Notes the last contact with the cluster, and whether this host needs a watchdog and has one."""
        promise = self.promise = replace(self.promise, contact=max(self.promise.contact, asked_at - host.isolated))
        if not promise.ends_after and not needs_watchdog(host.proofs):
            self.promise = replace(promise, can_arm=False, problem="")
        elif not promise.ends_after and "waited" in host.proofs and not self._device:
            self.promise = replace(promise, can_arm=False, problem=TAKEN)
        elif not promise.ends_after and not promise.can_arm and host.has_lease:
            self._open()  # This is only a test if the host has no guests, because `guard` then disarms it.
        self._publish(self.promise)

    def _publish(self, promise: Promise) -> bool:
        """Stores the promise for the service, and returns whether the write has succeeded. After a failure, the promise
        that was stored earlier is still true."""
        self.promise = promise
        with suppress(OSError):
            self._ledger.set_promise(promise)
            return True
        return False

    def _entries(self) -> dict[str, Entry]:
        return {uuid: entry for uuid, entry in self._ledger.entries().items() if entry.boot == self._boot}

    def has_guests(self) -> bool:
        """Returns whether a protected guest may run on this host, or is halted."""
        return bool(self.promise.halted) or any(each.may_run(self._boot) for each in self._entries().values())

    async def wait_without_guests(self, seconds: float) -> None:
        """Waits until `has_guests` has been false for `seconds`. The time before this call does not count."""
        since = self._clock()
        while self._clock() < since + seconds:
            await asyncio.sleep(LOOK_S)
            if self.has_guests():
                since = self._clock()

    def guard(self) -> None:
        """Halts or continues the guests, and then feeds, arms or disarms the watchdog."""
        entries = self._entries()
        if self.promise.ends_after:
            self._halt_or_resume(entries)
        if self._watchdog is not None:
            self._watchdog.feed()
        elif self.promise.ends_after or (entries and self.promise.can_arm):
            self._open()  # Opening feeds the watchdog, so a restarted keeper does it only after it has halted guests.
        if self._watchdog is None:
            return
        # The service writes an entry and then reads the promise. So the entries are read again after the withdrawal.
        if not entries and self._publish(replace(self.promise, ends_after=0)) and not self._entries():
            self._watchdog.disarm()
            self._watchdog = None
        elif not self.promise.ends_after:
            self._publish(replace(self.promise, ends_after=1.5 * self._isolation))

    def _open(self) -> None:
        if self._clock() < self._open_at:
            return
        # A watchdog that an earlier keeper has left armed must be fed, even if the option names another one now.
        device = (self.promise.device if self.promise.ends_after else "") or self._device or WATCHDOG
        try:
            self._watchdog = self._open_watchdog(device, self._isolation // 4)
        except corral.ClusterError as error:
            self._open_at = self._clock() + OPEN_AGAIN_S
            self._publish(replace(self.promise, can_arm=False, problem=str(error)))
        else:
            self.promise = replace(self.promise, can_arm=True, problem="", device=device)

    def _halt_or_resume(self, entries: Mapping[str, Entry]) -> None:
        """Halts each guest that another host may soon start, and resumes the others (GUEST-6). A halted guest resumes
        only after the service has written its record, for a start or a confirmation. Such a write proves that this host
        was not isolated."""
        now, earlier, due = self._clock(), self.promise.halted, {}
        is_isolated = now - self.promise.contact >= self._isolation
        confirmed = self._ledger.confirmations() if earlier or is_isolated else {}
        # The service wakes the keeper after a confirmation, which can be before corrald has reported the new contact.
        is_isolated = is_isolated and all(now - at >= self._isolation for at in confirmed.values())
        for uuid, entry in entries.items():
            is_old = now - max(entry.since, confirmed.get(uuid, entry.since)) >= self._isolation and not entry.is_killed
            # libvirt may still call a killed guest running, so it counts as halted until the service knows of its end.
            may_exist = uuid in earlier and not entry.end
            if is_old and (uuid in earlier or is_isolated) and (may_exist or self._qemus.exists(entry.name)):
                due[uuid] = entry.name
        for uuid in sorted(earlier.keys() - due.keys()):
            self._qemus.resume(earlier[uuid])
            self._signalled.discard(uuid)
            log.info("the guest %r is not halted any more", earlier[uuid])
        # The service must know of a halt before it happens, because libvirt calls such a guest running.
        is_known = due == earlier or self._publish(replace(self.promise, halted=due))
        for uuid, name in due.items():
            if uuid not in self._signalled:
                self._signalled.add(uuid)
                self._qemus.halt(name)
                log.error("the guest %r is halted, because this host has lost the cluster and its disks", name)
            if not (is_known and self._qemus.is_halted(name)) and self._qemus.kill(name):  # GUEST-7
                log.error("the guest %r is killed, because it cannot be kept halted", name)
                killed = {each: since for each, since in self.promise.killed.items() if each in entries}
                self._publish(replace(self.promise, killed=killed | {uuid: entries[uuid].since}))

    def disarm(self) -> None:
        """Disarms the watchdog. Call this only when no record of a running guest relies on `ends_after` any more."""
        self._ledger.set_promise(None)
        if self._watchdog is not None:
            self._watchdog.disarm()

    def hand_over(self) -> None:
        """Closes the watchdog device without disarming it. The keeper that replaces this one must open it before its
        timeout, or the host is reset."""
        if self._watchdog is not None:
            self._watchdog.abandon()
