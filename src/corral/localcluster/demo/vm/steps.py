"""The steps of the demo with a virtual machine, in order. Every wait has a bound."""

import shutil
import subprocess
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final, final

from corral.base.ids import NodeId
from corral.fuse.mounting import why_not_here
from corral.localcluster.cluster import LocalCluster
from corral.localcluster.demo.checks import Failed
from corral.localcluster.demo.vm import guest, parts
from corral.localcluster.demo.vm.guest import BLOCK_SIZE, BLOCKS, Reports
from corral.localcluster.demo.vm.qemu import INITRAMFS, WAIT_SECONDS, Qemu
from corral.localcluster.layout import Layout, make

NODES: Final = 3
DETECT_SECONDS: Final = 2.0  # as in an installed cluster, because an emulated guest competes for the processors
DISK_SIZE: Final = 3 << 30  # of a sparse file
BLOCKS_EACH: Final = 32  # that the guest must flush between two events
QUICK_BLOCKS_EACH: Final = 8
RETURNED: Final = 0.9  # the least share of the discarded data that `df` must show as free again


@final
class VmDemo:
    def __init__(
        self,
        directory: Path,
        show: Callable[[str, str], None],
        tell: Callable[[str], None],
        *,
        kernel: Path,
        quick: bool,
        over: str,
    ) -> None:
        self._directory: Final = directory
        self._layout: Final = Layout(directory / "cluster")
        self._show = show
        self._tell = tell
        self._kernel = kernel
        self._over = over
        self._blocks_each: Final = QUICK_BLOCKS_EACH if quick else BLOCKS_EACH
        self._cluster: LocalCluster

    def run(self) -> None:
        """Raises Failed or ClusterError with the cause."""
        began = time.monotonic()
        self._step(1, "start three nodes that mount one disk, and create a thin qcow2 image")
        self._prepare()
        empty = self._used(1)
        self._step(2, "start a guest on node 1 that writes numbered blocks")
        first = self._start(1, Reports(self._directory / "first-boot.log"))
        self._row("guest", f"{self._kernel.name}, {'KVM' if first.ask('query-kvm')['enabled'] else 'emulated'}")
        first.tell_guest("write")
        self._see_writes(first, "on node 1")
        self._step(3, "migrate the guest live to node 2")
        second = self._start(2, first.reports, incoming=True)
        self._row("migrated", f"the guest stood still for {first.migrate(second)} ms")
        self._see_writes(second, "after the migration")
        self._step(4, "kill node 1 with -9, and start it again")
        self._kill(1, first)
        self._see_writes(second, "after the kill of node 1")
        self._rejoin(1)
        self._see_writes(second, "after node 1 has rejoined")
        self._step(5, "kill node 2 and the guest with -9, start the guest on node 3, and check its blocks")
        self._kill(2, second)
        flushed = second.reports.flushed()
        third = self._start(3, Reports(self._directory / "second-boot.log"))
        third.tell_guest(f"read {flushed}")
        third.wait("the guest to read its blocks", lambda: len(third.reports.of("read")) >= flushed)
        third.reports.check(flushed)
        self._row("flushed and found on node 3", f"{flushed} blocks of {BLOCK_SIZE >> 10} KiB")
        self._step(6, "let the guest discard its data")
        self._discard(third, empty, flushed * BLOCK_SIZE)
        self._step(7, "stop the guest, and check the image and the filesystem")
        third.quit()
        self._finish()
        self._row("total time", f"{time.monotonic() - began:.1f} s")

    def _step(self, number: int, what: str) -> None:
        self._tell(f"[{number}/7] {what}")

    def _row(self, what: str, result: str) -> None:
        self._show(what, result)
        self._tell(f"      {what}: {result}")

    def _image(self, node: NodeId) -> Path:
        return self._layout.node(node).mount / "guest.qcow2"

    def _used(self, node: NodeId) -> int:
        """Returns the bytes that `df` shows as used on that node."""
        return shutil.disk_usage(self._layout.node(node).mount).used

    def _qemu_img(self, *arguments: str, good: tuple[int, ...] = (0,)) -> int:
        done = subprocess.run(
            [parts.QEMU_IMG, *arguments], capture_output=True, text=True, timeout=WAIT_SECONDS, check=False
        )
        if done.returncode not in good:
            raise Failed(f"`qemu-img {arguments[0]}` has failed: {(done.stderr or done.stdout).strip()[:500]}")
        return done.returncode

    def _prepare(self) -> None:
        trial = self._directory / "trial"
        trial.mkdir()
        if why := why_not_here(str(trial)):
            raise Failed(f"a virtual machine needs a mount, and FUSE does not work here: {why}")
        (self._directory / INITRAMFS).write_bytes(guest.initramfs(parts.find(self._kernel)))
        config = make(self._layout, NODES, detect=DETECT_SECONDS, over=self._over)
        self._cluster = LocalCluster(self._layout, config, self._tell)
        self._cluster.up()
        self._cluster.mount_all(DISK_SIZE)
        self._qemu_img("create", "-f", "qcow2", str(self._image(1)), str(BLOCKS * BLOCK_SIZE))
        self._row("image", f"{_mib(BLOCKS * BLOCK_SIZE)}, of which {_mib(self._image(1).stat().st_blocks * 512)} exist")

    def _start(self, node: NodeId, reports: Reports, *, incoming: bool = False) -> Qemu:
        return Qemu(self._directory, node, self._kernel, self._image(node), reports, incoming=incoming)

    def _see_writes(self, qemu: Qemu, when: str) -> None:
        wanted = qemu.reports.flushed() + self._blocks_each
        qemu.wait(f"writes of the guest {when}", lambda: qemu.reports.flushed() >= wanted)
        self._row(f"flushed {when}", f"{qemu.reports.flushed()} blocks")

    def _kill(self, node: NodeId, qemu: Qemu) -> None:
        """Kills the node before its QEMU, so that the mount writes nothing because the image is closed."""
        if self._cluster.corrald(node) is None:
            raise Failed(f"corrald of node {node} ended before it was killed; see {self._layout.node(node).log}")
        self._cluster.kill(node)
        qemu.process.kill()
        self._cluster.mounts.release_dead(node)
        qemu.process.wait(WAIT_SECONDS)
        self._tell(f"      killed corrald, the mount and QEMU of node {node}")

    def _rejoin(self, node: NodeId) -> None:
        began = time.monotonic()
        self._cluster.start(node)
        self._cluster.wait_ready(range(1, NODES + 1))
        self._cluster.mounts.mount(node)
        self._row(f"node {node} is a member again", f"{time.monotonic() - began:.1f} s")

    def _discard(self, qemu: Qemu, empty: int, written: int) -> None:
        # `df` counts the blocks that other nodes have taken after a delay.
        qemu.wait("`df` to show the data of the guest", lambda: self._used(3) - empty >= RETURNED * written)
        full = self._used(3)
        qemu.tell_guest("discard")
        qemu.wait("the guest to discard its data", lambda: qemu.reports.of("discarded"))
        qemu.wait("`df` to show the discarded space", lambda: full - self._used(3) >= RETURNED * written)
        self._row("used in df", f"{_mib(empty)} at first, {_mib(full)} with the data, {_mib(self._used(3))} discarded")

    def _finish(self) -> None:
        # The status 3 stands for clusters that are counted but not used, which qcow2 allows after a crash.
        leaks = self._qemu_img("check", str(self._image(1)), good=(0, 3))
        self._row("qemu-img check", "no errors" + (", but unused clusters from the kill" if leaks else ""))
        for node in range(1, NODES + 1):
            self._cluster.mounts.unmount(node)
        self._row("fsck", self._cluster.fsck())
        self._cluster.down()


def _mib(size: int) -> str:
    return f"{size / (1 << 20):.1f} MiB"
