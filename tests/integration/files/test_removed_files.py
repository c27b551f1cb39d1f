"""GFS-27 on real mounts: a removed file stays usable while the kernel holds it, and then its space comes back."""

import ctypes
import errno
import os
import select
import shutil
import struct
import time

import pytest

pytestmark = [pytest.mark.fuse, pytest.mark.root]

CONTENT = b"x" * 100_000
HANDLE_MAX = 128
AT_FDCWD = -100
IN_DELETE_SELF = 0x400
libc = ctypes.CDLL(None, use_errno=True)


def handle_of(path):
    handle = ctypes.create_string_buffer(bytes(ctypes.c_uint(HANDLE_MAX)), 8 + HANDLE_MAX)
    assert libc.name_to_handle_at(AT_FDCWD, bytes(path), handle, ctypes.byref(ctypes.c_int()), 0) == 0
    return handle


def inode_of(mount, handle):
    """None if the handle is stale."""
    directory = os.open(mount, os.O_RDONLY)
    file = libc.open_by_handle_at(directory, handle, os.O_PATH)
    error = ctypes.get_errno()
    os.close(directory)
    if file < 0:
        assert error == errno.ESTALE
        return None
    try:
        return os.fstat(file).st_ino
    finally:
        os.close(file)


def wait_forgotten(mounted, handle):
    """The kernel opens a file by its handle for as long as it has the inode."""
    end = time.monotonic() + 60
    while any(inode_of(mounted.mount(node), handle) for node in (1, 2)):
        assert time.monotonic() < end, "a kernel keeps the removed file"
        time.sleep(0.05)


@pytest.mark.parametrize("editor", [1, 2])
def test_a_file_that_is_held_by_o_path_keeps_its_content_when_it_is_replaced(mounted, editor):
    here, there = (mounted.mount(node) / f"replaced{editor}" for node in (1, editor))
    here.write_bytes(CONTENT)
    held, handle = os.open(here, os.O_PATH), handle_of(here)
    try:
        there.with_suffix(".new").write_text("new")
        there.with_suffix(".new").rename(there)
        assert here.read_text() == "new"
        with open(f"/proc/self/fd/{held}", "rb") as file:
            assert file.read() == CONTENT
    finally:
        os.close(held)
    wait_forgotten(mounted, handle)


def test_a_held_directory_that_another_node_removes_is_empty(mounted):
    here, there = (mounted.mount(node) / "entered" for node in (1, 2))
    here.mkdir()
    held, handle = os.open(here, os.O_PATH), handle_of(here)
    end = time.monotonic() + 60
    try:
        there.rmdir()
        there.mkdir()
        (there / "foreign").touch()
        assert os.fstat(held).st_nlink == 0
        while not os.readlink(f"/proc/self/fd/{held}").endswith("(deleted)"):
            assert time.monotonic() < end, "the kernel keeps the old name"
            time.sleep(0.05)
        for call in (lambda: os.stat("foreign", dir_fd=held), lambda: os.mkdir("new", dir_fd=held)):
            with pytest.raises(FileNotFoundError):
                call()
    finally:
        os.close(held)
    wait_forgotten(mounted, handle)


@pytest.mark.parametrize("watched", ["logs/file", "logs"])
def test_a_watch_ends_when_another_node_removes_its_file(mounted, watched):
    here, there = (mounted.mount(node) / "watched" for node in (1, 2))
    (here / "logs").mkdir(parents=True)
    (here / "logs" / "file").write_bytes(CONTENT)
    handle = handle_of(here / watched)
    with open(libc.inotify_init(), "rb", buffering=0) as events:
        watch = libc.inotify_add_watch(events.fileno(), bytes(here / watched), IN_DELETE_SELF)
        shutil.rmtree(there)
        assert not here.exists()
        assert select.select([events], [], [], 60)[0], "GFS-98"
        assert struct.unpack_from("iI", events.read(4096)) == (watch, IN_DELETE_SELF)
        wait_forgotten(mounted, handle)


def test_a_handle_names_the_same_file_on_every_node_until_it_is_removed(mounted):
    here, there = (mounted.mount(node) / "handled" for node in (1, 2))
    here.write_bytes(CONTENT)
    handle = handle_of(here)
    assert inode_of(mounted.mount(2), handle) == here.stat().st_ino
    there.unlink()
    wait_forgotten(mounted, handle)
