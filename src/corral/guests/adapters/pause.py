"""Freezes the filesystems of a guest and pauses it, for the last step of a snapshot. All methods block, and raise
ClusterError.

A note on the local disk comes before each of the two. So a service that has been killed meanwhile undoes them at its
next start. A note has libvirt's id of the guest, which changes with each start.
"""

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, Final, final

from corral import ClusterError
from corral.guests.adapters.hypervisor import Hypervisor
from corral.snapshots import definition as definitions
from corral.snapshots.definition import Definition
from corral.snapshots.paths import exists, matching

NOTES: Final = Path("/run/corral-guests/paused")
AGENT_S: Final = 30  # The guest agent has this time for each answer.
REFUSED: Final = "unable to execute"  # An error of the agent itself has these words. Its code depends on the version.
HOOK: Final = "hook"  # The agent's hook runs before a freeze, and after a thaw. It may lock a database, and then fail.


def unfinished() -> set[str]:
    """Returns the UUIDs of the guests that may still be frozen or paused for a snapshot."""
    return {note.stem for note in matching(NOTES, "*.*")}


@final
class Pause:
    """Call `freeze`, `begin`, `check` and always `end`, all in one thread, so that no late call follows `end`."""

    def __init__(self, hypervisor: Hypervisor, uuid: str) -> None:
        self._hypervisor: Final = hypervisor
        self._libvirt: Final = hypervisor.libvirt
        self._uuid: Final = uuid
        self._thaw: Final = NOTES / f"{uuid}.thaw"
        self._resume: Final = NOTES / f"{uuid}.resume"
        self._is_frozen = False
        self._before: object = None

    @contextmanager
    def _asking_agent(self, domain: Any) -> Iterator[None]:
        domain.agentSetResponseTimeout(AGENT_S)
        try:
            yield
        finally:
            with suppress(self._libvirt.libvirtError):
                domain.agentSetResponseTimeout(self._libvirt.VIR_DOMAIN_AGENT_RESPONSE_TIMEOUT_BLOCK)

    def _is_running(self, domain: Any) -> bool:
        return bool(domain.state()[0] == self._libvirt.VIR_DOMAIN_RUNNING)

    def _is_migrating(self, domain: Any) -> bool:
        return bool(domain.jobStats().get("operation") == self._libvirt.VIR_DOMAIN_JOB_OPERATION_MIGRATION_OUT)

    def freeze(self) -> str:
        """Freezes the filesystems if the guest has an agent. Returns the reason if that has failed."""
        libvirt = self._libvirt
        NOTES.mkdir(0o700, exist_ok=True)
        with self._hypervisor.domain(self._uuid) as domain:
            if self._is_migrating(domain):
                raise ClusterError("it is migrating; try again when it has arrived")
            if self._is_unfinished() and exists(self._thaw):
                return "its agent has not answered since an earlier snapshot"
            if not self._is_running(domain) or not definitions.has_agent(domain.XMLDesc()):
                return ""
            with self._asking_agent(domain):
                self._thaw.write_text(str(domain.ID()))
                try:
                    self._is_frozen = domain.fsFreeze() > 0
                except libvirt.libvirtError as error:
                    if REFUSED in str(error) and HOOK not in str(error):
                        self._thaw.unlink()  # The agent has refused, perhaps because a backup has frozen the guest.
                    return f"libvirt reports: {error}"
        return ""

    def begin(self) -> Definition:
        """Pauses the guest, unless it is paused already, and returns its running definition."""
        with self._hypervisor.domain(self._uuid) as domain:
            if self._is_running(domain):
                self._resume.write_text(str(domain.ID()))
                domain.suspend()
            self._before = self._progress(domain)
            return definitions.parse(domain.XMLDesc())

    def _progress(self, domain: Any) -> object:
        """Returns a value that changes if the guest runs, restarts, or writes to a disk."""
        return domain.ID(), domain.state()[0], domain.blockStats("")[2:4]

    def check(self) -> None:
        """Raises ClusterError unless the guest has stood still since `begin`."""
        with self._hypervisor.domain(self._uuid) as domain:
            if self._is_running(domain) or self._progress(domain) != self._before:
                raise ClusterError("another program has continued it during the snapshot; try again")

    def _continue(self) -> None:
        if exists(self._resume):
            with self._hypervisor.domain(self._uuid) as domain:
                if domain.state() == [self._libvirt.VIR_DOMAIN_PAUSED, self._libvirt.VIR_DOMAIN_PAUSED_USER]:
                    domain.resume()
            self._resume.unlink()

    def _is_unfinished(self) -> bool:
        """Returns whether the guest has a note. It first removes the notes of a run that has ended."""
        if notes := [note for note in (self._resume, self._thaw) if exists(note)]:
            with suppress(ClusterError), self._hypervisor.domain(self._uuid) as domain:
                for note in notes:
                    if note.read_text() not in ("", str(domain.ID())):
                        note.unlink()
        return any(exists(note) for note in notes)

    def end(self) -> bool:
        """Resumes and thaws the guest. Returns whether its filesystems have been frozen from `freeze` until now."""
        try:
            return self._is_unfinished() and self._undo()
        except ClusterError as error:
            if HOOK in str(error) or self._is_unfinished():
                raise
            return False  # The guest has shut down meanwhile.

    def _undo(self) -> bool:
        with suppress(ClusterError), self._hypervisor.domain(self._uuid) as domain:
            if self._is_migrating(domain):  # It would arrive paused or frozen.
                domain.abortJob()
        self._continue()
        if not exists(self._thaw):
            return False
        with self._hypervisor.domain(self._uuid) as domain, self._asking_agent(domain):
            try:
                thawed: int = domain.fsThaw()
            except self._libvirt.libvirtError as error:
                if REFUSED in str(error) and HOOK in str(error):
                    self._thaw.unlink()
                raise
        self._thaw.unlink()
        return self._is_frozen and thawed > 0

    def forget(self) -> None:
        """Removes the notes of a guest that has ended."""
        for note in (self._resume, self._thaw):
            note.unlink(missing_ok=True)
