"""A small imitation of an installed corral in a temporary directory, for the tests of `corral upgrade`."""

import shlex
import socket
import subprocess
import venv
from pathlib import Path

from corral.deploy.adapters import switch
from corral.deploy.adapters.shell import Here
from corral.deploy.commands import upgrade

# The modules in C load much faster than their wrappers.
# A version is a word. `broken` fails its check, and `crashing` fails after it, when it has written its fstab.
CORRALD = """
import corral, os, _signal as signal, _socket as socket, sys
if corral.__version__ == "broken" or (corral.__version__ == "crashing" and "--check" not in sys.argv):
    if "--check" not in sys.argv and os.path.exists(NAME + "/fstab.new"):
        os.system(f"cp {NAME}/fstab.new {NAME}/etc/fstab; sync {NAME}/etc/fstab")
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
    print("it runs again")
"""


class Host:
    def __init__(self, directory: Path, version: str = "one") -> None:
        self.directory, self.prefix, self.socket = directory, directory / "corral", f"\0{directory}"
        venv.create(self.prefix, symlinks=True)
        self.package = next(self.prefix.glob("lib/*/site-packages")) / "corral"
        (self.package / "mount").mkdir(parents=True)
        for name in ("mount/guardian.py", "mount/successor.py"):
            (self.package / name).touch()
        for name, text in {"corrald": CORRALD, "corral": CORRAL}.items():
            (self.prefix / "bin" / name).write_text(f"#!{self.prefix}/bin/python3\nNAME = {str(directory)!r}{text}")
            (self.prefix / "bin" / name).chmod(0o755)
        subprocess.run(self.installing(version), shell=True, check=True)
        self.start()

    def start(self) -> None:
        with (self.directory / "log").open("w") as log:
            self.first = subprocess.Popen([self.prefix / "bin/corrald", self.directory], stderr=log)
        assert switch.wait_until(lambda: switch.listener(self.socket) or self.first.poll() is not None, 60)
        assert self.first.poll() is None, (self.directory / "log").read_text()

    def close(self) -> None:
        if pid := switch.listener(self.socket):
            switch.kill(pid)
        self.first.kill()
        self.first.wait()
        assert switch.wait_until(lambda: not switch.listener(self.socket), 60)

    def installing(self, version: str) -> str:
        """Like every installer, the script replaces files, and writes into none."""
        text = shlex.quote(f"__version__ = {version!r}")
        return f"cd {self.package}; rm -rf __init__.py __pycache__; echo {text} > __init__.py"

    def upgrade(self, version: str, *, then: str = "true", listing: str = "") -> tuple[str, str]:
        order = switch.Order(
            str(self.prefix), self.socket, self.running, f"{self.installing(version)}; {then}", listing, 60
        )
        upgrade.send(Here(), order, Path(__file__), self.directory)
        return upgrade.follow(Here(), str(self.prefix), print)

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
