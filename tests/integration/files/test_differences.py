"""Calls of which FUSE shows the mount only a part give the results of a local filesystem, on real mounts."""

import errno
import json
import mmap
import os
import shutil
import signal
import subprocess
import sys
from contextlib import ExitStack, contextmanager, suppress

import pytest

from corral.api.gfs import RWF_APPEND
from tests.integration.commands import command
from tests.support.real.directio import write_with_flags
from tests.support.real.stories import until

pytestmark = [pytest.mark.fuse, pytest.mark.root, pytest.mark.slow]

PAGE = mmap.PAGESIZE
CONTAINER = 100000  # This user is root in the container.
STORES = """import mmap, sys
with open(sys.argv[1], "r+b") as file, mmap.mmap(file.fileno(), 0) as pages:
    print(flush=True)
    while not pages[-1]:
        pages[0] = 1 + pages[0] % 200
"""
FILLS = """import mmap, os, resource, sys
resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
pages = mmap.mmap(os.open(sys.argv[1], os.O_RDWR), 0)
for at in range(0, len(pages), mmap.PAGESIZE):
    pages[at] = 1
    os.write(1, b".")
"""


@contextmanager
def opened(path, flags):
    file = os.open(path, flags)
    try:
        yield file
    finally:
        os.close(file)


@contextmanager
def running(*argv):
    """Runs a program that prints a line when it is ready."""
    with subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        try:
            assert process.stdout.readline()
            yield process
        finally:
            process.kill()


def test_a_busy_mapping_undoes_no_direct_write_to_its_page(mounted):
    path = mounted.mount(1) / "mixed"
    path.write_bytes(bytes(PAGE))
    with running(sys.executable, "-c", STORES, path), opened(path, os.O_RDWR | os.O_DIRECT) as file:
        for turn in range(100):
            os.pwrite(file, bytes([turn]) * 512, 512)
            os.fsync(file)
            assert os.pread(file, 512, 512) == bytes([turn]) * 512, "GFS-94"


