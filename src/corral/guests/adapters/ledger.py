"""The notes of this host, on its own disk. They are available while the datastore is not.

The service writes an entry before a guest may run here, and the keeper guards the guests that have one. An entry also
keeps the end of its guest until the record has it, so that a reboot does not turn a shutdown into a failure.
"""

import time
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final, final

import msgspec

from corral.guests.hook import PROTECTED, listed_guests
from corral.guests.pure.records import End, LocationHistory
from corral.snapshots.durable import sync_directory, write_durably
from corral.snapshots.paths import matching

SETTLED_S: Final = 1  # Two changes of a directory within a shorter time may leave it with the same time.


class Entry(msgspec.Struct, frozen=True):
    """The local note that a guest may run on this host. The host has written the guest's record at the time `since` or
    later, and corrald had this `incarnation` then. With `is_evacuated`, the guest was told to end because its host
    shuts down. With `is_killed`, its QEMU has got SIGKILL for that reason. `cause` is the reason for
    which corral has killed it, and `datastores` are those of its record."""

    name: str
    boot: str
    since: float
    devices: tuple[str, ...] = ()  # A keeper without GUEST_RULES ignores an entry that lacks this field.
    end: End | None = None
    incarnation: int = 0
    is_evacuated: bool = False
    is_killed: bool = False
    cause: str = ""
    datastores: tuple[str, ...] = ()

    def may_run(self, boot: str) -> bool:
        return self.boot == boot and not self.end


class Promise(msgspec.Struct, frozen=True):
    """The keeper's promise to halt the guests within `ends_after` seconds of an isolation. While `ends_after` is 0, the
    watchdog is not armed. With `can_arm`, the keeper arms the watchdog for the first guest. Otherwise `problem` may
    explain why it cannot.

    `contact` is the last time at which this host was certainly not isolated. `halted` has the name of each guest that
    the keeper has halted, by UUID. `device` is the watchdog that it has opened last. `killed` has the `since` of each
    entry whose QEMU it has killed."""

    ends_after: float = 0
    contact: float = 0
    problem: str = ""
    can_arm: bool = False
    halted: dict[str, str] = {}
    device: str = ""
    killed: dict[str, float] = {}


@final
class Ledger:
    """The local files that the service and the keeper process share. The directory `state` outlasts a reboot, and has
    an Entry for each guest that may run here. `runtime` has the keeper's Promise. `wake_keeper` makes the keeper read
    the entries at once."""

    def __init__(self, state: Path, runtime: Path, wake_keeper: Callable[[], object] = lambda: None) -> None:
        self.wake_keeper: Final = wake_keeper
        self._state: Final = state
        self._edits: Final = state / "edits"
        self._promise: Final = runtime / "promise"
        self._confirmations: Final = runtime / "confirmations"
        self._unhalted: Final = runtime / "unhalted"
        self._cached: tuple[int | None, dict[str, Entry]] = None, {}

    def entries(self) -> dict[str, Entry]:
        """Returns the entries by UUID. The files are read only if their directory has changed, because the root disk
        may be on the SAN and may hang. After a read error the cached entries are returned. They are still complete,
        because the service cannot add an entry to a failed disk."""
        with suppress(OSError):
            self._read_entries()
        return dict(self._cached[1])

    def _read_entries(self) -> None:
        changed = self._state.stat().st_mtime_ns
        if changed != self._cached[0]:
            found, is_settled = {}, abs(time.time() - changed / 1e9) > SETTLED_S
            for path in (each for each in self._state.iterdir() if each.suffix == ".json"):
                with suppress(FileNotFoundError, msgspec.DecodeError):
                    found[path.stem] = msgspec.json.decode(path.read_bytes(), type=Entry)
            self._cached = changed if is_settled else None, found

    def put(self, uuid: str, entry: Entry | None) -> None:
        if entry is None:
            (self._state / f"{uuid}.json").unlink(missing_ok=True)
        else:
            write_durably(self._state / f"{uuid}.json", msgspec.json.encode(entry))

    def protected(self) -> set[str] | None:
        """Returns the UUIDs of the protected guests as `set_protected` has stored them, or None without that list."""
        return listed_guests(str(self._state))

    def set_protected(self, uuids: Collection[str]) -> None:
        write_durably(self._state / PROTECTED, "".join(f"{uuid}\n" for uuid in sorted(uuids)).encode())

    def locations(self, datastore: str) -> LocationHistory:
        """Returns the places of the records, for a service whose command names this datastore."""
        with suppress(FileNotFoundError, msgspec.DecodeError):
            return tuple(msgspec.json.decode((self._state / f"{datastore}.trail").read_bytes(), type=LocationHistory))
        return (datastore,)

    def set_locations(self, datastore: str, locations: LocationHistory) -> None:
        write_durably(self._state / f"{datastore}.trail", msgspec.json.encode(locations))

    def keep_edit(self, uuid: str, digest: str, xml: str) -> None:
        """Stores a definition that is about to be removed from libvirt. The file stays until the operator deletes
        it."""
        self._edits.mkdir(0o700, exist_ok=True)
        sync_directory(self._state)
        write_durably(self._edits / f"{uuid}.{digest}.xml", xml.encode())

    def edits(self) -> list[tuple[str, str]]:
        """Returns the UUID and the path of each definition that `keep_edit` has stored."""
        return [(path.name.partition(".")[0], str(path)) for path in matching(self._edits, "*.xml")]

    def promise(self) -> Promise:
        try:
            return msgspec.json.decode(self._promise.read_bytes(), type=Promise)
        except FileNotFoundError:
            return Promise(problem="its watchdog is not tested yet")

    def set_promise(self, promise: Promise | None) -> None:
        if promise is None:
            self._promise.unlink(missing_ok=True)
            return
        _replace(self._promise, msgspec.json.encode(promise))

    def confirmations(self) -> dict[str, float]:
        """Returns for each halted guest, by UUID, the time at which the service began a successful write of its record.
        Such a write proves that no other host had taken the guest over, so the keeper may resume it."""
        with suppress(OSError):
            return msgspec.json.decode(self._confirmations.read_bytes(), type=dict[str, float])
        return {}

    def set_confirmations(self, times: Mapping[str, float]) -> None:
        _replace(self._confirmations, msgspec.json.encode(times))

    def unhalted_in(self) -> int:
        """Returns the last incarnation of corrald in which no guest was halted, or 0."""
        with suppress(OSError, ValueError):
            return int(self._unhalted.read_bytes())
        return 0

    def set_unhalted_in(self, incarnation: int) -> None:
        _replace(self._unhalted, b"%d" % incarnation)


def _replace(path: Path, content: bytes) -> None:
    path.with_suffix(".new").write_bytes(content)
    path.with_suffix(".new").replace(path)
