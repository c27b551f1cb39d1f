"""Machines with nothing but sshd, and one for their operator: for tests of what goes from machine to machine.

Each machine has a network, processes, devices, a host name and a root directory of its own. The root directory is an
overlay: it shows the files of this machine, or of a Debian in another directory, and changes stay in memory, also
across a boot. systemd runs there, if this machine has it, and a hierarchy of control groups for it. Everything of a
machine ends with the process of the test, in whatever way that ends; only empty control groups may stay.
"""

import contextlib
import gzip
import os
import shlex
import subprocess
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from functools import cache, partial
from pathlib import Path

import pytest

from tests.support import builds
from tests.support.forms import LONG
from tests.support.real import netns

SSHD = "/usr/sbin/sshd"
SYSTEMD = "lib/systemd/systemd"
PORT = 2222
# With version 1 of control groups, a systemd in a container can miss the end of the last process of a unit.
GROUPS = Path("/sys/fs/cgroup/unified")
BY_ID = "/dev/disk/by-id"

# Files of this machine that a new one does not have: corral, settings of pip, services that start by themselves, and
# the programs that each login starts.
HIDDEN = (
    "etc/corral var/lib/corral opt/corral* etc/pip.conf etc/xdg/pip etc/systemd/system/*.wants var/log/corrald.log "
    "root/.bashrc"
)

# This process keeps the changes of a machine while that is off.
DISK = 'mount -t tmpfs tmpfs "$0" && cd "$0" && mkdir upper work root && echo && exec cat'

BOOT = f"""
set -e
cd "$DIRECTORY"
mount -t overlay overlay -o "lowerdir=$SYSTEM,upperdir=upper,workdir=work" root
cd root
mount -t tmpfs -o mode=755 tmpfs dev
for each in null zero full random urandom tty fuse loop-control; do cp -a "/dev/$each" dev; done
# The same inode everywhere, because processes on one kernel detect each other by locks on the device.
for each in $DEVICES; do : > "dev/$each"; mount --bind "/dev/$each" "dev/$each"; done
# Unlike devtmpfs, this directory does not get the loop devices that mounts make later.
for each in $(seq 0 63); do [ -e "dev/loop$each" ] || mknod "dev/loop$each" b 7 "$each"; done
mkdir -p dev/pts dev/shm dev/net .{BY_ID}
mknod dev/net/tun c 10 200
mount -t devpts -o newinstance,ptmxmode=0666 devpts dev/pts
ln -s pts/ptmx dev/ptmx
ln -s /proc/self/fd dev/fd
mount -t tmpfs tmpfs dev/shm
mount -t proc proc proc
mount --bind proc/sys proc/sys
mount -o remount,bind,ro proc/sys
mount -t sysfs -o ro sysfs sys
mount -t tmpfs -o mode=755 tmpfs run
mount -t tmpfs tmpfs tmp
chmod 1777 tmp
hostname "$NAME"
mkdir run/sshd
if [ ! -e etc/ssh/test ]; then
    rm -rf {HIDDEN}
    echo "$NAME" > etc/hostname
    printf '127.0.0.1 localhost\\n127.0.1.1 %s\\n' "$NAME" > etc/hosts
    : > etc/fstab
    [ -z "$MANAGED" ] || : > etc/machine-id
    mkdir -p etc/ssh/test
    echo "$KEY" > etc/ssh/test/operator.pub
    ssh-keygen -q -t ed25519 -N '' -f etc/ssh/test/host
fi
cat etc/ssh/test/host.pub
exec > /dev/null
sshd="{SSHD} -D -e -f /dev/null -p {PORT} -h /etc/ssh/test/host -o PidFile=none -o UsePAM=no -o StrictModes=no
 -o AuthorizedKeysFile=/etc/ssh/test/operator.pub"
if [ -z "$MANAGED" ]; then exec chroot . $sshd; fi
printf '[Service]\\nRuntimeDirectory=sshd\\nExecStart=%s\\n' "$(echo $sshd)" > etc/systemd/system/machine.service
mkdir -p etc/systemd/system/multi-user.target.wants
ln -sf ../machine.service etc/systemd/system/multi-user.target.wants
mount -t cgroup2 cgroup2 sys/fs/cgroup
exec env -i container=test PATH=/usr/sbin:/usr/bin setpriv --bounding-set=-sys_time,-sys_module,-sys_boot,-sys_rawio \\
    chroot . /{SYSTEMD} --unit=multi-user.target --log-target=console
"""