@pytest.mark.parametrize(("flag", "length"), [(0, 100), (0, 3000), (os.O_DIRECT, PAGE)])
def test_rwf_append_loses_no_record_of_another_node(mounted, flag, length):
    paths = [mounted.mount(node) / f"appended{length}" for node in (1, 2)]
    paths[0].touch()
    records = [bytes([turn]) * length for turn in range(1, 21)]
    with ExitStack() as stack:
        files = [stack.enter_context(opened(path, os.O_WRONLY | flag)) for path in paths]
        for turn, record in enumerate(records):
            assert write_with_flags(files[turn // 2 % 2], record, 0, RWF_APPEND) == length
        assert os.pwrite(files[0], records[0], 18 * length) == length  # This is the size that the first node knows.
        records[18] = records[0]
    assert [path.read_bytes() for path in paths] == [b"".join(records)] * 2, "GFS-96"


def test_a_store_beyond_a_quota_gives_sigbus_and_the_earlier_ones_are_kept(mounted):
    directory = mounted.mount(1) / "limited"
    directory.mkdir()
    command("gfs", "quota", "on", str(mounted.mount(1)))
    command("gfs", "quota", "set", str(directory), "--directory", "--size=1M")
    with opened(directory / "array", os.O_RDWR | os.O_CREAT) as file:
        os.ftruncate(file, 2 << 20)
        assert os.pread(file, 2 << 20, 0) == bytes(2 << 20), "GFS-197"
        done = subprocess.run([sys.executable, "-c", FILLS, directory / "array"], stdout=subprocess.PIPE, check=False)
        os.fsync(file)
    assert done.returncode == -signal.SIGBUS
    assert (mounted.mount(2) / "limited/array").read_bytes().count(1) == len(done.stdout) > (900 << 10) // PAGE, (
        "GFS-195"
    )


def test_a_full_disk_serves_the_read_of_a_hole_and_refuses_a_store(mounted):
    array, filler = mounted.mount(1) / "sparse", mounted.mount(1) / "filler"
    with opened(array, os.O_RDWR | os.O_CREAT) as file, opened(filler, os.O_WRONLY | os.O_CREAT) as rest:
        os.ftruncate(file, 2 << 20)
        for step in (64 << 20, 1 << 20, 16 * PAGE, PAGE):
            with suppress(OSError):
                while True:
                    os.posix_fallocate(rest, os.fstat(rest).st_size, step)
        try:
            assert os.pread(file, 2 << 20, 0) == bytes(2 << 20), "GFS-197"
            done = subprocess.run([sys.executable, "-c", FILLS, array], stdout=subprocess.PIPE, check=False)
            os.fsync(file)
        finally:
            os.ftruncate(rest, 0)
    assert done.returncode == -signal.SIGBUS
    assert (mounted.mount(2) / "sparse").read_bytes().count(1) == len(done.stdout), "GFS-195"


def test_pages_of_a_file_that_has_become_immutable_are_reported_to_the_program_and_in_health(mounted):
    with opened(mounted.mount(1) / "array", os.O_RDWR | os.O_CREAT) as file:
        os.ftruncate(file, 2 << 20)
        with mmap.mmap(file, 0) as pages:
            subprocess.run(["chattr", "+i", mounted.mount(1) / "array"], check=True)
            pages[0] = 1
        with pytest.raises(OSError, match=r"not permitted|Input/output"):
            os.fsync(file)
        until(lambda: os.pread(file, 1, 0) == b"\0", "the refused page leaves the cache, because no other node has it")

    def check():
        answer = command("--socket", str(mounted.layout.node(2).socket), "health", "--json", check=False)
        return [each for each in json.loads(answer.stdout)["checks"] if each["code"] == "MAPPED_WRITES_LOST"]

    assert "/array" in until(check, "health reports the loss (GFS-95)")[0]["cause"]


def test_the_root_of_a_container_keeps_its_rights_after_a_chown_of_another_node(mounted):
    here, there = (mounted.mount(node) / "volume" for node in (1, 2))
    here.mkdir(0o777)
    for name in ("inside", "outside"):
        (here / name).touch()
        os.chown(here / name, CONTAINER, CONTAINER)
    with running("unshare", "--user", "sh", "-c", "echo; read line") as container, opened(here / "outside", 0) as kept:
        for table in ("uid_map", "gid_map"):
            with open(f"/proc/{container.pid}/{table}", "w") as file:
                file.write(f"0 {CONTAINER} 65536")
        os.chown(there / "inside", CONTAINER + 33, CONTAINER + 33)
        os.chown(there / "outside", 33, 33)
        enter = ["nsenter", f"--target={container.pid}", "--user"]
        script = "chown 34 inside; chmod 2755 inside; touch -d @1 inside"
        subprocess.run([*enter, "sh", "-ec", script], cwd=here, check=True)
        by_descriptor = [*enter, "perl", "-e", "chmod(0777, \\*STDIN) or print $! + 0"]
        assert subprocess.check_output(by_descriptor, stdin=kept, cwd=here) == b"%d" % errno.EPERM, "GFS-85"
    found = (there / "inside").stat()
    assert (found.st_uid, found.st_mode & 0o7777, found.st_mtime) == (CONTAINER + 34, 0o2755, 1)


def test_a_program_is_not_written_on_one_node_while_it_runs_on_another(mounted):
    here, there = (mounted.mount(node) / "service" for node in (1, 2))
    shutil.copy(shutil.which("sh"), here)
    with running(there, "-c", "echo; read line"):
        for change in (lambda: here.write_bytes(b""), lambda: os.truncate(here, 0)):
            with pytest.raises(OSError, match="Text file busy"):
                change()
    writable = until(lambda: try_to_open(here), "the ended program can be written (GFS-97)")
    with writable, pytest.raises(OSError, match="Text file busy"):
        subprocess.run([there, "-c", ""], check=False)


def try_to_open(path):
    """The kernel reports the end of a program in the background, which can take long on a busy machine."""
    with suppress(OSError):
        return path.open("r+b")
