"""A whole cluster on this machine, for `corral up`, `down` and `node`.

All processes run in the background and are found again through pid files. `down` ends all of them, also after crashes.
Every wait has a bound and reports its cause.
"""

import asyncio
import contextlib
import os
import shutil
import signal
import sys
import time
from collections.abc import Iterable
from pathlib import Path
from typing import Any, Final, final

from corral.asking import answer_to, ask, is_served
from corral.base.causes import WaitCause, unpacked
from corral.base.errors import ClusterError
from corral.base.ids import NodeId
from corral.base.text import shell_word
from corral.base.troubles import lines_of, refuse
from corral.base.words import count
from corral.base.world import ProcessId
from corral.config.datastores import DatastoreConfig
from corral.config.schema import ClusterConfig
from corral.ipc.answers import MEMBERSHIP
from corral.localcluster.layout import Layout, NodeFiles
from corral.localcluster.mounts import Mounts
from corral.localcluster.status import LocalStatus, local_status
from corral.localcluster.underlay import Underlay
from corral.mount import processes
from corral.mount.control import Progress, out_of_login
from corral.real.atomic import write_file
from corral.real.proc.procfs import fields_of

READY_SECONDS: Final = 60.0
READY_SECONDS_EACH: Final = 5.0  # in addition, for each node that starts at the same time
STARTS: Final = 10  # attempts to start a node that is killed during its start
LONG_SECONDS: Final = 10.0  # a command says why it takes longer
FILE_SECONDS: Final = 30.0  # A corrald writes a changed configuration within this time.
KILLED_SECONDS: Final = 60.0  # A killed process cannot end while it waits for a disk.
SWEEP_SECONDS: Final = 2.0  # A participant has this time to end after its corrald.
POLL_SECONDS: Final = 0.05
ANSWER_SECONDS: Final = 1.0
SPARE_JOURNALS: Final = 3
SIZE_EACH_JOURNAL: Final = 8 << 20  # of an image for each journal, which takes an eighth of that


__all__ = ["LocalCluster", "ask"]


