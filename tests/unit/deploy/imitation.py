"""A small imitation of an installed corral in a temporary directory, for the tests of `corral upgrade`."""

import json
import platform
import shlex
import shutil
import socket
import subprocess
import tarfile
import venv
from pathlib import Path

from corral.deploy.adapters import switch
from corral.deploy.adapters.shell import Here
from corral.deploy.adapters.switch import processes, system
from corral.deploy.commands.upgrade import host as asking

# The modules in C load much faster than their wrappers.
# A version is a word. `broken` fails its check, and `crashing` fails after it.
CORRALD = """
import corral, os, _signal as signal, _socket as socket, sys
if corral.__version__ == "broken" or (corral.__version__ == "crashing" and "--check" not in sys.argv):
    sys.exit("planted")
if "--check" not in sys.argv:
    signal.signal(signal.SIGHUP, lambda *_: os.execv(sys.argv[0], sys.argv))
    began = os.urandom(8).hex()
    listener = socket.socket(socket.AF_UNIX)
    listener.bind("\\0" + sys.argv[1])
    listener.listen()
    while True:
        connection = listener._accept()[0]
        try:
            os.write(connection, f"{os.getpid()} {corral.__version__} {began}".encode())
        except OSError:
            pass
        os.close(connection)
"""
CORRAL = """
import corral, os, _signal as signal, _socket as socket, sys, time
def ask():
    connection = socket.socket(socket.AF_UNIX)
    try:
        connection.connect("\\0" + NAME)
        return connection.recv(99).decode().split()
    except OSError:
        return []
if sys.argv[1] == "--version":
    print(corral.__version__)
elif sys.argv[1] == "install-mount-helper":
    open(NAME + "/helper", "w").write(corral.__version__)
elif os.path.exists(NAME + "/refuses"):
    sys.exit("corral: a mount cannot be kept")
else:
    if os.path.exists(NAME + "/kills"):
        os.unlink(NAME + "/kills")
        os.kill(os.getppid(), signal.SIGKILL)
        open(NAME + "/struck", "w").close()
        time.sleep(1)
    before = ask()
    os.kill(int(before[0]), signal.SIGHUP)
    while ask() in ([], before):
        time.sleep(0.02)
    if os.path.exists(NAME + "/unhealthy"):
        sys.exit("corral: the node is not healthy")
    print("it runs again")
"""
RELOCATABLE = """#!/bin/sh\n''':'\nexec "${0%/*}/python3" "$0" "$@"\n'''"""
NEW_TREE = "import corral; assert corral.__version__ != 'without-provider', 'planted'"


class Host:
    """It begins with a virtual environment, which `python` makes if that is given."""

    def __init__(self, directory: Path, version: str = "one", python: str = "") -> None:
        self.directory, self.prefix, self.socket = directory, directory / "corral", f"\0{directory}"
        self.python = python
        if python:
            subprocess.run([python, "-m", "venv", "--without-pip", self.prefix], check=True)
        else:
            venv.create(self.prefix, symlinks=True)
        self.package = self._furnish(self.prefix, version, f"#!{self.prefix}/bin/python3")
        self.start()

    def _furnish(self, prefix: Path, version: str, head: str) -> Path:
        package = next(prefix.glob("lib/*/site-packages")) / "corral"
        modules = {"mount/guardian.py": "", "mount/successor.py": "", "deploy/newtree.py": NEW_TREE}
        modules["base/__init__.py"] = "raise SystemExit(1)"  # The traceback of a failed import would take 0.1 s.
        for name, text in (modules | {"__init__.py": f"__version__ = {version!r}"}).items():
            (package / name).parent.mkdir(parents=True, exist_ok=True)
            (package / name).write_text(text)
        for name, text in {"corrald": CORRALD, "corral": CORRAL}.items():
            (prefix / "bin" / name).write_text(f"{head}\nNAME = {str(self.directory)!r}{text}")
            (prefix / "bin" / name).chmod(0o755)
        return package

    def tree(self, version: str, content: str = "") -> Path:
        """Returns the file of a tree, which gets its interpreter from the Python of the tests."""
        venv.EnvBuilder(symlinks=True, clear=True).create(place := self.directory / "source")
        self._furnish(place, version, RELOCATABLE)
        needs = {"python": "3", "machine": platform.machine(), "glibc": "2", "libvirt": None, "is_compiled": True}
        manifest = {"version": version, "digest": version + content, "packages": [], **needs}
        (place / "tree.json").write_text(json.dumps(manifest))
        with tarfile.open(file := self.directory / "corral-1-any.tar.gz", "w:gz", compresslevel=1) as archive:
            archive.add(place, ".")
        shutil.rmtree(place)
        return file

    def start(self) -> None:
        with (self.directory / "log").open("w") as log:
            self.first = subprocess.Popen([self.prefix / "bin/corrald", self.directory], stderr=log)
        assert system.wait_until(lambda: processes.listener(self.socket) or self.first.poll() is not None, 60)
        assert self.first.poll() is None, (self.directory / "log").read_text()

    def close(self) -> None:
        if pid := processes.listener(self.socket):
            processes.kill(pid)
        self.first.kill()
        self.first.wait()
        assert system.wait_until(lambda: not processes.listener(self.socket), 60)

    def installing(self, version: str) -> str:
        """Returns the script of a package of the system. Like every installer, it writes into no file."""
        text = shlex.quote(f"__version__ = {version!r}")
        return f"cd {self.package}; rm -rf __init__.py __pycache__; echo {text} > __init__.py"

    def upgrade(self, version: str, *, then: str = "true", listing: str = "") -> tuple[str, str]:
        order = switch.Order(
            str(self.prefix), self.socket, self.running, f"{self.installing(version)}; {then}", listing, 60
        )
        asking.send(Here(), order, Path(__file__), self.directory)
        return asking.follow(Here(), str(self.prefix), print)

    def switch(self, version: str = "", *, listing: str = "", finish: str = "") -> tuple[str, str]:
        """Installs a tree, or without a version the kept installation."""
        shell = Here()
        shell.python = self.python or shell.python
        order = switch.Order(str(self.prefix), self.socket, self.running, "", listing, 60, finish, back=not version)
        asking.send(shell, order, self.tree(version) if version else None, self.directory)
        return asking.follow(shell, str(self.prefix), print)

    def _corral(self, prefix: object, word: str) -> str:
        return subprocess.check_output([f"{prefix}/bin/python3", f"{prefix}/bin/corral", word], text=True).strip()

    @property
    def running(self) -> str:
        return self.answer[1]

    @property
    def answer(self) -> list[str]:
        """Returns the pid and the version of corrald, and a word that changes at each start."""
        with socket.socket(socket.AF_UNIX) as connection:
            connection.connect(self.socket)
            return connection.recv(99).decode().split()

    @property
    def versions(self) -> list[str]:
        """Returns the running, the installed and the kept version."""
        return [self.running, *(self._corral(each, "--version") for each in (self.prefix, f"{self.prefix}.former"))]
