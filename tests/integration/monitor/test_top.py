"""`corral top` on a real cluster, and in a terminal that it must leave as it was."""

import fcntl
import json
import os
import pty
import select
import signal
import struct
import subprocess
import sys
import termios
import time
from collections.abc import Iterator
from typing import Any

import pytest

from tests.integration.commands import CORRAL, Local, command
from tests.integration.reused import clusters, local, up
from tests.support.forms import sized
from tests.support.real.forked import FORKED
from tests.support.real.stories import until

__all__ = ["clusters", "local"]  # fixtures

pytestmark = pytest.mark.slow

MOUNTS = sized(2, 3)
with_mounts = up(f"--nodes={MOUNTS}", "--mount", "--detect=2")

LOAD = """
import asyncio, sys, corral

async def main(socket):
    async with corral.connect(socket) as cluster:
        space = await cluster.lockspace("orders")
        print("ready", flush=True)
        while True:
            async with space.lock("invoice-42"):
                await asyncio.sleep(0.005)
            async with space.lock("only \\x1b[31m here", corral.PR):
                pass

asyncio.run(main(sys.argv[1]))
"""
BROKEN = """
import sys
from corral.cli.main import main
from corral.cli.monitor.top import screen

def draw(*_):
    raise RuntimeError("a bug")

screen.draw = draw
main()
"""


# --- a terminal without a cluster ------------------------------------------------------------------------------------


def _control_terminal() -> None:
    """In the new process: its terminal sends it a signal for Ctrl-C."""
    fcntl.ioctl(0, termios.TIOCSCTTY, 0)


class Session:
    """A program in a terminal of 80 columns. `seen`: everything that it has written."""

    def __init__(self, *argv: str, socket: str = "/nonexistent/socket") -> None:
        self.ours, theirs = pty.openpty()
        fcntl.ioctl(theirs, termios.TIOCSWINSZ, struct.pack("HHHH", 24, 80, 0, 0))
        self.before = termios.tcgetattr(self.ours)
        environment = {**os.environ, "TERM": "xterm-256color"}
        self.program = subprocess.Popen(
            [sys.executable, *argv, "--socket", socket, "top"],
            stdin=theirs, stdout=theirs, stderr=theirs, env=environment,
            start_new_session=True, preexec_fn=_control_terminal,
        )  # fmt: skip
        os.close(theirs)
        self.seen = b""

    def until(self, text: bytes, count: int = 1) -> None:
        end = time.monotonic() + 60
        while self.seen.count(text) < count:
            assert time.monotonic() < end, f"{text!r} is missing in {self.seen[-2000:]!r}"
            if select.select([self.ours], [], [], 0.1)[0]:
                self.seen += os.read(self.ours, 65536)

    def press(self, keys: bytes) -> None:
        os.write(self.ours, keys)

    @property
    def restored(self) -> bool:
        """The settings are as before, the screen is the first one, and its cursor is visible."""
        last = [self.seen.rfind(sequence) for sequence in (b"\x1b[?1049h", b"\x1b[?25l", b"\x1b[?1049l", b"\x1b[?25h")]
        return termios.tcgetattr(self.ours) == self.before and max(last[:2]) < min(last[2:])


@pytest.fixture
def sessions() -> Iterator[list[Session]]:
    found: list[Session] = []
    yield found
    for session in found:
        session.program.kill()
        session.program.wait()
        os.close(session.ours)


@pytest.mark.parametrize(
    ("end", "status"),
    [("q", 0), ("\x03", 130), (signal.SIGTERM, 143), (signal.SIGHUP, 129), (signal.SIGQUIT, 131)],
    ids=str,
)
def test_the_terminal_is_as_before_after_each_end(sessions: list[Session], end: str | int, status: int) -> None:
    session = Session("-m", "corral.cli.main")
    sessions.append(session)
    session.until(b"/nonexistent/socket")
    assert not session.restored
    session.press(b"?")
    session.until(b"any key: back")
    session.press(b" ")
    if isinstance(end, str):
        session.press(end.encode())
    else:
        session.program.send_signal(end)
    session.until(b"\x1b[?1049l")
    assert session.program.wait(60) == status
    assert session.restored


def test_the_terminal_is_as_before_while_the_program_is_stopped(sessions: list[Session]) -> None:
    session = Session("-m", "corral.cli.main")
    sessions.append(session)
    session.until(b"no corrald answers")
    session.program.send_signal(signal.SIGTSTP)
    session.until(b"\x1b[?1049l")
    assert os.waitid(os.P_PID, session.program.pid, os.WSTOPPED) is not None
    assert session.restored
    session.program.send_signal(signal.SIGCONT)
    session.until(b"\x1b[?1049h", 2)
    session.until(b"q quit", session.seen.count(b"q quit") + 1)
    assert not session.restored
    session.press(b"q")
    assert session.program.wait(60) == 0


def test_the_terminal_is_as_before_after_a_bug(sessions: list[Session]) -> None:
    session = Session("-c", BROKEN)
    sessions.append(session)
    session.until(b"RuntimeError: a bug")
    assert session.program.wait(60) == 1
    assert session.restored


