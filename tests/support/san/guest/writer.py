"""A program that writes to a shared filesystem and reports each result: writer.py DIRECTORY NODE REPORT PAUSE

One process writes files of this node. Another appends to a log of all nodes, under flock. A line of the report is
`own|common NAME BEGAN ENDED RESULT`, where RESULT is the offset that fsync has acknowledged, or the name of an error.
Nothing stays open between two records, and no directory is made, so without a mount every attempt fails.

A process ends at its first error, because a failed mount may have barred it. Its parent, which never uses the
filesystem, starts the next one. Each has its own session, so that the parent is not barred in its place.
"""

import contextlib
import errno
import fcntl
import itertools
import os
import socket
import sys
import time

CLOCK = ("10.77.3.1", 37)
SIZES = {"own": 4096, "common": 64}
RECORDS_IN_FILE = 16


def content(kind, name):
    return (f"{name}\n" * SIZES[kind]).encode()[: SIZES[kind]]


def file_of(kind, name):
    node, life, number = name.split(".")
    return "common" if kind == "common" else f"n{node}/{life}.{int(number) // RECORDS_IN_FILE}"


def sync_directory(path):
    directory = os.open(path, os.O_RDONLY)
    try:
        os.fsync(directory)
    finally:
        os.close(directory)


def write(kind, name, path):
    file = os.open(path, os.O_WRONLY | (os.O_CREAT if kind == "own" else 0), 0o644)
    try:
        if kind == "common":
            fcntl.flock(file, fcntl.LOCK_EX)
        # With a size that is out of date, this overwrites an acknowledged record.
        offset = -(-os.fstat(file).st_size // SIZES[kind]) * SIZES[kind]
        if os.pwrite(file, content(kind, name), offset) != SIZES[kind]:
            raise OSError(errno.ENOSPC, "a short write")
        os.fsync(file)
        if kind == "own":
            sync_directory(os.path.dirname(path))
        return offset
    finally:
        os.close(file)


def now():
    """The time of the host. The clocks of the guests fall behind it, each by its own amount."""
    while True:
        with socket.socket(type=socket.SOCK_DGRAM) as connection, contextlib.suppress(TimeoutError):
            connection.settimeout(1)
            connection.sendto(b"?", CLOCK)
            return float(connection.recv(64))


def run(kind, directory, node, report, pause):
    life = int(now() * 1000)
    for number in itertools.count():
        name, began = f"{node}.{life}.{number}", now()
        try:
            result = write(kind, name, f"{directory}/{file_of(kind, name)}")
        except OSError as error:
            result = errno.errorcode[error.errno]
        os.write(report, f"{kind} {name} {began:.3f} {now():.3f} {result}\n".encode())
        time.sleep(pause)
        if isinstance(result, str):
            return


def main(directory, node, report, pause):
    descriptor = os.open(report, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o644)

    def start(kind):
        if pid := os.fork():
            return pid
        os.setsid()
        run(kind, directory, node, descriptor, float(pause))
        sys.exit()

    kinds = {start(kind): kind for kind in SIZES}
    while True:
        pid, status = os.wait()
        if status:
            sys.exit(f"a writer has ended with the status {status}")
        kind = kinds.pop(pid)
        kinds[start(kind)] = kind


if __name__ == "__main__":
    main(*sys.argv[1:])