@final
class LocalCluster:
    def __init__(
        self,
        layout: Layout,
        config: ClusterConfig,
        progress: Progress,
        *,
        enter: processes.Enter = processes.here,
    ) -> None:
        self.layout: Final = layout
        self.config = config
        self.mounts: Final = Mounts(layout, enter, progress)
        self.progress = progress
        self._started: dict[NodeId, ProcessId] = {}  # the processes that this command started
        self._enter = enter

    @property
    def _underlay(self) -> Underlay | None:
        return Underlay.of(self.layout.underlay, self.config) if self.layout.underlay.exists() else None

    def follow(self, config: ClusterConfig) -> None:
        """Uses a changed configuration. It waits until a corrald has written it to cluster.toml, which the next command
        and a new node read."""
        self.config = config
        deadline = time.monotonic() + FILE_SECONDS
        while self.layout.load().version < config.version:
            if time.monotonic() > deadline:
                raise ClusterError(
                    f"{self.layout.config} has not got version {config.version} of the configuration; `corral health` "
                    "shows why"
                )
            time.sleep(POLL_SECONDS)

    @property
    def _every_node(self) -> list[NodeId]:
        """Returns the configured nodes, and those whose processes may remain from an interrupted removal."""
        return sorted({*self.config.node_ids, *self.layout.node_directories()})

    # -- one node

    def files(self, node: NodeId) -> NodeFiles:
        if not self.layout.node(node).root.exists():
            self.config.node(node)  # raises an error that lists the nodes
        return self.layout.node(node)

    def mounts_of(self, node: NodeId) -> list[Mounts]:
        """Returns the mounts of the cluster's own disk, and those of each datastore that the node has had."""
        return [self.mounts, *map(self.mounts.of_datastore, self._datastores_on(node))]

    def _datastores_on(self, node: NodeId) -> list[DatastoreConfig]:
        """A removed datastore has no device any more. No mount point is accessed, because it may not answer."""
        root = self.layout.node(node).root
        names = [name[4:] for name in sorted(os.listdir(root) if root.is_dir() else ()) if name.startswith("mnt-")]
        return [self.config.datastore(name) or DatastoreConfig(name, "/nonexistent") for name in names]

    def mount_datastores(self, node: NodeId, only: str = "") -> None:
        """Mounts the datastores on a node, unmounts the stopped ones, and removes the mount points of those that are
        gone. With `only`, it does that for one name. Raises ClusterError after it has tried all."""
        for datastore in self._datastores_on(node):
            if only in ("", datastore.name) and (datastore.stopped or datastore not in self.config.datastores):
                (mounts := self.mounts.of_datastore(datastore)).unmount(node)
                if not datastore.stopped:
                    with contextlib.suppress(OSError):
                        mounts.place(node).rmdir()
        entry, errors = self.config.node(node), []
        for datastore in () if entry.witness or entry.standby else self.config.datastores:
            if only in ("", datastore.name) and not datastore.stopped:
                try:
                    self.mounts.of_datastore(datastore).mount(node)
                except ClusterError as error:
                    errors += [f"the datastore {datastore.name} cannot be mounted: {line}" for line in lines_of(error)]
        refuse(errors)

    def corrald(self, node: NodeId) -> ProcessId | None:
        return processes.read_pid_file(self.files(node).pid)

    def participants(self, node: NodeId) -> list[ProcessId]:
        return processes.read_participants(self.files(node).participants)

    def require_room(self, node: NodeId) -> None:
        """Raises ClusterError if the daemons that provide the membership cannot get this node."""
        if self._underlay is not None:
            self._underlay.require_room([node])

    def start(self, node: NodeId) -> bool:
        """Starts corrald, after removing the remains of an earlier crash. Returns False if it runs already."""
        files = self.files(node)
        if files.is_new:
            self._furnish(node)
        files.state.mkdir(mode=0o700, parents=True, exist_ok=True)
        with processes.alone(files.log):
            if self._underlay is not None:  # also for a corrald that waits for a daemon that has ended
                with processes.alone(self.layout.underlay):
                    self._underlay.start()
            if self.corrald(node) is not None:
                return False
            for mounts in self.mounts_of(node):
                mounts.release_dead(node)
            self._spawn(node, files)
        return True

    def _furnish(self, node: NodeId) -> None:
        """Gives a new node its certificate and its directory. It gets its state from the other nodes."""
        from corral.deploy import authority  # it loads a large library

        files = self.files(node)
        with processes.alone(self.layout.root):
            if files.root.exists():
                return
            if not all((self.layout.pki / f"node-{node}.{kind}").exists() for kind in ("crt", "key")):
                authority.create_node(self.layout.pki, node, replace=True)
            half = self.layout.root / f".{files.root.name}"
            half.mkdir(0o755, exist_ok=True)
            (half / files.new.name).touch(0o644)
            half.rename(files.root)

    def set_aside(self, node: NodeId) -> Path:
        """Moves the directory and the certificate of a removed node out of the way, and returns their new place."""
        place = self.layout.removed / f"node{node}"
        self.layout.removed.mkdir(0o755, exist_ok=True)
        if (root := self.layout.node(node).root).exists():
            root.rename(place)
        place.mkdir(0o755, exist_ok=True)
        for path in self.layout.pki.glob(f"node-{node}.*"):
            path.rename(place / path.name)
        return place

    def _spawn(self, node: NodeId, files: NodeFiles) -> None:
        argv = [
            *out_of_login(), *self._enter(node), sys.executable, "-P", "-m", "corral.corrald",
            "--config", str(self.layout.config), "--node", str(node),
            "--state", str(files.state), "--socket", str(files.socket),
        ]  # fmt: skip
        self._started[node] = processes.spawn(argv, log=files.log, pid_file=files.pid)

    def stop(self, node: NodeId) -> None:
        """Leaves cleanly: unmounts, then sends SIGTERM to corrald."""
        for mounts in self.mounts_of(node):
            mounts.unmount(node)
        corrald = self.corrald(node)
        if corrald is not None:
            processes.end([corrald], grace=4 * self.config.recover_ns / 1e9)
            self.require_ended(node, corrald)
            # A program that tries to connect again is listed until it has noticed this end, and must not be swept.
            processes.wait_gone(self.participants(node), SWEEP_SECONDS, lambda each: each in self.participants(node))
        self._sweep(node)
        self._refuse_left([node])

    def _refuse_left(self, nodes: Iterable[NodeId]) -> None:
        """Raises ClusterError with each mount of these nodes that is still in the table of mounts."""
        if left := [why for node in nodes for mounts in self.mounts_of(node) if (why := mounts.why_left(node))]:
            refuse([*self.mounts.lost, *left])

    def require_ended(self, node: NodeId, killed: ProcessId) -> None:
        """Waits for all threads of a corrald that has died or was killed. Raises ClusterError if one stays."""
        if processes.wait_gone([killed], ANSWER_SECONDS, processes.has_threads):
            self.progress(f"waiting for the end of the corrald of node {node}, which probably waits for a disk")
            if processes.wait_gone([killed], KILLED_SECONDS, processes.has_threads):
                raise ClusterError(
                    f"corrald of node {node} (pid {killed.pid}) does not end after SIGKILL; check the disk of "
                    f"{self.layout.root}, and repeat the command"
                )

    def kill(self, node: NodeId, only: str | None = None) -> bool:
        """Sends SIGKILL to all processes of the node at the same moment, as a power failure would, or with `only` to
        its corrald or its mount. Returns False if no such process was running."""
        chosen = self._chosen(node, only)
        for process in chosen:
            processes.send(process, signal.SIGKILL)
        for mounts in self.mounts_of(node) if only is None else ():
            mounts.kill(node)
        processes.wait_gone([*chosen, *self._chosen(node, only)], processes.END_SECONDS)
        if only is None:  # After a boot, corrald would not bring the earlier mounts back either.
            with contextlib.suppress(OSError):
                self.files(node).notes.unlink()
        return bool(chosen)

    def pause(self, node: NodeId, only: str | None = None) -> bool:
        return self._signal(node, only or "corrald", signal.SIGSTOP)

    def resume(self, node: NodeId, only: str | None = None) -> bool:
        return self._signal(node, only or "corrald", signal.SIGCONT)

    def is_paused(self, node: NodeId) -> bool:
        corrald = self.corrald(node)
        return corrald is not None and fields_of(corrald.pid)[:1] == [b"T"]

    def _signal(self, node: NodeId, only: str | None, number: signal.Signals) -> bool:
        chosen = self._chosen(node, only)
        for process in chosen:
            processes.send(process, number)
        return bool(chosen)

    def _chosen(self, node: NodeId, only: str | None) -> list[ProcessId]:
        corrald = self.corrald(node)
        chosen = [corrald] if corrald is not None and only in (None, "corrald") else []
        if only is None:
            mounts = [process for each in self.mounts_of(node) for process in each.processes(node)]
            chosen = [*mounts, *chosen, *self.participants(node)]
        elif only == "mount":
            chosen += filter(None, (each.server(node) for each in self.mounts_of(node)))
        return chosen

    def _sweep(self, node: NodeId) -> None:
        """Removes everything that may have outlived its corrald: participants, a dead mount, the socket files."""
        processes.end(self.participants(node), grace=SWEEP_SECONDS)
        for mounts in self.mounts_of(node):
            mounts.clear_dead(node)
        files = self.files(node)
        page = files.socket.with_name(f"{files.socket.name}.page")
        for path in (files.socket, files.socket.with_name("lock.sock"), page, files.pid, files.mount_pid):
            with contextlib.suppress(OSError):
                path.unlink()

    # -- all nodes

    def up(self) -> None:
        started = [node for node in self.config.node_ids if self.start(node)]
        if started:
            self.progress(f"started corrald on node {', '.join(map(str, started))}")
        self.wait_ready(self.config.node_ids, READY_SECONDS + READY_SECONDS_EACH * len(self.config.nodes))

    def wait_ready(self, nodes: Iterable[NodeId], seconds: float = READY_SECONDS) -> None:
        """Waits until all of these nodes are in one active view, have their leases, and their lock services answer."""
        wanted = sorted(nodes)
        deadline = time.monotonic() + seconds
        reported: object = None
        attempts = dict.fromkeys(wanted, STARTS)
        while True:
            for node in wanted:
                if self.corrald(node) is None:
                    attempts[node] -= 1
                    self._revive(node, attempts[node])
            waits_for, cause = self._not_ready(wanted)
            if not waits_for:
                return
            if (wait := cause.timeless() if cause else waits_for) != reported:
                reported = wait
                self.progress(f"waiting for {waits_for}")
            if time.monotonic() > deadline:
                raise ClusterError(
                    f"after {seconds:g} s still waiting for {waits_for}; see {self.layout.root}/node*/log"
                )
            time.sleep(POLL_SECONDS)

    def _revive(self, node: NodeId, left: int) -> None:
        """Starts a node again whose corrald has ended. When many nodes start at once on few processors, one with late
        heartbeats is fenced, which kills it. A corrald that ran before this command may also have been about to end."""
        process = self._started.get(node)
        if process is not None and not processes.was_killed(process):
            raise ClusterError(f"corrald of node {node} has ended: {processes.last_line(self.files(node).log)}")
        if not left:
            raise ClusterError(
                f"corrald of node {node} was killed {STARTS} times while it started, probably by the other nodes: "
                f"this machine is too busy to send heartbeats in time; try fewer nodes, or a larger --detect"
            )
        why = "has ended" if process is None else "was too slow and has been fenced"
        self.progress(f"node {node} {why}; starting it again")
        self.start(node)

    def _not_ready(self, wanted: list[NodeId]) -> tuple[str, WaitCause | None]:
        """The words that continue "waiting for", and their cause if a corrald has reported them."""
        for node in wanted:
            files = self.files(node)
            if self.is_paused(node):  # the wait goes on, because a fence may end that process
                resume = f"corral node resume {node} --dir {shell_word(str(self.layout.root))}"
                return f"node {node}, which is paused; `{resume}` continues it", None
            if not files.socket.exists():
                return f"node {node} to open its socket", None
            try:
                status = answer_to(MEMBERSHIP, str(files.socket))
            except ClusterError:
                return f"node {node} to answer", None
            if not status.members:
                return "the first view", None
            if missing := set(wanted) - set(status.members):
                return f"node {node} to see node {min(missing)}", None
            if not status.active:
                return f"node {node}: {status.waits_for}", unpacked(status.cause, status.waits_for)
            if not status.lease:  # The first echoes can come a heartbeat after the view.
                return f"the lease of node {node}", None
            if not self.config.node(node).witness and not asyncio.run(
                is_served(str(files.socket.with_name("lock.sock")))
            ):
                return f"the lock service of node {node}", None
        return "", None

    def mount_all(self, size: int) -> None:
        """Creates the filesystem if there is none, and mounts it on every node."""
        with processes.alone(self.layout.root):
            if not self.layout.disk.exists():
                from corral.mount import images

                nodes = len(self.config.nodes)
                # Programs that use `corral.open_filesystem` need journals in addition to the journals of the mounts.
                journals = nodes + max(0, min(SPARE_JOURNALS, size // SIZE_EACH_JOURNAL - nodes))
                self.progress(f"creating a filesystem for {count(nodes, 'node')} on {self.layout.disk}")
                images.mkfs(
                    self.layout.disk, size, cluster=self.config.name, name="home", journals=journals, tell=self.progress
                )
        self._warn_of_space()
        for entry in self.config.nodes:
            if not entry.witness and not entry.standby:
                self.mounts.mount(entry.id)

    def _warn_of_space(self) -> None:
        """The image is sparse, so it gets its blocks only when programs write."""
        image, free = self.layout.disk.stat(), shutil.disk_usage(self.layout.disk).free
        if (needed := image.st_size - image.st_blocks * 512) > free:
            self.progress(
                f"warning: {self.layout.disk} can grow by {needed >> 20} MiB, but only {free >> 20} MiB are free. "
                "All mounts fail when that space is used up; make room, or use a new --dir with a smaller --size"
            )

    def fsck(self) -> str:
        """Checks the unmounted image and returns the result in one line. Raises ClusterError when there is a
        problem."""
        from corral.mount import repairs

        report = repairs.check(self.layout.disk, tell=self.progress)
        if not report.clean:
            first = report.findings[0]
            raise ClusterError(f"fsck of {self.layout.disk}: {repairs.summary(report)}; first: {first.message}")
        return repairs.summary(report)

    def down(self) -> None:
        """Unmounts, leaves cleanly where possible, and ends every process. Raises ClusterError if a mount stays."""
        for node in self._every_node:
            self.resume(node)
            for process in self.participants(node):
                processes.send(process, signal.SIGCONT)
        for node in self._every_node:
            for mounts in self.mounts_of(node):
                mounts.unmount(node)
        self._leave_in_turn()
        for node in self._every_node:
            self._sweep(node)
        if self._underlay is not None:
            self._underlay.stop()
        self._refuse_left(self._every_node)

    def _leave_in_turn(self) -> None:
        """Ends every corrald. The nodes leave one after the other, so that as many as possible leave in good order
        while there is a quorum. A corrald that has left still waits for the end of the leases that it has extended.
        That takes `detect`, so the next node does not wait for it."""
        running = {node: corrald for node in self._every_node if (corrald := self.corrald(node)) is not None}
        if len(running) > 1 and (seconds := self.config.detect_ns / 1e9) > LONG_SECONDS:
            self.progress(f"the nodes wait for the end of their leases, which takes about {seconds:.0f} seconds")
        grace, staying = 4 * self.config.recover_ns / 1e9, [*running]
        while staying:
            node = staying.pop()
            processes.send(running[node], signal.SIGTERM)
            deadline = time.monotonic() + grace
            while processes.wait_gone([running[node]], POLL_SECONDS):
                if all(self._has_seen_leave(other, node) for other in staying):
                    break
                if time.monotonic() > deadline:
                    processes.kill([running[node]])
                    break
        processes.kill(processes.wait_gone(running.values(), grace))
        for node, corrald in running.items():
            self.require_ended(node, corrald)

    def _has_seen_leave(self, observer: NodeId, node: NodeId) -> bool:
        """Returns whether the observer has a view without the node, and has no recovery to finish in that view."""
        question = ask(str(self.files(observer).socket), MEMBERSHIP.what)
        try:
            status = MEMBERSHIP.read(asyncio.run(asyncio.wait_for(question, ANSWER_SECONDS)))
        except ClusterError, TimeoutError:
            return False
        return node not in status.members and (status.active or not status.quorate)

    def abandon(self) -> None:
        """Kills every process and detaches every mount. It first pauses every corrald, because a survivor would fence
        the nodes that were killed before it, and with them recent participants such as the calling process."""
        for node in self._every_node:
            self.pause(node)
        for node in self._every_node:
            self.kill(node)
            self._sweep(node)
        if self._underlay is not None:
            self._underlay.stop()

    def keep_logs(self, directory: Path) -> None:
        """Copies every log. Each mount first logs the causes for which it waits, as it does on SIGUSR1."""
        directory.mkdir(parents=True, exist_ok=True)
        for node in self.config.node_ids:
            mount = self.mounts.server(node)
            if mount is not None:
                processes.send(mount, signal.SIGUSR1)
        time.sleep(0.5)
        for node in self.config.node_ids:
            for log in (self.files(node).log, self.files(node).mount_log):
                if log.exists():
                    write_file(directory / f"node{node}-{log.name}", log.read_bytes(), 0o600, durable=False)

    def survey(self) -> LocalStatus:
        """Asks every running node for its state."""
        running = [node for node in self.config.node_ids if self.corrald(node) is not None]
        return local_status(self.layout, self.config, self.mounts, running)

    def status(self) -> dict[str, Any]:
        """The document of `corral status --json`."""
        return self.survey().document