@cache
def plain_tree() -> bytes:
    """Returns the archive of the tree of these sources without its compression."""
    return gzip.decompress(builds.tree().read_bytes())


def missing() -> str:
    """Why there are no such machines here; "" when there are."""
    if not Path(SSHD).exists():
        return "needs sshd; install the package openssh-server"
    return netns.missing()


def have_systemd(system: str = "/") -> bool:
    """Whether systemd can run on the machines: it needs a hierarchy of version 2 beside those of version 1."""
    return (Path(system) / SYSTEMD).exists() and (GROUPS / "cgroup.procs").exists()


@contextlib.contextmanager
def loop_device(image: Path, size: int = 128 << 20, sector: int = 512) -> Iterator[str]:
    """Makes an image, and returns a block device with it. Skips the test if there is none."""
    with image.open("wb") as file:
        file.truncate(size)
    command = ["losetup", "--find", "--show", f"--sector-size={sector}", image]
    made = subprocess.run(command, capture_output=True, text=True, check=False)
    if made.returncode != 0:
        pytest.skip("no loop device to be had")
    try:
        yield made.stdout.strip()
    finally:
        subprocess.run(["losetup", "--detach", made.stdout.strip()], check=True)


class Machines:
    """Machines that the operator knows as `names`, each with a host key that it has seen before. `system`: the
    directory with the operating system of all. `devices`: names in /dev that they share."""

    def __init__(
        self, directory: Path, names: Sequence[str], *devices: str, managed: bool = False, system: str = "/"
    ) -> None:
        self.names = names
        self._directory = directory
        self._boots: dict[str, Callable[[], str]] = {}
        self._running: dict[str, tuple[subprocess.Popen[str], ExitStack]] = {}
        self.config = directory / "ssh_config"
        key, known = directory / "key", directory / "known_hosts"
        subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", key], check=True)
        config = [f"IdentityFile {key}", f"UserKnownHostsFile {known}", f"Port {PORT}", "User root"]
        # The defaults take several times as long.
        config += ["KexAlgorithms curve25519-sha256", "Ciphers aes128-gcm@openssh.com"]
        with ExitStack() as stack:
            self.network = netns.Network(len(names) + 1)
            stack.callback(self.network.close)
            # A command of the operator begins with these words.
            self.as_operator = [*self.network.enter(len(names) + 1), "env", *builds.for_operator(directory)]
            for node, name in enumerate(names, 1):
                variables = {
                    "DIRECTORY": directory / name,
                    "SYSTEM": system,
                    "NAME": name,
                    "KEY": key.with_suffix(".pub").read_text().strip(),
                    "DEVICES": " ".join(devices),
                    "MANAGED": "yes" if managed else "",
                }
                (directory / name).mkdir()
                group = GROUPS / f"corral-test-{os.getpid()}-{name}" if managed else None
                disk = _keep_disk(stack, directory / name)
                self._boots[name] = partial(self._start, name, [*self.network.enter(node), *disk], group, variables)
                stack.callback(self.switch_off, name)
                host_key = self._boots[name]()
                with known.open("a") as file:
                    file.write(f"[{self.network.host(node)}]:{PORT} {host_key}")
                config += [f"Host {name}", f"    HostName {self.network.host(node)}"]
            self._stack = stack.pop_all()
        self.config.write_text("\n".join([*config, ""]))
        for name in names:
            self._connect(name)

    def boot(self, *names: str) -> None:
        """Starts machines again that have shut down or were switched off."""
        for name in names:
            self.switch_off(name)
            self._boots[name]()
        for name in names:
            self._connect(name)

    def switch_off(self, name: str) -> None:
        """Kills all processes of a machine."""
        if name in self._running:
            self._running.pop(name)[1].close()

    def is_off(self, name: str) -> bool:
        return name not in self._running or self._running[name][0].poll() is not None

    def _start(self, name: str, inside: list[str], group: Path | None, variables: dict[str, object]) -> str:
        """Returns the host key of the machine."""
        stack, log = ExitStack(), self._directory / f"{name}.log"
        enter = [
            "setpriv",
            "--pdeathsig",
            "KILL",
            "unshare",
            "--mount",
            "--uts",
            "--ipc",
            "--pid",
            "--fork",
            "--kill-child",
        ]
        if group is not None:
            group.mkdir()
            stack.callback(_remove_group, group)
            enter.append("--cgroup")
        join = f"echo $$ > {shlex.quote(str(group))}/cgroup.procs;" if group is not None else ""
        settings = [f"{name}={value}" for name, value in variables.items()]
        first = ("sh", "-c", f'{join} exec "$@"', "sh")
        with log.open("a") as errors:
            process = subprocess.Popen(
                [*inside, *first, "env", *settings, *enter, "sh", "-c", BOOT],
                stdout=subprocess.PIPE, stderr=errors, stdin=subprocess.DEVNULL, text=True,
            )  # fmt: skip
        stack.callback(_end, process)
        self._running[name] = process, stack
        assert process.stdout is not None
        host_key = process.stdout.readline()
        assert host_key, f"{name} did not start: {log.read_text()}"
        return host_key

    def _ssh(self, name: str, *options: str) -> list[str]:
        """Returns a command for the directory of the machines, whose path may be too long for a socket."""
        return [*self.as_operator, "ssh", "-F", str(self.config), "-S", f"{name}.ssh", *options, name]

    def _connect(self, name: str) -> None:
        """Opens the connection that all scripts of the test share. The commands of the operator log in themselves."""
        deadline = time.monotonic() + 60
        while (done := self.operator("ssh", "-F", self.config, name, "true")).returncode != 0:
            assert time.monotonic() < deadline, f"{name} cannot be reached: {done.stderr}"
            time.sleep(0.2)
        command = [*self._ssh(name, "-M"), "echo; exec cat"]
        pipe = subprocess.PIPE
        (self._directory / f"{name}.ssh").unlink(missing_ok=True)
        master = subprocess.Popen(command, cwd=self._directory, stdin=pipe, stdout=pipe, text=True)
        self._running[name][1].callback(_end, master)
        assert master.stdout is not None
        master.stdout.readline()

    def operator(self, *command: object, directory: Path | None = None) -> subprocess.CompletedProcess[str]:
        """Runs a command on the operator's machine, which has the files of this one."""
        return subprocess.run(
            [*self.as_operator, *map(str, command)],
            capture_output=True, text=True, cwd=directory, stdin=subprocess.DEVNULL, timeout=600, check=False,
        )  # fmt: skip

    def run(self, name: str, script: str) -> str:
        return self.pipe(name, script, b"").decode()

    def pipe(self, name: str, script: str, given: bytes) -> bytes:
        """Returns the output of a script for this input."""
        command = [*self._ssh(name), script]
        done = subprocess.run(command, cwd=self._directory, input=given, capture_output=True, timeout=600, check=False)
        assert done.returncode == 0, f"{name}: {script}:\n{(done.stdout + done.stderr).decode(errors='replace')}"
        return done.stdout

    def provide_corral(self, *names: str, release: str = "") -> None:
        """Gives each machine the tree of these sources, or the virtual environment of a released commit. In the long
        form, the command of the operator installs the tree instead."""
        if LONG and not release:
            return
        archive = builds.released_environment(release).read_bytes() if release else plain_tree()
        for name in names:
            self.run(name, "mkdir /opt/corral && ln -sf /opt/corral/bin/corral /usr/local/bin")
            prefix = Path(f"/proc/{self._running[name][0].pid}/root{self._directory}", name, "root", "opt/corral")
            subprocess.run(["tar", "-C", prefix, "-xf", "-"], input=archive, check=True)

    def close(self) -> None:
        self._stack.close()


def _keep_disk(stack: ExitStack, directory: Path) -> list[str]:
    """Returns the beginning of a command that sees the changes of a machine in this directory."""
    pipe = subprocess.PIPE
    holder = subprocess.Popen(["unshare", "--mount", "sh", "-c", DISK, directory], stdin=pipe, stdout=pipe, text=True)
    stack.callback(_end, holder)
    assert holder.stdout is not None
    assert holder.stdout.readline(), f"no tmpfs can be mounted on {directory}"
    return ["nsenter", f"--mount=/proc/{holder.pid}/ns/mnt"]


def _end(process: subprocess.Popen[str]) -> None:
    process.kill()
    process.communicate()


def _remove_group(group: Path) -> None:
    """The processes in it have been killed, and may need a moment to end."""
    deadline = time.monotonic() + 60
    while group.exists():
        assert time.monotonic() < deadline, f"{group} cannot be removed"
        for directory, _, _ in os.walk(group, topdown=False):
            with contextlib.suppress(OSError):
                os.rmdir(directory)
        time.sleep(0.05)
