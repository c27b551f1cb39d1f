"""Programs with `open_filesystem` and `corral://` across a stop and a crash of a real corrald."""

import os
import signal
import subprocess
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from corral.localcluster.layout import Layout
from corral.mount import processes
from tests.integration.localdisk import cluster_with_disk, command
from tests.support.forms import sized
from tests.support.real.forked import FORKED

pytestmark = pytest.mark.slow

PROGRAM = """
import asyncio, corral, fsspec, sys, threading, time
device, socket = sys.argv[1:]
for line in sys.stdin:
    try:
        print(repr(eval(line)), flush=True)
    except OSError as error:
        print("error", error.errno, error.strerror, flush=True)
"""
WRITER = """
errors, done, ends, rest = [], [], threading.Event(), 0
def write():
    while not ends.wait(rest):
        try:
            fs.pipe(f"/{len(done) % 10}", b"%d" % len(done))
            done.append(int(fs.cat(f"/{len(done) % 10}")))
        except OSError as error:
            errors.append(error)
def progress():
    count = len(done)
    while len(done) < count + 3:
        time.sleep(0.01)
writer = threading.Thread(target=write, daemon=True)
writer.start()
"""


class Program:
    """Evaluates expressions in a process of its own."""

    def __init__(self, layout: Layout, node: int) -> None:
        argv = [*FORKED, "-c", PROGRAM, layout.root / "disk.img", layout.node(node).socket]
        self.process = subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)

    def __call__(self, expression: str) -> str:
        assert self.process.stdin is not None
        assert self.process.stdout is not None
        print(expression, file=self.process.stdin, flush=True)
        return self.process.stdout.readline().strip()


Start = Callable[[Layout, int], Program]


@pytest.fixture
def start() -> Iterator[Start]:
    started: list[Program] = []

    def one(layout: Layout, node: int) -> Program:
        started.append(Program(layout, node))
        return started[-1]

    yield one
    for program in started:
        program.process.kill()
        program.process.communicate()


def node(layout: Layout, what: str, number: int) -> None:
    command("node", what, str(number), f"--dir={layout.root}")


def eventually(holds: Callable[[], bool]) -> None:
    deadline = time.monotonic() + 60
    while not holds():
        assert time.monotonic() < deadline
        time.sleep(0.02)


def test_programs_live_through_a_stop_of_corrald(tmp_path: Path, start: Start) -> None:
    with cluster_with_disk(tmp_path / "c", nodes=3) as layout:
        busy, holder, plain = (start(layout, 2) for _ in range(3))
        busy('(fs := fsspec.filesystem("corral", device=device, socket=socket)).mkdir("/d")')
        holder("(files := corral.sync.open_filesystem(device, socket, reconnect=30)).mkdir('not synced')")
        holder("(log := files.open('log', 'a')).write('one\\n')")
        holder("(reader := files.open('log', 'rb')).read(2)")
        plain("(files := corral.sync.open_filesystem(device, socket, reconnect=False))")
        busy(f"exec({WRITER!r}) or progress()")
        node(layout, "stop", 2)
        assert plain.process.wait(60) == -signal.SIGTERM
        node(layout, "start", 2)
        assert holder("reader.read(), files.stat('not synced').nlink") == r"(b'e\n', 2)"
        assert holder("log.write('two')").startswith("error 5 corrald has stopped; log was open for writing")
        assert holder("log.close(), reader.flock()") == "(None, None)"
        for number, rest in ((1, sized(0.1, 0)), (2, 0)):  # A stop of its own node meets the writer in a call.
            busy(f"(rest := {rest})")
            node(layout, "stop", number)
            node(layout, "start", number)
            busy("progress()")
        node(layout, "restart", 2)
        busy("progress()")
        assert busy("ends.set(), writer.join(), errors, done == list(range(len(done)))") == "(None, None, [], True)"
        assert "the lock is lost" in holder("files.mkdir('after the lock')")
        assert holder("reader.close(), files.read('log'), files.close()") == r"(None, b'one\n', None)"
        assert busy("fs.close()") == "None"
        assert "fenced" not in layout.node(1).log.read_text()
        command("gfs", "fsck", str(layout.root / "disk.img"))


def test_programs_live_through_a_crash_of_corrald(tmp_path: Path, start: Start) -> None:
    with cluster_with_disk(tmp_path / "c") as layout:
        idle, dirty, buffered = (start(layout, 1) for _ in range(3))
        idle("(files := corral.sync.open_filesystem(device, socket, reconnect=30)).mkdir('d'), files.fsyncdir()")
        buffered('(fs := fsspec.filesystem("corral", device=device, socket=socket)).pipe("/a", b"lamp")')
        buffered('(file := fs.open("/b", "wb")).write(b"chair"), file.flush()')
        dirty("(files := corral.sync.open_filesystem(device, socket)).listdir()")
        dirty("setattr(files._renewal._present._native.filesystem.volume.options, 'idle_commit', False)")
        corrald = processes.read_pid_file(layout.node(1).pid)
        assert corrald is not None
        dirty(f"files.mkdir('d/lost'), __import__('os').kill({corrald.pid}, {signal.SIGKILL:d})")
        eventually(lambda: not processes.read_participants(layout.node(1).participants))
        idle("setattr(files._renewal, '_seconds', 1)")
        eventually(lambda: "has waited 1 s for corrald: no corrald answers" in idle("files.listdir()"))
        idle("setattr(files._renewal, '_seconds', 60)")
        node(layout, "start", 1)
        assert idle("files.read('a')") == "b'lamp'"
        for call in ("files.listdir()", "files.fsyncdir('d')", "files.close()"):
            assert dirty(call).startswith("error 5 changes that were not durable yet may be lost")
        assert dirty("corral.sync.open_filesystem(device, socket).read('a')") == "b'lamp'"
        assert buffered("fs.mkdir('/e'), fs.cat('/a')") == "(None, b'lamp')"
        assert buffered("file.close()").startswith("error 5 ")
        assert all(os.waitpid(each.process.pid, os.WNOHANG) == (0, 0) for each in (idle, dirty, buffered))
