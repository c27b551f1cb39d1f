"""Three kernels in user mode on the LUN and the switch of fabric.c. The caller has a network namespace of its own."""

import bisect
import contextlib
import ctypes
import mmap
import os
import shlex
import signal
import socket
import struct
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final

from bench.peers import agent
from bench.peers.agent import Node
from bench.peers.trace import Event, Fabric
from tests.support import builds
from tests.support.real import usermode
from tests.support.san.rig import RigError, wait_for

from corral.base.time import SECOND

HERE: Final = Path(__file__).parent
NODES: Final = (1, 2, 3)
LUN_BYTES: Final = 64 << 30  # The file is sparse.
SHARED: Final = "/mnt/rig"  # the directory of the rig, as the nodes see it
MOUNTPOINT: Final = "/mnt/fs"
ISCSI_PORT: Final = 3260
SO_SNDBUFFORCE: Final = 32
QUIET_S: Final = 0.2
LINE: Final = struct.Struct("3q")  # of pace.h


def run(*command: object, text: str = "") -> str:
    """Runs a program on this machine with this input, and returns its output."""
    done = subprocess.run([*map(str, command)], input=text, text=True, capture_output=True)
    if done.returncode:
        raise RigError(f"{shlex.join(done.args)}: {done.stderr.strip() or done.stdout.strip()}")
    return done.stdout


def address(node: int) -> str:
    """Returns the address in the cluster's network. The LUN and the agent use another link."""
    return f"10.77.0.{node}"


def _hardware_address(node: int) -> str:
    return f"02:77:00:00:00:{node:02x}"


def _host(node: int) -> str:
    return f"10.78.{node}.1"


def _network(node: int) -> str:
    """Returns the commands for `ip` in a node. The TCP of this machine has the true clock, and would repeat a segment
    whose acknowledgement the node delays."""
    neighbours = (f"neighbour add {address(each)} lladdr {_hardware_address(each)} dev vec0\n" for each in NODES)
    return f"""address add {address(node)}/24 dev vec0
        address add 10.78.{node}.2/24 dev vec1
        link set lo up
        link set vec0 up
        link set vec1 up
        route add {_host(node)} dev vec1 quickack 1
    {"".join(neighbours)}"""


def prepare_network() -> None:
    """All rigs of a run use these links, one after the other."""
    commands = ["link set lo up"]
    for node in NODES:
        tap = f"tap{node}"
        commands += [f"tuntap add {tap} mode tap", f"address add {_host(node)}/24 dev {tap}", f"link set {tap} up"]
    run("ip", "-batch", "-", text="\n".join(commands))
    Path("/proc/sys/net/ipv4/tcp_slow_start_after_idle").write_text("0")
    Path("/proc/sys/net/unix/max_dgram_qlen").write_text("4096")


