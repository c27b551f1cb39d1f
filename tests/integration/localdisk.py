"""A local cluster of real processes, also with a filesystem on an image, which no node has mounted."""

import os
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from corral.localcluster.layout import Layout
from corral.mount import images
from tests.integration import commands
from tests.support.real.stories import give_up


@contextmanager
def local_cluster(directory: Path, *options: str, nodes: int) -> Iterator[Layout]:
    try:
        command("up", f"--nodes={nodes}", f"--dir={directory}", *options)
        yield Layout(directory)
    finally:
        give_up(directory)


@contextmanager
def cluster_with_disk(directory: Path, *, nodes: int = 1) -> Iterator[Layout]:
    """The image is `disk.img` in `directory`. For tests in which no node fails: one that is slow is not fenced soon."""
    with local_cluster(directory, "--detect=5", nodes=nodes) as layout:
        images.mkfs(layout.disk, 128 << 20, cluster=layout.load().name, name="home", journals=3, tell=print)
        yield layout


@contextmanager
def loop_device(image: Path, *options: str) -> Iterator[str]:
    if os.geteuid() != 0:
        pytest.skip("needs root")
    if shutil.which("losetup") is None:
        pytest.skip("needs losetup for a loop device")
    made = subprocess.run(["losetup", "--find", "--show", *options, image], capture_output=True, text=True, check=False)
    if made.returncode != 0:
        pytest.skip(f"no loop device to be had: {made.stderr.strip()}")
    name = made.stdout.strip()
    try:
        yield name
    finally:
        subprocess.run(["losetup", "--detach", name], check=True)


def command(*arguments: str) -> str:
    return commands.command(*arguments).stdout
