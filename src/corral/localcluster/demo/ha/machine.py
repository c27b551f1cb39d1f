"""One host of the demo: a libvirt daemon and the service of the guests, in namespaces of their own.

    python -m corral.localcluster.demo.ha.machine NODE SOCKET MOUNTPOINT ISOLATION FIRST_PORT

This is the first process of that host, so all its processes end with it. It stands in for systemd and for a watchdog.
"""

import os
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path
from typing import Final, final

# The first process needs none of these.
lazy from corral.guests.main import Settings, serve
lazy from corral.real.systemd import start_logging

DATASTORE: Final = "data"
PLACE: Final = Path("/run/data")  # Every host has the datastore here.
SECOND_PLACE: Final = Path("/run/more")  # A second datastore of this name is here.
DEADLINE: Final = Path("/run/watchdog")
MEMORY: Final = 1 << 30
FIRST_PORT: Final = 16500
# Only the directories with caches and with the state of libvirt and of the service outlast the host.
FILES: Final = """
hostname "node$1"
mount -t tmpfs none /run
cp -a /etc /run/etc && mount --bind /run/etc /etc
for each in /var/lib /var/log; do mount -t tmpfs none $each; done
mkdir -p "host$1/cache" && mount --bind "host$1/cache" /var/cache
mkdir -p "host$1/libvirt" "host$1/state" "host$1/guests" /etc/libvirt /var/lib/libvirt /var/lib/corral-guests
mount --bind "host$1/state" /var/lib/libvirt
mount --bind "host$1/libvirt" /etc/libvirt && mount --bind "host$1/guests" /var/lib/corral-guests
for user in libvirt-qemu qemu; do
    grep -q "^$user:" /etc/passwd || echo "$user:x:64055:64055::/:/bin/false" >> /etc/passwd
    grep -q "^$user:" /etc/group || echo "$user:x:64055:" >> /etc/group
done
ln -s "$2" /run/data
ln -s "${2%data}more" /run/more
cat > /etc/libvirt/qemu.conf <<END
user = "root"
group = "root"
swtpm_user = "root"
swtpm_group = "root"
dynamic_ownership = 0
stdio_handler = "file"
security_driver = "none"
cgroup_controllers = []
namespaces = []
max_core = 0
shared_filesystems = ["$2", "/run/data"]
END
cat > /etc/libvirt/libvirtd.conf <<END
listen_tls = 0
listen_tcp = 1
listen_addr = "127.0.0.1"
tcp_port = "$3"
auth_tcp = "none"
auth_unix_rw = "none"
host_uuid = "00000000-0000-4000-8000-00000000010$1"
END
"""


def uri_of(node: int, first_port: int = FIRST_PORT) -> str:
    """Only the network namespace of the demo reaches this address."""
    return f"qemu+tcp://127.0.0.1:{first_port + node}/system"


@final
class Watchdog:
    """Implements `corral.Watchdog` with a file, whose time the first process compares with the clock."""

    def __init__(self, _device: str, seconds: int) -> None:
        self._seconds = seconds
        DEADLINE.with_suffix(".new").touch()
        os.utime(DEADLINE.with_suffix(".new"), (0, time.monotonic() + seconds))
        DEADLINE.with_suffix(".new").replace(DEADLINE)

    def set_timeout(self, seconds: int) -> int:
        self._seconds = seconds
        return seconds

    def feed(self) -> None:
        os.utime(DEADLINE, (0, time.monotonic() + self._seconds))

    def disarm(self) -> None:
        DEADLINE.unlink()

    def abandon(self) -> None:
        """Does nothing, because the file has no descriptor."""


def _has_expired() -> bool:
    with suppress(FileNotFoundError):
        return DEADLINE.stat().st_mtime < time.monotonic()
    return False


def _run_host(node: int, mountpoint: str, port: int) -> None:
    """Starts each program again that fails. libvirt comes second, because it looks for the hook at its start."""
    subprocess.run(["sh", "-ec", FILES, "sh", str(node), mountpoint, str(port)], check=True)
    service = (sys.executable, "-m", "corral.localcluster.demo.ha.machine", *sys.argv[1:])
    due, running = [service, ("libvirtd", "--listen")], {}
    while not _has_expired():
        if due and (due[0] is service or Path("/etc/libvirt/hooks/qemu.d/corral").exists()):
            starting = due.pop(0)
            running[os.spawnvp(os.P_NOWAIT, starting[0], starting)] = starting
        time.sleep(0.1)
        with suppress(ChildProcessError):
            pid, status = os.waitpid(-1, os.WNOHANG)
            if (command := running.pop(pid, None)) and (status or command is not service):
                due.append(command)
    sys.exit("the watchdog resets this host")


def main(node: int, socket: str, mountpoint: str, isolation: int, first_port: int) -> None:
    if os.getpid() == 1:
        _run_host(node, mountpoint, first_port + node)
    start_logging("corral-guests")
    serve(Settings(socket, DATASTORE, memory=MEMORY, uri=uri_of(node, first_port), isolation=isolation), Watchdog)


if __name__ == "__main__":
    main(int(sys.argv[1]), sys.argv[2], sys.argv[3], int(sys.argv[4]), int(sys.argv[5]))
