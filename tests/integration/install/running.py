"""A cluster on machines with systemd, with programs that must outlast its restarts and upgrades."""

import gzip
import io
import json
import shlex
import subprocess
import sys
import tarfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cached_property
from pathlib import Path

from tests.integration.machines import Machines, plain_tree
from tests.support.forms import sized
from tests.support.real.stories import until

CORRAL = Path(sys.executable).with_name("corral")
CHECKING = Path(__file__).parents[3] / "bench" / "checking.py"
PLACE = "/srv/data"
NEXT = "99.0.0"
CHANGED = ("tree.json", "/version.py", "/main.py", "/succession.py")

# It ends at its first error. It reports each round on the local disk.
WRITER = f"""
import fcntl, os, socket, time
name = socket.gethostname()
file = os.open(f"{PLACE}/{{name}}", os.O_RDWR | os.O_CREAT)
fcntl.flock(file, fcntl.LOCK_EX)
with open("/run/rounds", "a", buffering=1) as rounds:
    while True:
        os.write(file, b"x")
        os.fsync(file)
        open(f"{PLACE}/{{name}}.by-path", "w").close()
        print(file=rounds)
        time.sleep({sized(1.5, 0.5)})
"""


def wait_for(condition: Callable[[], object], what: str) -> None:
    """Each look starts programs on a machine, so a long pause follows it."""
    until(lambda: condition() or time.sleep(1.5), what)


