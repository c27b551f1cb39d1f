"""How each filesystem is made and mounted, and which calls make its data durable. bench/README.md gives the reasons."""

import os
import sys
import time
from abc import ABC, abstractmethod
from pathlib import Path
from typing import ClassVar, Final

from bench.peers import jobs
from bench.peers.agent import on_all
from bench.peers.jobs import LUN, MIB, PAGE, Clone, Flush
from bench.peers.rig import HERE, MOUNTPOINT, NODES, SHARED, Rig, address, run
from bench.peers.trace import Event, Kind

from corral.gfs.disk.format import BLOCK, SUPERBLOCK_AT

DETECT_S: Final = 20  # A node in user mode can stand still for seconds, and must not count as failed then.
PROGRAMS: Final = Path(sys.executable).parent  # They import corral from PYTHONPATH, where the wheel is.
FENCE_AGENT: Final = HERE / "fence.sh"


class Filesystem(ABC):
    name: ClassVar[str]
    variant: ClassVar[str] = ""  # A variant runs only the rows that allocate blocks for images.
    programs: ClassVar[dict[str, str]]  # with their Debian packages
    clone: Clone | None = None
    has_record_locks: ClassVar[bool] = True
    unit: ClassVar[int] = PAGE  # A first write allocates so many bytes.

    def __init__(self, rig: Rig) -> None:
        self.rig = rig
        self.flush_first: Flush = os.fdatasync  # after a write into a hole
        self.flush_later: Flush = os.fdatasync  # after an overwrite

    @abstractmethod
    def start(self) -> str:
        """Makes the filesystem, and starts the cluster. Returns the command that mounts it."""

    def is_heartbeat(self, event: Event) -> bool:
        return False

    def death_noticed(self) -> int:
        """Returns when the survivors knew of the death of a node, in nanoseconds of the monotonic clock."""
        return (self.rig.directory / "fenced").stat().st_mtime_ns - time.time_ns() + time.monotonic_ns()


class Corral(Filesystem):
    name = "corral"
    programs = {"fusermount3": "fuse3"}
    clone = staticmethod(jobs.copy_range)

    def start(self) -> str:
        directory, corral = self.rig.directory, PROGRAMS / "corral"
        (directory / "fence.toml").write_text(
            f'[fence]\ndevices = [{{ name = "rig", agent = "{FENCE_AGENT}" }}]\n'
            + "".join(f'nodes.{node}.methods = [{{ name = "power", devices = ["rig"] }}]\n' for node in NODES)
        )
        nodes = (f"--node=n{node}={address(node)}" for node in NODES)
        run(corral, "init", directory / "peers", *nodes, "--fence", directory / "fence.toml", "--detect", DETECT_S)
        run(corral, "gfs", "mkfs", self.rig.lun, "--table", "peers:fs", "--journals", len(NODES))
        script = f"""
            tar -C / -xzf {SHARED}/peers/n$NODE.tar.gz
            mkdir -p /run/corral
            setsid {PROGRAMS}/corrald --config /etc/corral/cluster.toml --node $NODE \
                --state /var/lib/corral --socket /run/corral/corrald.sock > {SHARED}/corrald.$NODE 2>&1 &
            until grep -q '{{1,2,3}} quorate is active' {SHARED}/corrald.$NODE; do kill -0 $!; sleep 1; done
        """
        on_all(self.rig.nodes, jobs.shell, script)
        return f"{corral} gfs mount {LUN} {MOUNTPOINT}"

    def is_heartbeat(self, event: Event) -> bool:
        is_probe = event.kind in (Kind.READ, Kind.WRITE, Kind.FUA) and event.place <= SUPERBLOCK_AT * BLOCK
        return is_probe or event.kind == Kind.DATAGRAM


