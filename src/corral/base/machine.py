"""The contract of the machine on which corrald runs: its watchdog, its reset, its carriers, and the notes of this boot
(docs/internals/design/watchdog.md).

As in Linux, the timer of a watchdog restarts at three events: when the device is opened, when it is fed, and when it is
closed without being disarmed. The end of the process also closes the device.
"""

from collections.abc import Collection
from typing import Final, Protocol

import msgspec

from corral.base.world import ProcessId

WATCHDOG_DEVICE: Final = "/dev/watchdog"


class WatchdogNote(msgspec.Struct, frozen=True):
    """The record that a corrald has armed `device` in the boot `boot_id`. If `abandoned` is set, the list of its
    participants was lost, so no later corrald can know that they have ended."""

    boot_id: str
    device: str
    abandoned: bool = False


class WriterNote(msgspec.Struct, frozen=True):
    """The processes of a node that may write to a shared disk. `admitted` has those of the corrald that wrote the note,
    and `earlier` those of earlier ones that were killed and had not ended at its start."""

    admitted: tuple[ProcessId, ...] = ()
    earlier: tuple[ProcessId, ...] = ()


class Watchdog(Protocol):
    """An open watchdog device, whose timer runs. No method waits."""

    def set_timeout(self, seconds: int) -> int:
        """Returns the timeout that the device has chosen, which may differ. Raises OSError with a sentence if the
        device accepts none, or would stop at the end of this process."""

    def feed(self) -> None:
        """Restarts the timer. Raises OSError."""

    def disarm(self) -> None:
        """Stops the timer and closes the device. Raises OSError if the timer cannot be stopped; the device then stays
        open."""

    def abandon(self) -> None:
        """Closes the device and lets the timer run."""


class MachineControl(Protocol):
    async def why_unusable(self, device: str) -> str:
        """Returns why this watchdog cannot be used, with the next step, or "" if no reason is known. It does not open
        the device."""

    async def beyond_reset(self, device_number: int) -> str:
        """Returns why a write to this block device can land after a reset, with the next step, or "" if no reason is
        known. Raises OSError."""

    def open_watchdog(self, device: str) -> Watchdog:
        """Starts the timer. Raises OSError, also if a process has the device open."""

    def recall(self) -> WatchdogNote | None:
        """Returns the last note of a corrald of this node. The note may belong to an earlier boot."""

    def remember(self, note: WatchdogNote | None) -> None:
        """Replaces the note atomically. It outlives this process, but need not outlive the boot. Raises OSError."""

    def recall_writers(self) -> WriterNote:
        """Returns the last such note of a corrald of this node, or an empty one."""

    def remember_writers(self, note: WriterNote) -> None:
        """Replaces that note as `remember` replaces the other one. Raises OSError."""

    def has_lost_network(self, hosts: Collection[str]) -> bool:
        """Returns whether it is certain that no interface with one of these own addresses has a carrier."""

    def reset(self) -> None:
        """Resets this machine at once, without writing any cache. Raises OSError if that is not permitted. The call
        returns only in the simulator, and then the calling process is dead."""
