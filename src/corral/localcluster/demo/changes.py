"""The steps of `corral demo --change`: an operator's commands change a cluster on which applications work."""

import shlex
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Final, final

from corral.asking import answer_to
from corral.base.ids import NodeId
from corral.ipc.answers import FENCING, MEMBERSHIP
from corral.localcluster.cluster import LocalCluster
from corral.localcluster.demo.checks import Failed
from corral.localcluster.demo.load import Load, now
from corral.localcluster.demo.reach import choose_reach
from corral.localcluster.layout import Layout, free_port, make

DETECT: Final = 2.0  # This is the default of `corral init`.
DISK_SIZE: Final = 256 << 20
COMMAND_SECONDS: Final = 300.0
LIMIT_SECONDS: Final = 2.0  # No application should wait longer on an idle machine.
STEPS: Final = 6


@final
class ChangeDemo:
    def __init__(
        self, directory: Path, show: Callable[[str, str], None], tell: Callable[[str], None], *, fuse: bool, quick: bool
    ) -> None:
        self._directory: Final = directory
        self._layout: Final = Layout(directory / "cluster")
        self._show = show
        self._tell = tell
        self._fuse = fuse
        self._largest: Final = 3 if quick else 4
        self._cluster: LocalCluster
        self._load: Load

    def run(self) -> None:
        """Raises Failed or ClusterError with the cause."""
        began = time.monotonic()
        self._step(1, "start one node with a filesystem, and an application that writes and counts under locks")
        cluster = self._cluster = LocalCluster(self._layout, make(self._layout, 1, detect=DETECT), self._tell)
        reach = choose_reach(cluster, self._directory, self._row, fuse=self._fuse)
        cluster.up()
        reach.prepare(DISK_SIZE)
        self._load = load = Load(self._layout, reach, 1)
        with closing(load):
            load.start(1)
            self._change()
            self._step(6, "compare the files with all acknowledged changes, unmount and check the filesystem")
            self._row("acknowledged and found", load.check(cluster.config.node_ids[-1], self._directory / "found"))
        longest = load.longest_wait()
        verdict = "within" if longest <= LIMIT_SECONDS else "ABOVE"
        self._row("errors of applications", "none")
        self._row("longest wait of an application", f"{longest:.2f} s ({verdict} the limit of {LIMIT_SECONDS:g} s)")
        for node in cluster.config.node_ids:
            reach.leave(node)
        self._row("fsck", cluster.fsck())
        cluster.down()
        self._row("total time", f"{time.monotonic() - began:.1f} s")

    def _change(self) -> None:
        load, largest = self._load, self._largest
        self._step(2, f"add nodes until there are {largest}; each gets an application")
        for node in range(2, largest + 1):
            self._command("node add", expected=[*range(1, node + 1)])
            load.start(node)
        self._step(3, "replace node 1, and give node 2 another address")
        load.stop(1)
        members = [*range(2, largest + 2)]
        self._command("node replace 1", expected=members)
        load.start(members[-1])
        self._command(f"config set node.2.address=127.0.0.2:{free_port(set())}", expected=members)
        self._step(4, "change the fence device, `detect` and the certificate authority, and add a link")
        self._command("config set fence.devices.process.timeout=20", expected=members)
        self._command("config set detect=3 recover=15", expected=members)
        self._command("cert rotate", expected=members)
        self._command(f"link add {' '.join(f'{node}=127.0.1.{node}' for node in members)}", expected=members)
        self._step(5, "remove node 3")
        load.stop(3)
        members.remove(3)
        self._command("node remove 3", expected=members)

    def _command(self, words: str, *, expected: list[NodeId]) -> None:
        """Runs a command, and checks that it has left exactly these members, that none was fenced, and that all
        applications go on."""
        began = now()
        argv = [sys.executable, "-m", "corral.cli.main", *shlex.split(words), "--dir", str(self._layout.root)]
        done = subprocess.run(argv, capture_output=True, text=True, timeout=COMMAND_SECONDS, check=False)
        if done.returncode:
            raise Failed(f"`corral {words}` has failed: {' '.join(done.stderr.split())}")
        took = (now() - began) / 1e9
        config = self._cluster.config = self._layout.load()
        self._load.goes_on()
        for node in expected:
            socket = str(self._layout.node(node).socket)
            members = answer_to(MEMBERSHIP, socket).members
            if members != expected or list(config.node_ids) != expected:
                raise Failed(f"after `corral {words}`, node {node} has the members {members} of {config.node_ids}")
            if fenced := [each.node for each in answer_to(FENCING, socket).history]:
                raise Failed(f"node {fenced[0]} was fenced during `corral {words}`")
        nodes = ",".join(map(str, expected)) + " with two_node" * config.cman.two_node
        shown = words if len(words) < 48 else f"{words[:44]} ..."
        self._row(
            f"corral {shown}", f"{took:.1f} s, nodes {nodes}, longest wait {self._load.longest_wait(began):.2f} s"
        )

    def _step(self, number: int, what: str) -> None:
        self._tell(f"[{number}/{STEPS}] {what}")

    def _row(self, what: str, result: str) -> None:
        self._show(what, result)
        self._tell(f"      {what}: {result}")
