"""Small images, and a process that is killed between two changes of files."""

import os
import struct
import subprocess
import sys
from itertools import count

CHANGES = {"os.mkdir", "os.link", "os.rename", "os.remove", "os.rmdir", "os.chmod", "os.chown"}


def image(path, backing=None):
    path.parent.mkdir(parents=True, exist_ok=True)
    below = ("-u", "-b", backing, "-F", "qcow2") if backing else ()
    subprocess.run(["qemu-img", "create", "-qfqcow2", "-ocluster_size=4k", *below, path, "64k"], check=True)
    return path


def extension(kind, content):
    return struct.pack(">II", kind, len(content)) + content + bytes(-len(content) % 8)


def with_header(path, extensions, name=b""):
    """Makes an image whose header has exactly these extensions, and this name of a backing file."""
    subprocess.run(["qemu-img", "create", "-qfqcow2", "-ocluster_size=8k", path, "64k"], check=True)
    with path.open("r+b") as file:
        header = file.read(int.from_bytes(os.pread(file.fileno(), 4, 100), "big")) + extensions + bytes(8)
        place = struct.pack(">QI", len(header) if name else 0, len(name))
        os.pwrite(file.fileno(), (header[:8] + place + header[20:] + name).ljust(8 << 10, b"\0"), 0)
    return path


def io(path, request):
    options = ["-r"] if request.startswith("read") else []
    return not subprocess.run(["qemu-io", *options, "-c", request, path], capture_output=True).returncode


def is_killed_at(step, work):
    """Runs `work` in a process that ends just before this change of a file, and returns whether it has come so far."""

    def look(event, _):
        if event in CHANGES and next(steps) == step:
            os._exit(9)

    if not (child := os.fork()):
        try:
            steps = count()
            sys.addaudithook(look)
            work()
            os._exit(0)
        finally:
            os._exit(1)
    status = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
    assert status in (0, 9)
    return bool(status)
