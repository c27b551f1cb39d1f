"""The steps of `corral demo --vm`, with the nodes of a rig as hosts."""

import shlex
import time
from collections.abc import Sequence
from typing import Final

from corral.localcluster.demo.vm import parts
from corral.localcluster.demo.vm.hosts import IMAGE
from corral.localcluster.demo.vm.qemu import INITRAMFS, Qemu, log_name, monitor_name
from corral.localcluster.demo.vm.steps import VmDemo
from tests.san import held
from tests.san.stage import Stage
from tests.support.san import shape as names
from tests.support.san.shape import CLUSTER
from tests.support.san.writers import mountpoint

MIGRATION_PORT: Final = 49152


class RigHosts:
    """Commands run through ssh, which also carries the serial port and the monitor of QEMU. Node 1 loses its power. On
    node 2 the mount is killed while the array holds its writes."""

    def __init__(self, stage: Stage) -> None:
        self.stage = stage
        self.rig = stage.rig
        self.name = f"vm.{time.time_ns() // 10**9}"
        self.directory = self.rig.directory / self.name
        self.directory.mkdir()
        self.own = f"/run/{self.name}"  # on each node, because /rig cannot hold its sockets

    def start(self) -> None:
        self.stage.writers.stop()  # The array must hold only writes of the guest, and `df` must show only its space.

    def command(self, node: int, argv: Sequence[str]) -> list[str]:
        shared = " ".join(f"/rig/{self.name}/{name}" for name in (INITRAMFS, log_name(node)))
        self.rig.run(node, f"mkdir -p {self.own}; ln -sf {shared} {self.own}")
        ssh = ["ssh", "-F", str(self.rig.directory / "ssh-config")]
        if argv[0] == parts.QEMU:
            ssh += ["-R", f"{self.own}/{monitor_name(node)}:{self.directory / monitor_name(node)}"]
        return [*self.rig.enter(), *ssh, names.host_name(node), f"cd {self.own} && exec {shlex.join(argv)}"]

    def image(self, node: int) -> str:
        return f"{mountpoint(1)}/{IMAGE}"

    def migration(self, target: int) -> str:
        return f"tcp:{names.address(target, CLUSTER)}:{MIGRATION_PORT}"

    def used(self, node: int) -> int:
        return int(self.rig.run(node, f"df --block-size=1 --output=used {mountpoint(1)}").split()[-1])

    def kill(self, node: int, qemu: Qemu) -> str:
        if node == 1:
            self.rig.power_off(node)
            qemu.process.kill()
            return "switched node 1 off"
        figures = held.kill_mount(self.stage, node)
        self.stage.notes.append(figures)
        self.rig.run(node, "kill -9 $(pidof qemu-system-x86_64)")
        return figures

    def rejoin(self, node: int) -> None:
        self.rig.power_on(node)
        self.stage.writers.wait_working([node])
        self.stage.writers.stop(node)
        self.stage.corral.wait_healthy()

    def finish(self) -> str:
        self.rig.run(1, f"rm {self.image(1)}")
        self.stage.corral.wait_served(2)
        self.stage.writers.resume()
        return ""


def demo(stage: Stage) -> None:
    """A guest migrates, its first host fails, and then the mount of its second host is killed with writes queued."""
    stage.may_fail(1, 2)
    hosts = RigHosts(stage)

    def show(what: str, result: str) -> None:
        stage.notes.append(f"{what}: {result}")

    def tell(line: str) -> None:
        print(line, flush=True)

    VmDemo(hosts.directory, hosts, show, tell, kernel=parts.find().kernel, quick=True).run()
