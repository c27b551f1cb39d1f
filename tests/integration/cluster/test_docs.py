"""Every Python block of README, CONTRIBUTING and the manual runs, and the shell blocks of getting-started.md, in order.

Blocks that connect run against one local cluster, whose node 1 is their default and whose directory is `try`; the
others stand alone. A block that begins with a file's name as a comment is that file, for every block of its page; it
runs only if it has a main part. A text block right after a Python block is what that prints.
tests/conformance runs the programs that need a partner, and the package in examples/ from which the guide quotes.
"""

import json
import os
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.integration.localdisk import cluster_with_disk
from tests.support import manual
from tests.support.forms import sized
from tests.support.real.stories import give_up

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[3]
PAGES = [ROOT / "README.md", ROOT / "CONTRIBUTING.md", *manual.PAGES]
BLOCK = re.compile(r"^```(\w+)\n(.*?)^```$(?:\n\n^```text\n(.*?)^```$)?", re.MULTILINE | re.DOTALL)
FILE = re.compile(r"# (\w+\.py)\n")
SECONDS = 120
# These pages have many short examples, which run in forks. Each example of another page starts a new Python.
FORKED = sized(("lock-flags.md:", "locks.md:", "messages.md:", "recipes.md:"), ())


class Block(NamedTuple):
    name: str
    code: str
    prints: str | None
    files: dict[str, str]


def files(text: str) -> dict[str, str]:
    return {name[1]: match[2] for match in BLOCK.finditer(text) if (name := FILE.match(match[2]))}


def blocks(language: str) -> list[Block]:
    return [
        Block(f"{page.name}:{text[: match.start()].count(chr(10)) + 1}", match[2], match[3], files(text))
        for page in PAGES
        for text in [page.read_text()]
        for match in BLOCK.finditer(text)
        if match[1] == language
        and not match[2].startswith("# examples/")
        and ("__main__" in match[2] or not FILE.match(match[2]))
    ]


def run(arguments: list[str], directory: Path, **more: str) -> str:
    # The commands of this very interpreter come first, as the guide has it.
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    environment = {**os.environ, "PATH": path, **more}
    done = subprocess.run(
        arguments, cwd=directory, env=environment, capture_output=True, text=True, timeout=SECONDS, check=False
    )
    return output_of(done)


def output_of(done: subprocess.CompletedProcess[str]) -> str:
    assert done.returncode == 0, f"{done.stdout[-2000:]}\n{done.stderr[-2000:]}"
    assert "Traceback" not in done.stderr, done.stderr
    return done.stdout


@pytest.fixture(scope="module")
def forks() -> Iterator[subprocess.Popen[str]]:
    argv = [sys.executable, "-P", "-W", "error", Path(__file__).with_name("examples.py")]
    with subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as server:
        yield server


def run_block(block: Block, forks: subprocess.Popen[str], directory: Path, **more: str) -> None:
    if "import pandas" in block.code:
        pytest.importorskip("pandas", reason="needs the package pandas")
    for name, text in block.files.items():
        (directory / name).write_text(text)
    if block.name.startswith(FORKED):
        print(json.dumps([block.code, str(directory), more, SECONDS]), file=forks.stdin, flush=True)
        printed = output_of(subprocess.CompletedProcess(block.name, *json.loads(forks.stdout.readline())))
    else:
        printed = run([sys.executable, "-W", "error", "-c", block.code], directory, **more)
    assert block.prints is None or printed == block.prints


@pytest.fixture(scope="module")
def socket(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    with cluster_with_disk(tmp_path_factory.mktemp("docs") / "c", nodes=3) as layout:
        yield str(layout.node(1).socket)


def connects(block: Block) -> bool:
    return any(sign in block.code for sign in ("connect()", "open_filesystem(", "corral://", '"corral"'))


@pytest.mark.parametrize("block", [b for b in blocks("python") if not connects(b)], ids=lambda b: b.name)
def test_examples_that_stand_alone(block: Block, forks: subprocess.Popen[str], tmp_path: Path) -> None:
    run_block(block, forks, tmp_path)


@pytest.mark.fuse
def test_the_first_steps(tmp_path: Path) -> None:
    """One shell for all blocks, as a reader's is; it stops at the first command that fails."""
    steps = [block.code for block in blocks("sh") if block.name.startswith("getting-started.md")]
    assert len(steps) > 5
    try:
        run(["bash", "-euo", "pipefail", "-c", "\n".join(steps)], tmp_path)
    finally:
        give_up(tmp_path / "try")
    assert not [line for line in Path("/proc/self/mounts").read_text().splitlines() if str(tmp_path) in line]


@pytest.mark.parametrize("block", [b for b in blocks("python") if connects(b)], ids=lambda b: b.name)
def test_examples_that_connect(block: Block, forks: subprocess.Popen[str], socket: str, tmp_path: Path) -> None:
    (tmp_path / "try").symlink_to(Path(socket).parents[1])
    run_block(block, forks, tmp_path, CORRAL_SOCKET=socket)


def test_numbers_of_the_first_example_come_once(socket: str, tmp_path: Path) -> None:
    (example,) = [b for b in blocks("python") if b.name.startswith("getting-started.md") and '"number"' in b.code]
    sockets = [socket, socket.replace("node1", "node2")] * 2
    numbers = [run([sys.executable, "-c", example.code], tmp_path, CORRAL_SOCKET=each) for each in sockets]
    assert sorted(set(numbers), key=lambda line: int(line.split()[1])) == numbers