class Gfs2(Filesystem):
    name = "GFS2"
    programs = {"mkfs.gfs2": "gfs2-utils", "corosync": "corosync", "dlm_controld": "dlm-controld"}

    def __init__(self, rig: Rig) -> None:
        super().__init__(rig)
        if rig.fabric.is_volatile:
            self.flush_later = jobs.flush_with_lun

    def start(self) -> str:
        run("mkfs.gfs2", "-q", "-O", "-K", "-p", "lock_dlm", "-t", "peers:fs", "-j", len(NODES), self.rig.lun)
        members = "".join(f"node {{\nnodeid: {n}\nname: n{n}\nring0_addr: {address(n)}\n}}\n" for n in NODES)
        corosync = f"""
            totem {{
                version: 2
                cluster_name: peers
                transport: udpu
                crypto_cipher: none
                crypto_hash: none
                token: {DETECT_S * 1000 // 2}
                token_coefficient: 0
            }}
            quorum {{
                provider: corosync_votequorum
            }}
            nodelist {{
                {members}
            }}
        """
        dlm = f"fence_all {FENCE_AGENT}\npost_join_delay=2\nenable_startup_fencing=0\n"
        script = f"""
            mkdir /var/lib/corosync /var/log/dlm_controld
            modprobe -a dlm gfs2
            corosync
            until corosync-quorumtool -s | grep -q 'Nodes: *{len(NODES)}'; do sleep 1; done
            dlm_controld
            until dlm_tool status | grep -q 'quorate 1'; do sleep 1; done
        """
        on_all(self.rig.nodes, jobs.put, "/etc/corosync/corosync.conf", corosync)
        on_all(self.rig.nodes, jobs.put, "/etc/dlm/dlm.conf", dlm)
        on_all(self.rig.nodes, jobs.shell, script)
        return f"mount -t gfs2 -o noatime,rgrplvb {LUN} {MOUNTPOINT}"


class Ocfs2(Filesystem):
    name = "OCFS2"
    programs = {"mkfs.ocfs2": "ocfs2-tools"}
    clone = staticmethod(jobs.ficlone)
    has_record_locks = False  # With the stack o2cb, they hold only within a node.

    def __init__(self, rig: Rig) -> None:
        super().__init__(rig)
        self.flush_first = jobs.commit
        self._heartbeats = range(0)

    def start(self) -> str:
        layout = "-N", len(NODES), "-b", PAGE, "-C", self.unit, "-J", "size=128M"
        run("mkfs.ocfs2", "-q", "-F", "--nodiscard", *layout, self.rig.lun, text="y\n")
        first = int(run("debugfs.ocfs2", "-R", "bmap //heartbeat 0", self.rig.lun)) * PAGE
        self._heartbeats = range(first, first + MIB)
        members = "".join(f"o2cb add-node --ip {address(node)} --number {node} peers n{node}\n" for node in NODES)
        script = f"""
            modprobe -a ocfs2_stack_o2cb ocfs2_dlmfs ocfs2
            rm -f /etc/ocfs2/cluster.conf
            mkdir -p /etc/ocfs2
            o2cb add-cluster peers
            {members}
            o2cb register-cluster peers
            echo {DETECT_S // 2 + 1} > /sys/kernel/config/cluster/peers/heartbeat/dead_threshold
            echo {DETECT_S * 1000 // 2} > /sys/kernel/config/cluster/peers/idle_timeout_ms
        """
        on_all(self.rig.nodes, jobs.shell, script)
        commits = "" if self.rig.fabric.is_volatile else ",journal_async_commit"
        return f"mount -t ocfs2 -o noatime,barrier=1,coherency=buffered{commits} {LUN} {MOUNTPOINT}"

    def is_heartbeat(self, event: Event) -> bool:
        return event.place in self._heartbeats

    def death_noticed(self) -> int:
        """OCFS2 calls no agent, because a node without a heartbeat on the disk resets itself. Each survivor notices
        the death by itself, and the recovery needs both."""
        script = "dmesg | grep -m1 'has evicted node' | tr -d '[]'; cat /proc/uptime"
        logs = on_all(self.rig.nodes, jobs.shell, script)
        times = ([float(line.split()[0]) for line in log.splitlines()] for log in logs)
        return time.monotonic_ns() - round(1e9 * min(uptime - evicted for evicted, uptime in times))


class Ocfs2ForImages(Ocfs2):
    variant = "1M"
    unit = MIB


FILESYSTEMS: Final = (Corral, Gfs2, Ocfs2, Ocfs2ForImages)