class Rig:
    """The directory gets the LUN, the trace, and the logs of the nodes."""

    def __init__(self, directory: Path, fabric: Fabric) -> None:
        self.directory = directory
        self.fabric = fabric
        self.lun = directory / "lun.img"
        self.nodes: list[Node] = []
        self.is_heartbeat: Callable[[Event], bool] = lambda _: False
        self._kernels: dict[int, subprocess.Popen[bytes]] = {}
        self._events: list[Event] = []
        self._partial_line = ""
        self._stack = contextlib.ExitStack()

    @contextlib.contextmanager
    def running(self) -> Iterator[Rig]:
        self.directory.mkdir()
        with self._stack as stack:
            with self.lun.open("wb") as lun:
                lun.truncate(LUN_BYTES)
            stack.callback(self.lun.unlink)
            with (self.directory / "pace").open("w+b", buffering=0) as page:
                page.write(struct.pack("2q", 0, 0) + 2 * LINE.pack(0, 0, 100))
                self._page = (ctypes.c_int64 * 8).from_buffer(mmap.mmap(page.fileno(), 0))
            self._trace = stack.enter_context((self.directory / "trace").open("w+"))
            run("gcc", "-O2", "-pthread", "-o", self.directory / "fabric", HERE / "fabric.c", HERE / "target.c")
            run("gcc", "-O2", "-shared", "-fPIC", "-o", self.directory / "clock.so", HERE / "clock.c")
            with socket.create_server(("", agent.PORT)) as server:
                for node, wire in zip(NODES, self._start_fabric(), strict=True):
                    self._boot(node, wire)
                server.settimeout(1)
                wait_for("the boot of the nodes", lambda: self._accept(server), pause=0)
            yield self

    def _start(self, command: list[object], log: str, descriptors: list[int]) -> subprocess.Popen[bytes]:
        variables = {"RIG_PACE": str(self.directory / "pace"), "TMPDIR": str(usermode.MEMORY_DIRECTORY)}
        with (self.directory / log).open("w") as output:
            process = subprocess.Popen(
                [*map(str, command)], env=os.environ | variables, pass_fds=descriptors, start_new_session=True,
                stdin=subprocess.DEVNULL, stdout=output, stderr=output,
            )  # fmt: skip
        self._stack.callback(_end, process)
        return process

    def _start_fabric(self) -> list[int]:
        """Returns the nodes' ends of the wires."""
        own, wires = [], []
        for node in NODES:
            ends = [*map(self._stack.enter_context, socket.socketpair(socket.AF_UNIX, socket.SOCK_DGRAM))]
            for end in ends:
                end.setsockopt(socket.SOL_SOCKET, SO_SNDBUFFORCE, 8 << 20)
            listener = self._stack.enter_context(socket.create_server((_host(node), ISCSI_PORT)))
            own += [ends[0].fileno(), listener.fileno()]
            wires.append(ends[1].fileno())
        fabric = self.fabric
        settings = round(fabric.disk_ms * 1e6), round(fabric.round_trip_ms / 2 * 1e6), fabric.mb_per_s
        command = [self.directory / "fabric", self.lun, self._trace.name, *settings, int(fabric.is_volatile), *own]
        self._start(command, "fabric.log", own)
        return wires

    def _boot(self, node: int, wire: int) -> None:
        variables = {
            "NODE": node, "HOST": _host(node), "DIRECTORY": self.directory, "PATH": usermode.PATH, "LANG": "C.UTF-8",
            "HOME": "/run", "TMPDIR": "/run", "PYTHON": sys.executable, "PYTHONPATH": os.environ["PYTHONPATH"],
            "LD_PRELOAD": builds.library("tests/support/real/pages.c"),
        }  # fmt: skip
        exports = shlex.join(f"{name}={value}" for name, value in variables.items())
        init = self.directory / f"init.{node}"
        init.write_text(f"#!/bin/sh\nexport {exports}\n{(HERE / 'boot.sh').read_text()}")
        init.chmod(0o700)
        (self.directory / f"network.{node}").write_text(_network(node))
        command: list[object] = [
            *usermode.kernel(node, self.directory / "clock.so"), *usermode.ON_HOST_FILES,
            "mem=1G", f"init={init}", f"uml_dir={self.directory}", f"umid=uml{node}",
            f"vec0:transport=fd,fd={wire},vec=0,mtu=9000,mac={_hardware_address(node)}",
            f"vec1:transport=tap,ifname=tap{node},vec=0,gro=1,mac=02:78:00:00:00:{node:02x}",
        ]  # fmt: skip
        self._kernels[node] = self._start(command, f"console.{node}", [wire])

    def _accept(self, server: socket.socket) -> bool:
        """Returns whether all agents have connected."""
        for node, kernel in self._kernels.items():
            if kernel.poll() is not None:
                console = (self.directory / f"console.{node}").read_text(errors="replace")
                raise RigError(f"node {node} did not boot:\n{console[-3000:]}")
        with contextlib.suppress(TimeoutError):
            while len(self.nodes) < len(NODES):
                self.nodes.append(Node(server.accept()[0]))
        self.nodes.sort(key=lambda node: node.number)
        return len(self.nodes) == len(NODES)

    def power_off(self, node: Node) -> None:
        _end(self._kernels[node.number])
        self.nodes.remove(node)
        (self.directory / f"dead.{node.number}").touch()

    @contextlib.contextmanager
    def paced(self, pace: float) -> Iterator[None]:
        """Makes the clocks of the nodes, the LUN and the network so many times slower. Outside of this context the
        clocks are true, and the fabric answers at once."""
        self._set_pace(round(100 * pace))
        try:
            yield
        finally:
            self._set_pace(0)

    def _set_pace(self, hundredths: int) -> None:
        current, now = self._page[1], time.monotonic_ns()
        host, node, pace = LINE.unpack_from(self._page, 16 + LINE.size * current)
        line = now, node + (now - host) * 100 // pace, hundredths or 100
        LINE.pack_into(self._page, 16 + LINE.size * (1 - current), *line)
        self._page[0], self._page[1] = hundredths, 1 - current

    def events(self, since: int) -> list[Event]:
        """Returns the events that have begun since this time and have ended, without heartbeats."""
        *lines, self._partial_line = (self._partial_line + self._trace.read()).split("\n")
        self._events += map(Event.parse, lines)
        first = bisect.bisect(self._events, since - SECOND, key=lambda event: event.end)  # They are nearly in order.
        return [event for event in self._events[first:] if event.begin >= since and not self.is_heartbeat(event)]

    def wait_quiet(self) -> None:
        """Waits until the nodes have written what they have deferred."""

        def is_quiet() -> bool:
            since = time.monotonic_ns()
            time.sleep(QUIET_S)
            return all(event.is_packet for event in self.events(since))

        wait_for("a quiet LUN", is_quiet, pause=0)


def _end(process: subprocess.Popen[bytes]) -> None:
    """Each program in a node is a process of this machine, in the group of its kernel."""
    if process.returncode is None:
        os.killpg(process.pid, signal.SIGKILL)
        process.wait()
