"""Looks for the paths, addresses, ports, CPUs, huge pages and permissions that guests need on this host. These
functions block."""

import errno
import mmap
import os
import re
import socket
from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Final

from corral.guests.adapters import settings
from corral.snapshots.definition import Definition
from corral.snapshots.inventory import Kind, Role, references, root_of

LISTEN: Final = "0A"  # This is the state of a listening socket in /proc/net/tcp.
ONLINE: Final = Path("/sys/devices/system/cpu/online")
CPUS_MAX: Final = 16384  # libvirt accepts no higher number in a cpuset.
CPU_RANGE: Final = re.compile(r"(\^?)(\d{1,20})(?:-(\d{1,20}))?")
HUGE_PAGES: Final = Path("/sys/kernel/mm/hugepages")
MEMINFO: Final = Path("/proc/meminfo")
CLOSED_TPM: Final = "QEMU may not open its TPM; set swtpm_user in qemu.conf to the user of QEMU, and restart libvirt"


def _has_address(address: str) -> bool:
    """A name counts as present, because a resolver may hang."""
    try:
        family, kind, _, _, place = socket.getaddrinfo(address, 0, flags=socket.AI_NUMERICHOST)[0]
        with socket.socket(family, kind) as probe:
            probe.bind(place)
    except (OSError, UnicodeError) as error:
        return getattr(error, "errno", None) != errno.EADDRNOTAVAIL
    return True


def _used_ports() -> set[str]:
    """Returns the listening TCP ports. A test by `bind` could take a port from a guest that is just starting."""
    found = set[str]()
    for table in ("tcp", "tcp6"):
        with suppress(FileNotFoundError):
            rows = map(str.split, Path("/proc/net", table).read_text().splitlines())
            found |= {str(int(row[1].rpartition(":")[2], 16)) for row in rows if row[3] == LISTEN}
    return found


def _cpus_in(cpuset: str) -> set[int]:
    found = set[int]()
    for is_excluded, first, last in CPU_RANGE.findall(cpuset):
        cpus = range(int(first), min(int(last or first) + 1, CPUS_MAX))
        (found.difference_update if is_excluded else found.update)(cpus)
    return found


def _absent_cpus(cpuset: str) -> set[int]:
    with suppress(OSError):
        return _cpus_in(cpuset) - _cpus_in(ONLINE.read_text())
    return set()


def _number(text: str | None) -> int:
    return int(text) if text and text.isdecimal() else 0


def _default_page_size() -> int:
    found = re.search(r"^Hugepagesize: *(\d+) kB", MEMINFO.read_text(), re.MULTILINE)
    return int(found[1]) if found else 0


def _huge_pages_of(guest: Definition) -> dict[int, int]:
    """Maps each page size in KiB to the number of huge pages that a guest needs. A <page> with a nodeset sets the size
    for those NUMA cells of the guest, and one without a nodeset sets it for the rest of the memory. DIMMs and other
    memory devices are not counted, because they can have another page size, or allocate their memory later."""
    root = root_of(guest.xml)
    if (pages := root.find("memoryBacking/hugepages")) is None:
        return {}
    sizes = {each.get("nodeset", ""): _number(each.get("size")) for each in pages} or {"": _default_page_size()}
    kib = Counter[int]()
    for nodeset in filter(None, sizes):
        cells = (each for each in root.iterfind("cpu/numa/cell") if _number(each.get("id")) in _cpus_in(nodeset))
        kib[sizes[nodeset]] += sum(_number(each.get("memory")) for each in cells)
    devices = sum(_number(each.text) for each in root.iterfind("devices/memory/target/size"))
    kib[sizes.get("", 0)] += (guest.memory >> 10) - devices - kib.total()
    return {size: -(-amount // size) for size, amount in kib.items() if size << 10 > mmap.PAGESIZE}


def _free_huge_pages(size: int) -> int:
    """Returns how many huge pages of `size` KiB a new guest could get on this host. That includes the pages that the
    kernel may add on demand."""
    names = ("free", "resv", "nr_overcommit", "surplus")
    try:
        counts = [int((HUGE_PAGES / f"hugepages-{size}kB/{name}_hugepages").read_text()) for name in names]
    except OSError:
        return 0
    free, reserved, allowed, added = counts
    return free - reserved + max(0, allowed - added)


def unmet(definitions: Sequence[Definition], active: Collection[str]) -> dict[str, list[str]]:
    """Returns for each guest, by UUID, a sentence about each such need that this host does not meet. The guests in
    `active` run here, and so use their own ports and huge pages. The files that a guest writes are left to `images`,
    because a stat would take their locks from its host."""
    exists, has_address, used_ports = cache(os.path.exists), cache(_has_address), cache(_used_ports)
    can_open_tpm, absent_cpus, free_pages = cache(settings.can_open_tpm), cache(_absent_cpus), cache(_free_huge_pages)

    def sentences(guest: Definition) -> Iterator[str]:
        for role, kind, label, value, *_ in references(guest.xml):
            is_path = kind is Kind.PATH or (role in (Role.READ, Role.TIE) and value.startswith("/"))
            if is_path and value not in guest.on_datastores and not exists(value):
                yield f"the path {value} of its {label} is missing"
            elif kind is Kind.OUTPUT and not exists(os.path.dirname(value)):
                yield f"the directory {os.path.dirname(value)} for its {label} is missing"
            elif kind is Kind.ADDRESS and not has_address(value):
                yield f"it listens on {value}, which is no address of this host"
            elif kind is Kind.PORT and guest.uuid not in active and value in used_ports():
                yield f"its fixed port {value} is in use"
            elif kind is Kind.CPUS and absent_cpus(value):
                yield f"the CPU {min(absent_cpus(value))} in its cpuset {value} is missing or offline"
            elif kind is Kind.TPM and not can_open_tpm():
                yield CLOSED_TPM
        if "<hugepages" in guest.xml and guest.uuid not in active:
            for size, count in _huge_pages_of(guest).items():
                if count > (free := free_pages(size)):
                    yield f"it needs {count} huge pages of {size / 1024:g} MiB, and this host has {free} free"

    return {each.uuid: [*sentences(each)] for each in definitions}
