"""The nodes of guest.sh, for a program that runs in the guest."""

import ctypes
import os
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager

CLONE_NEWNET = 0x40000000
LIBC = ctypes.CDLL(None, use_errno=True)


def _enter(descriptor: int) -> None:
    if LIBC.setns(descriptor, CLONE_NEWNET):
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))


@contextmanager
def on_node(node: int) -> Iterator[None]:
    """Sockets and processes that this thread makes meanwhile belong to that node for good."""
    with open("/proc/thread-self/ns/net") as before, open(f"/run/netns/node{node}") as wanted:
        _enter(wanted.fileno())
        try:
            yield
        finally:
            _enter(before.fileno())


@contextmanager
def cut_off(node: int) -> Iterator[None]:
    """The bridge drops the frames of that node. Its interface stays up, so only silence shows the cut."""
    subprocess.run(["ip", "link", "set", f"port{node}", "nomaster"], check=True)
    try:
        yield
    finally:
        subprocess.run(["ip", "link", "set", f"port{node}", "master", "bridge"], check=True)
