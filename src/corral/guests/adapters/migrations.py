"""Sends a running guest to the libvirt of another host, reports the progress, and aborts that migration."""

import threading
import time
from collections.abc import Callable
from contextlib import AbstractContextManager, suppress
from typing import Any, Final, final

from corral import ClusterError
from corral.guests.adapters import tpm
from corral.guests.adapters.threads import Threads
from corral.guests.pure import states
from corral.guests.pure.records import Host
from corral.snapshots import definition

ABORT_S: Final = 10  # An aborted migration ends within this time, unless a libvirt hangs.
EVENT_S: Final = 2  # libvirt learns within this time that QEMU has changed the state of a guest.

_to_migrate: Final = Threads(8)
_to_watch: Final = Threads(8)


def _within(seconds: float, is_done: Callable[[], object]) -> bool:
    deadline = time.monotonic() + seconds
    while not is_done():
        if time.monotonic() > deadline:
            return False
        time.sleep(0.05)
    return True


def wake(domain: Any) -> None:
    """Wakes a guest that has suspended itself to memory."""
    if domain.state()[0] == states.ASLEEP:
        domain.pMWakeup()
        _within(EVENT_S, lambda: domain.state()[0] != states.ASLEEP)


def outgoing(libvirt: Any, domain: Any) -> dict[str, int]:
    """Returns the statistics of the migration that takes a guest away, or {}."""
    job: dict[str, int] = domain.jobStats()
    return job if job.get("operation") == libvirt.VIR_DOMAIN_JOB_OPERATION_MIGRATION_OUT else {}


@final
class Migrations:
    """The migrations from this host. `domain` opens a guest by its UUID, and turns libvirt's errors into ClusterError.

    A migration sends at most `bandwidth` bytes a second, unless that is 0. It uses the connection to the other libvirt,
    and so has its encryption. With `is_direct`, the two QEMUs connect to each other instead."""

    def __init__(
        self, libvirt: Any, domain: Callable[[str], AbstractContextManager[Any]], bandwidth: int, *, is_direct: bool
    ) -> None:
        self._libvirt: Final = libvirt
        self._domain: Final = domain
        self._bandwidth: Final = bandwidth
        self._is_direct: Final = is_direct

    @_to_migrate
    def migrate(self, uuid: str, target: Host, seconds: float) -> None:
        """Migrates a guest live, and aborts the migration after `seconds`. A sleeping guest is woken first.

        QEMU 7.2 would otherwise wake it at the end of the migration, and send its event STOP before WAKEUP. libvirt 9
        ignores the first, takes the guest for running after the second, and then waits for a STOP without a limit."""
        libvirt, parameters = self._libvirt, dict[str, object]()
        flags = libvirt.VIR_MIGRATE_LIVE | libvirt.VIR_MIGRATE_PEER2PEER | libvirt.VIR_MIGRATE_PERSIST_DEST
        flags |= libvirt.VIR_MIGRATE_AUTO_CONVERGE | (0 if self._is_direct else libvirt.VIR_MIGRATE_TUNNELLED)
        flags |= libvirt.VIR_MIGRATE_UNSAFE  # The disks are on datastores, but libvirt may not know these as shared.
        if self._is_direct:
            parameters[libvirt.VIR_MIGRATE_PARAM_URI] = f"tcp://{target.address}"
        if self._bandwidth:
            parameters[libvirt.VIR_MIGRATE_PARAM_BANDWIDTH] = max(1, self._bandwidth >> 20)
        with self._domain(uuid) as domain:
            wake(domain)
            tpm.release_lock(definition.parse(domain.XMLDesc()))
            (limit := threading.Timer(seconds, self._abort_migration, [uuid])).start()
            try:
                domain.migrateToURI3(target.uri, parameters, flags)
            finally:
                limit.cancel()

    @_to_watch
    def migrated_bytes(self, uuid: str) -> int | None:
        """Returns how much a migration has sent of a guest, whichever program has begun it. It is None without one."""
        with self._domain(uuid) as domain:
            return job.get("data_processed", 0) if (job := outgoing(self._libvirt, domain)) else None

    @_to_watch
    def abort_migration(self, uuid: str) -> None:
        """Asks libvirt to end a migration. That raises nothing, because only the result of `migrate` shows where the
        guest runs."""
        self._abort_migration(uuid)

    def _abort_migration(self, uuid: str) -> None:
        with suppress(ClusterError), self._domain(uuid) as domain:
            if not (job := outgoing(self._libvirt, domain)):
                return

            def has_ended() -> bool:
                return not outgoing(self._libvirt, domain)

            # A guest that has fallen asleep during its migration causes the wait that `migrate` describes. No abort
            # ends that wait, but the event of a pause does. The destination has not got the devices, so it cannot run.
            misses_stop = tuple(domain.state()) == states.WOKEN and job.get("data_remaining") == 0
            domain.abortJob()
            if misses_stop and job.get("data_processed") and not _within(EVENT_S, has_ended):
                (domain.abortJob if domain.state()[0] == states.ASLEEP else domain.suspend)()  # It may sleep again.
                if _within(ABORT_S, has_ended) and tuple(domain.state()) == states.MIGRATING:
                    domain.resume()
