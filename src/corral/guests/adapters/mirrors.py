"""The block jobs with which QEMU copies the disks of a running guest. All methods block, and raise ClusterError."""

from collections.abc import Mapping
from typing import Any, Final, NamedTuple, final
from xml.etree.ElementTree import Element, tostring

from corral import ClusterError
from corral.guests.adapters.hypervisor import Hypervisor
from corral.guests.pure.records import MovedFile
from corral.snapshots import definition as definitions
from corral.snapshots.definition import Definition
from corral.snapshots.inventory import root_of

MOVES_FILTER: Final = 11_002_000  # From this version on, libvirt moves the filter copy-on-read at a pivot.


class Progress(NamedTuple):
    """The bytes that a block job has copied, and that are left. It `is_ready` once it has caught up with its guest."""

    done: int
    left: int
    is_ready: bool


def _driver(xml: str, disk: str) -> Element:
    return next(root_of(xml).iterfind(f"devices/disk/target[@dev='{disk}']/../driver"), Element("driver"))


def copies_on_read(xml: str, disk: str) -> bool:
    """Returns whether a disk has the filter copy-on-read. Before MOVES_FILTER, it stays on the old image at a pivot,
    and the next block job then copies that outdated image."""
    return _driver(xml, disk).get("copy_on_read") == "on"


def _moves_filter(domain: Any) -> bool:
    return bool(domain.connect().getLibVersion() >= MOVES_FILTER)


@final
class Mirrors:
    """Controls the block jobs and the pause of one guest."""

    def __init__(self, hypervisor: Hypervisor, uuid: str) -> None:
        self._hypervisor: Final = hypervisor
        self._libvirt: Final = hypervisor.libvirt
        self._uuid: Final = uuid

    def absent(self, known: Definition) -> set[str]:
        """Returns the disks of a definition that the running guest lacks."""
        with self._hypervisor.domain(self._uuid) as domain:
            return known.disks.keys() - definitions.parse(domain.XMLDesc()).disks.keys()

    def moves_filter(self) -> bool:
        """Returns whether this libvirt can move a disk with copy_on_read."""
        with self._hypervisor.domain(self._uuid) as domain:
            return _moves_filter(domain)

    def begin(self, file: MovedFile, bandwidth: int) -> None:
        """Begins to copy a disk without its backing files into the empty new image."""
        libvirt = self._libvirt
        flags = libvirt.VIR_DOMAIN_BLOCK_COPY_REUSE_EXT | libvirt.VIR_DOMAIN_BLOCK_COPY_TRANSIENT_JOB
        flags |= libvirt.VIR_DOMAIN_BLOCK_COPY_SHALLOW if file.backing else 0
        with self._hypervisor.domain(self._uuid) as domain:
            live = domain.XMLDesc()  # The stored definition may differ.
            if copies_on_read(live, file.disk) and not _moves_filter(domain):
                raise ClusterError(f"its disk {file.disk} still runs with copy_on_read; stop the guest for the move")
            driver = tostring(_driver(live, file.disk), "unicode")  # It has the format and the size of the cache.
            source = Element("source", file=file.new_name)
            source.extend(root_of(live).findall(f"devices/disk/target[@dev='{file.disk}']/../source/seclabel"))
            target = f"<disk type='file'>{driver}{tostring(source, 'unicode')}</disk>"
            domain.blockCopy(file.disk, target, {libvirt.VIR_DOMAIN_BLOCK_COPY_BANDWIDTH: bandwidth}, flags)

    def progress(self, file: MovedFile) -> Progress:
        with self._hypervisor.domain(self._uuid) as domain:
            return self._progress(domain, file)

    def _progress(self, domain: Any, file: MovedFile) -> Progress:
        job, live = domain.blockJobInfo(file.disk), definitions.parse(domain.XMLDesc())
        if not job or file.new_name not in live.mirrors or live.disks.get(file.disk) != file.old_name:
            raise ClusterError(
                f"the copy of its disk {file.disk} has failed, or another program has ended it; check the space and "
                f"the quotas for {file.new_name}"
            )
        return Progress(job["cur"], job["end"] - job["cur"], definitions.is_ready(live.xml, file.disk))

    def lift_limit(self, file: MovedFile) -> None:
        with self._hypervisor.domain(self._uuid) as domain:
            domain.blockJobSetSpeed(file.disk, 0)

    def _is_paused(self, domain: Any) -> bool:
        return bool(domain.state() == [self._libvirt.VIR_DOMAIN_PAUSED, self._libvirt.VIR_DOMAIN_PAUSED_USER])

    def is_running(self) -> bool:
        """Returns False if an operator has paused the guest. Any other pause may end by itself, and is an error."""
        with self._hypervisor.domain(self._uuid) as domain:
            if domain.state()[0] == self._libvirt.VIR_DOMAIN_RUNNING:
                return True
            if self._is_paused(domain):
                return False
        raise ClusterError("it has ended, or is paused for an error; remove that cause, or stop it for the move")

    def pause(self) -> None:
        with self._hypervisor.domain(self._uuid) as domain:
            domain.suspend()

    def resume(self) -> None:
        with self._hypervisor.domain(self._uuid) as domain:
            if self._is_paused(domain):
                domain.resume()

    def pivot(self, file: MovedFile) -> None:
        """Lets the paused guest use the new image, which QEMU completes and flushes first."""
        with self._hypervisor.domain(self._uuid) as domain:
            self._progress(domain, file)
            if not self._is_paused(domain):
                raise ClusterError("another program has continued it during the move; try again")
            domain.blockJobAbort(file.disk, self._libvirt.VIR_DOMAIN_BLOCK_JOB_ABORT_PIVOT)

    def cancel(self, jobs: Mapping[str, str]) -> bool:
        """Aborts the job of each disk that copies to the given image. Returns whether there was none."""
        with self._hypervisor.domain(self._uuid) as domain:
            present = definitions.parse(domain.XMLDesc()).mirrors
            for disk in (disks := [disk for disk, path in jobs.items() if path in present]):
                domain.blockJobAbort(disk)
        return not disks