class Cluster:
    def __init__(self, directory: Path, here: Machines) -> None:
        self.directory = directory
        self.machines = here
        self.run = here.run

    def corral(self, *words: object) -> subprocess.CompletedProcess[str]:
        return self.machines.operator(CORRAL, *words, "--ssh-config", self.machines.config, directory=self.directory)

    def mount_by_systemd(self, device: str) -> None:
        """In a container, systemd ignores the lines of /etc/fstab whose device is in /dev."""
        for name in self.machines.names:
            self.run(name, f"umount {PLACE}; ln -s {device} /disk; sed -i 's,^[^ ]*,/disk,' /etc/fstab")
            self.run(name, "systemctl daemon-reload && systemctl start srv-data.mount")

    def start_writer(self, name: str, *properties: str) -> None:
        """Without properties, systemd does not know that the program uses the mount."""
        options = "".join(f" --property={each}" for each in properties)
        self.run(name, "systemctl stop writer; systemctl reset-failed; : > /run/rounds")
        self.run(name, f"systemd-run --unit=writer{options} /usr/bin/python3 -c {shlex.quote(WRITER)}")
        self.goes_on(name)

    def copy(self, file: Path, name: str) -> str:
        """Copies a file to that machine, and returns its path there."""
        self.machines.pipe(name, f"cat > /tmp/{file.name}", file.read_bytes())
        return f"/tmp/{file.name}"

    @contextmanager
    def checking(self, name: str, kind: str, argument: object = "") -> Iterator[None]:
        """Runs programs that check their data on that machine. None of them may get an error."""
        unit, options = f"checking-{kind}", f"--slowdown {sized(20, 6)} --{kind} {argument}"
        command = f"/opt/corral/bin/python3 {self.copy(CHECKING, name)} /tmp/{unit} {PLACE} {options}"
        self.run(name, f"mkdir -m 755 /tmp/{unit}; systemd-run --unit={unit} -p KillMode=mixed {command}")
        self.run(name, f"while systemctl is-active {unit} && ! test -e /tmp/{unit}/ready; do sleep 1; done")
        yield
        self.run(name, f"systemctl stop {unit} || true")
        log = self.run(name, f"journalctl --no-pager --output=cat --unit={unit}")
        print(name, log)
        assert "the longest write" in log, log

    def state(self, name: str, unit: str) -> str:
        return self.run(name, f"systemctl show --value --property=ActiveState {unit}").strip()

    def goes_on(self, *names: str) -> None:
        """The writers complete further rounds, and have kept their locks."""
        for name, enough in [(name, self._rounds(name) + 2) for name in names]:
            wait_for(lambda name=name, enough=enough: self._rounds(name) >= enough, f"the writer of {name}")
            other = self.machines.names[self.machines.names.index(name) - 1]
            assert self.run(other, f"flock --nonblock {PLACE}/{name} true; echo $?") == "1\n"

    def _rounds(self, name: str) -> int:
        state, rounds = self.run(name, "systemctl is-active writer; stat -c %s /run/rounds").split()
        assert state == "active", self.run(name, "journalctl --no-pager -n 80")
        return int(rounds)

    def incarnation(self, name: str) -> int:
        return json.loads(self.run(name, "corral cman status --json || true") or "{}").get("incarnation", 0)

    def installed(self, name: str) -> str:
        """Returns the version that corrald would announce after a restart."""
        return self.run(name, "/opt/corral/bin/python3 -c 'from corral.base.version import *; print(VERSION)'").strip()

    def wait_healthy(self) -> None:
        wait_for(lambda: self.run("alpha", "corral health || true").startswith("HEALTH_OK"), "a healthy cluster")

    def wait_mounted(self, name: str) -> None:
        wait_for(lambda: self.state(name, "srv-data.mount") == "active", f"the mount of {name}")
        self.wait_healthy()

    def below(self, name: str) -> str:
        """Returns the names in the directory below the mount point."""
        return self.run(name, "unshare --mount sh -c 'mount --bind /srv /mnt && ls -A /mnt/data'")

    def groups(self, name: str) -> set[str]:
        """Returns the units of the processes of the mount."""
        return set(self.run(name, "ps -eo comm,unit | awk '$1 ~ /^corral(:|-guard)/ {print $2}'").split())

    @contextmanager
    def quick_stop(self, name: str) -> Iterator[None]:
        """These machines cannot notify systemd of an empty control group. So after a crash of corrald, it would wait
        for the whole time of a stop."""
        short = "/run/systemd/system/corrald.service.d"
        self.run(name, f"mkdir {short}; printf '[Service]\\nTimeoutStopSec=2\\n' > {short}/short.conf")
        self.run(name, "systemctl daemon-reload")
        yield
        self.run(name, f"rm -r {short} && systemctl daemon-reload")

    @cached_property
    def _parts(self) -> tuple[dict[str, bytes], bytes]:
        """Returns the files of the tree that `tree` may change, and the compressed entries behind its manifest."""
        with tarfile.open(fileobj=io.BytesIO(plain_tree())) as source:
            files = {it.name: source.extractfile(it).read() for it in source.getmembers() if it.name.endswith(CHANGED)}
            return files, gzip.compress(plain_tree()[source.getmembers()[1].offset : source.offset], 1)

    def tree(self, name: str, **appended: str) -> Path:
        """Returns a tree of this corral with the version NEXT. `appended` has code for the ends of modules."""
        files, middle = self._parts
        manifest = {"tree.json": json.dumps(json.loads(files["tree.json"]) | {"digest": name}).encode()}
        modules = {}
        for module, code in {"base_version": f"VERSION = {NEXT!r}", **appended}.items():
            (path,) = (each for each in files if each.endswith(f"/corral/{module.replace('_', '/')}.py"))
            modules[path] = files[path] + f"\n{code}\n".encode()
        first, last = map(gzip.compress, (_entries(manifest), _entries(modules) + bytes(tarfile.RECORDSIZE)))
        (file := self.directory / f"corral-{name}-any.tar.gz").write_bytes(first + middle + last)
        return file


def _entries(files: dict[str, bytes]) -> bytes:
    """Returns an archive of these files without the mark of its end."""
    with tarfile.open(fileobj=(plain := io.BytesIO()), mode="w") as archive:
        for path, content in files.items():
            (member := tarfile.TarInfo(path)).size, member.mtime = len(content), int(time.time())
            archive.addfile(member, io.BytesIO(content))
        return plain.getvalue()