# --- a cluster -------------------------------------------------------------------------------------------------------


def once(local: Local, node: int, *arguments: str) -> dict[str, Any]:
    found: dict[str, Any] = json.loads(
        command("--socket", local.socket(node), "top", "--once", "--json", *arguments).stdout
    )
    return found


def at_work(local: Local) -> dict[str, Any] | None:
    """The output of node 1, if no answer was late, and two of three programs have waited at each moment."""
    shown = once(local, 1, "--filter=invoice")
    if shown["notes"]:
        return None
    rates = [(lock["requests"], lock["waited"]) for lock in shown["locks"]]
    return shown if any(5 < requests < 250 and 0.5 < waited < 3 for requests, waited in rates) else None


def sorted_by_waits(local: Local) -> list[str] | None:
    table = command("--socket", local.socket(2), "top", "--sort=waited").stdout.splitlines()
    return table if len(table) > 3 and table[3].startswith("invoice-42") else None


@up("--nodes=3", "--detect=2")
def test_every_node_shows_what_all_nodes_do_and_goes_on_after_a_restart(local: Local) -> None:
    load = [
        subprocess.Popen([*FORKED, "-c", LOAD, local.socket(node)], stdout=subprocess.PIPE, text=True)
        for node in (1, 2, 3)
    ]
    following = subprocess.Popen(
        [*CORRAL, "--socket", local.socket(3), "top", "--json", "--interval=0.5"],
        stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True,
    )  # fmt: skip
    try:
        assert [program.stdout.readline() for program in load if program.stdout] == ["ready\n"] * 3
        shown = until(lambda: at_work(local), "usual rates")  # in another second the machine may have been busy
        (lock,) = shown["locks"]
        assert (lock["name"], lock["space"], lock["mode"]) == ("invoice-42", "orders", "EX")
        assert (len(shown["members"]), shown["quorate"]) == (3, True)
        table = until(lambda: sorted_by_waits(local), "the lock for which programs wait to be the first")
        assert any(line.startswith(r"only \x1b[31m here") for line in table)
        assert following.stdout is not None
        assert following.stderr is not None
        assert json.loads(following.stdout.readline())["node"] == "node3"
        command("node", "kill", "3", local.dir)
        assert following.stderr.readline().startswith("waits for corrald: ")
        command("node", "start", "3", local.dir)
        before = time.time()
        while json.loads(following.stdout.readline())["at"] < before:
            pass
    finally:
        for program in (*load, following):
            program.kill()
            program.communicate()


@pytest.mark.fuse
@with_mounts
def test_files_have_their_paths_and_rates(local: Local) -> None:
    directory = local.layout.node(1).mount / "logs"
    directory.mkdir()
    end = time.monotonic() + 60
    with (directory / "shop.log").open("wb", buffering=0) as log:
        following = subprocess.Popen(
            [*CORRAL, "--socket", local.socket(1), "top", "files", "--once", "--json"],
            stdout=subprocess.PIPE, text=True,
        )  # fmt: skip
        while following.poll() is None and time.monotonic() < end:
            log.write(b"x" * 1000)
            time.sleep(0.01)
    files = {file["name"]: file for file in json.loads(following.communicate()[0])["files"]}
    assert files["/logs/shop.log"]["space"] == "home"
    assert 1000 < files["/logs/shop.log"]["written"] < 1_000_000  # up to 100,000 on an idle machine


@pytest.mark.fuse
@with_mounts
def test_a_dead_mount_elsewhere_shows_whatever_the_interval(local: Local, sessions: list[Session]) -> None:
    session = Session("-m", "corral.cli.main", socket=local.socket(1))
    sessions.append(session)
    argv = [*CORRAL, "--socket", local.socket(1), "top", "--json", "--interval=3600"]
    with subprocess.Popen(argv, stdout=subprocess.PIPE, text=True) as following:
        try:
            assert following.stdout is not None
            documents = map(json.loads, following.stdout)
            healthy = next(each for each in documents if each["health"]["status"] == "ok")
            assert [(mount["node"], mount["free"] > 0) for mount in healthy["mounts"]] == [
                (f"node{node}", True) for node in range(1, MOUNTS + 1)
            ]
            session.until(b"HEALTH_OK")
            local.kill_mount(2)
            session.until(b"MOUNT_DEAD")
            session.until(b"what to do: mount it again")
            shown = next(each for each in documents if each["mounts"][0]["state"] == "dead")
        finally:
            following.kill()
    assert (shown["mounts"][0]["node"], shown["health"]["checks"][0]["code"]) == ("node2", "MOUNT_DEAD")
    table = command("--socket", local.socket(1), "top", "--once").stdout
    assert f"corral node start 2 --dir {local.directory} --mount\n" in table


def test_wrong_columns_are_refused_with_the_right_ones() -> None:
    done = command("top", "waits", "--sort=requests", check=False)
    assert done.returncode == 2
    assert "waits have waited, program, node, name, space, not 'requests'" in done.stderr
