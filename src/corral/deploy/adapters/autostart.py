"""Repeats the starts that libvirt and Proxmox VE have tried in vain at the boot, when a datastore has come late.

A guest is started if it is set to start at boot, a start of it has failed since the boot, and nothing else has started,
stopped, moved or restored it since. The logs of the two platforms show that. The disks of a guest are not examined,
because they may be behind links, pools or backing files. A guest that still lacks a datastore only fails again.
"""

import re
import shlex
import shutil
import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

import msgspec

from corral.deploy.adapters.shell import Failed, Shell

QEMU_LOGS: Final = Path("/var/log/libvirt/qemu")
HA_RESOURCES: Final = Path("/etc/pve/ha/resources.cfg")
ASK_SECONDS: Final = 300.0
START_ALL_SECONDS: Final = 3600.0  # Proxmox keeps the delays between its guests.
TASKS_MAX: Final = 100_000
# libvirt logs each end of a guest with the time in UTC. The reason `failed` stands for a start that has failed.
_END: Final = re.compile(r"^([-\d]{10} [:\d]{8})\S*: shutting down, reason=(\S+)$", re.MULTILINE)
_STARTS: Final = ("qmstart", "vzstart")
# The types of tasks end with these words.
_DECISIONS: Final = ("start", "stop", "shutdown", "suspend", "migrate", "destroy", "restore", "rollback")
# A task with such a status has succeeded, is running, or was cancelled by an operator.
_NO_FAILURE: Final = re.compile(r"|OK|RUNNING|WARNINGS: \d+|.*(received interrupt|interrupted by signal)")


class _Task(msgspec.Struct):
    type: str
    id: str = ""
    status: str = ""

    @property
    def is_failed_start(self) -> bool:
        return self.type in _STARTS and not _NO_FAILURE.fullmatch(self.status)


def start_again(shell: Shell, places: Sequence[str], since: float) -> Iterator[str | Failed]:
    """Yields a sentence for each start, and each error. `places` are the mount points that have come late, and `since`
    is the time of day of the boot."""
    try:
        if shutil.which("pvesh"):
            yield from _proxmox(shell, since)
    except Failed as error:
        yield error
    try:
        if shutil.which("virsh") and QEMU_LOGS.exists():
            yield from _libvirt(shell, places, since)
    except Failed as error:
        yield error


def _text(path: Path) -> str:
    try:
        return path.read_text(errors="replace")
    except FileNotFoundError:
        return ""
    except OSError as error:
        raise Failed(f"{path} cannot be read ({error.strerror})") from None


def _libvirt(shell: Shell, places: Sequence[str], since: float) -> Iterator[str | Failed]:
    def virsh(*words: str) -> str:
        return shell.run(shlex.join(["exec", "virsh", "--connect", "qemu:///system", *words]), seconds=ASK_SECONDS)

    pools = []
    with suppress(Failed):  # A libvirt may have no driver for storage.
        pools = virsh("pool-list", "--all", "--autostart", "--uuid").split()
    for pool in pools:
        try:
            if any(re.search(f"<path>{re.escape(place)}[/<]", virsh("pool-dumpxml", pool)) for place in places):
                with suppress(Failed):  # A pool on the mount point itself is active, and has seen no files.
                    virsh("pool-start", pool)
                virsh("pool-refresh", pool)
        except Failed as error:
            yield Failed(f"the pool {pool} does not start ({error})")
    booted = time.strftime("%Y-%m-%d %H:%M:%S", time.gmtime(since))
    for name in filter(None, virsh("list", "--inactive", "--autostart", "--name").split("\n")):
        if {reason for at, reason in _END.findall(_text(QEMU_LOGS / f"{name}.log")) if at >= booted} == {"failed"}:
            try:
                virsh("start", "--domain", name)
                yield f"the guest {name} is started"
            except Failed as error:
                yield Failed(f"the guest {name} does not start ({error})")


def _proxmox(shell: Shell, since: float) -> Iterator[str]:
    """`startall` takes only the guests with `onboot`, in their order. Those of the HA manager are left to it."""
    listing = f"--source all --since {int(since)} --limit {TASKS_MAX} --output-format json"
    output = shell.run(f"exec pvesh get /nodes/localhost/tasks {listing}", seconds=ASK_SECONDS)
    try:
        tasks = msgspec.json.decode(output, type=list[_Task])
    except msgspec.DecodeError as error:
        raise Failed(f"the tasks of Proxmox VE cannot be read ({error})") from None
    failed = {task.id for task in tasks if task.is_failed_start}
    decided = {task.id for task in tasks if task.type.endswith(_DECISIONS) and not task.is_failed_start}
    managed = re.findall(r"^(?:vm|ct): *(\d+)", _text(HA_RESOURCES), re.MULTILINE)
    if guests := ",".join(sorted(failed.difference(decided, managed))):
        start = ["exec", "pvesh", "create", "/nodes/localhost/startall", "--vms", guests]
        shell.run(shlex.join(start), seconds=START_ALL_SECONDS)
        yield f"Proxmox VE has tried again to start those of the guests {guests} that start at boot"
