"""One process of QEMU, and its monitor (QMP).

QEMU runs in the demo's directory and gets relative paths, because a comma in a path would divide its options.
"""

import json
import os
import socket
import subprocess
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final, final

from corral.base.ids import NodeId
from corral.localcluster.demo.checks import Failed
from corral.localcluster.demo.vm.guest import Reports
from corral.localcluster.demo.vm.parts import QEMU
from corral.mount import processes

INITRAMFS: Final = "initramfs"
MIGRATION: Final = "unix:migration.sock"
WAIT_SECONDS: Final = 300.0  # for each step of an emulated guest on a busy machine
POLL_SECONDS: Final = 0.1


@final
class Qemu:
    """`incoming`: the guest arrives by a migration instead of a boot."""

    def __init__(
        self, directory: Path, node: NodeId, kernel: Path, image: Path, reports: Reports, *, incoming: bool = False
    ) -> None:
        self.reports: Final = reports
        self._name: Final = f"QEMU on node {node}"
        self._monitor: Final = directory / f"qmp{node}.sock"
        self._log: Final = directory / f"qemu{node}.log"
        drive = f"file={image.relative_to(directory)},format=qcow2,cache=none,aio=native,discard=unmap"
        argv = [
            QEMU, "-nodefaults", "-no-user-config", "-no-reboot", "-display", "none", "-m", "160M",
            *(["-accel", "kvm"] if os.access("/dev/kvm", os.R_OK | os.W_OK) else []), "-accel", "tcg",
            "-kernel", str(kernel), "-initrd", INITRAMFS, "-append", "console=ttyS0 quiet panic=-1 no_timer_check",
            "-drive", f"if=none,id=disk,{drive},werror=report,rerror=report", "-device", "virtio-blk-pci,drive=disk",
            "-chardev", f"file,id=console,path={self._log.name},append=on", "-serial", "chardev:console",
            "-serial", "stdio", "-qmp", f"unix:{self._monitor.name},server=on,wait=off",
            *(["-incoming", "defer"] if incoming else []),
        ]  # fmt: skip
        with reports.path.open("ab") as output, self._log.open("ab") as log:
            self.process: Final = subprocess.Popen(
                argv, cwd=directory, stdin=subprocess.PIPE, stdout=output, stderr=log, bufsize=0
            )
        self._connection: Final = socket.socket(socket.AF_UNIX)
        self.wait("its monitor", lambda: self._connection.connect_ex(str(self._monitor)) == 0)
        self._connection.settimeout(WAIT_SECONDS)
        self._answers: Final = self._connection.makefile("rb")
        self.ask("qmp_capabilities")

    def wait(self, what: str, done: Callable[[], object]) -> None:
        """Raises Failed if the guest fails or QEMU ends first, or after WAIT_SECONDS."""
        deadline = time.monotonic() + WAIT_SECONDS
        while not done():
            if failures := self.reports.of("failed"):
                raise Failed(f"{self._name}: the guest has failed {' '.join(failures[0])}")
            if self.process.poll() is not None:
                raise self._ended()
            if time.monotonic() > deadline:
                raise Failed(f"{self._name}: after {WAIT_SECONDS:g} s the demo still waits for {what}")
            time.sleep(POLL_SECONDS)

    def ask(self, command: str, arguments: dict[str, Any] | None = None) -> Any:
        """Returns the result of a command of the monitor, and skips its greeting and its events."""
        try:
            self._connection.sendall(json.dumps({"execute": command, "arguments": arguments or {}}).encode())
            for answer in map(json.loads, self._answers):
                if "error" in answer:
                    raise Failed(f"{self._name} has refused `{command}`: {answer['error']['desc']}")
                if "return" in answer:
                    return answer["return"]
        except TimeoutError:
            raise Failed(f"{self._name} has not answered `{command}` in {WAIT_SECONDS:g} s") from None
        except ConnectionError:
            pass
        raise self._ended()

    def tell_guest(self, command: str) -> None:
        self.wait("the boot of the guest", lambda: self.reports.of("ready"))
        assert self.process.stdin is not None
        self.process.stdin.write(f"{command}\n".encode())

    def migrate(self, target: "Qemu") -> int:
        """Returns when the guest runs in `target`, with the milliseconds for which it stood still."""
        target.ask("migrate-incoming", {"uri": MIGRATION})
        # QEMU slows the guest down if it changes its memory faster than a busy machine copies it.
        self.ask("migrate-set-capabilities", {"capabilities": [{"capability": "auto-converge", "state": True}]})
        self.ask("migrate", {"uri": MIGRATION})
        self.wait("the migration", lambda: self.ask("query-migrate").get("status") in ("completed", "failed"))
        result = self.ask("query-migrate")
        if result["status"] == "failed":
            causes = f"{result.get('error-desc', 'QEMU names no cause')}; {processes.last_line(target._log)}"
            raise Failed(f"the migration has failed: {causes}")
        target.wait("the guest to continue", lambda: target.ask("query-status")["running"])
        return int(result["downtime"])

    def quit(self) -> None:
        self.process.terminate()  # QEMU closes its images in good order
        if self.process.wait(WAIT_SECONDS):
            raise self._ended()

    def _ended(self) -> Failed:
        status = self.process.wait(WAIT_SECONDS)
        return Failed(f"{self._name} has ended with status {status}: {processes.last_line(self._log)}")
