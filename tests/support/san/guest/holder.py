"""A program that keeps one file open and locked: holder.py FILE REPORT

It waits for the flock, and then appends numbered records at the position of its open file. A line of the report is the
number of a record that fsync has acknowledged, or the name of an error. After an error it tries again, in turn with the
open file and with a new one. It ends when the file REPORT.stop exists.
"""

import errno
import fcntl
import itertools
import os
import sys
import time

SIZE = 64
PAUSE = 0.5


def content(number):
    return f"{number:{SIZE - 1}}\n".encode()


def append(file):
    number = os.lseek(file, 0, os.SEEK_CUR) // SIZE
    if os.write(file, content(number)) != SIZE:
        raise OSError(errno.ENOSPC, "a short write")
    os.fsync(file)
    return number


def main(path, report):
    descriptor = os.open(report, os.O_WRONLY | os.O_APPEND)
    file, has_failed = os.open(path, os.O_RDWR | os.O_CREAT, 0o644), False
    os.fsync(os.open(os.path.dirname(path), os.O_RDONLY))
    fcntl.flock(file, fcntl.LOCK_EX)
    os.lseek(file, 0, os.SEEK_END)
    for turn in itertools.count():
        try:
            result = append(os.open(path, os.O_WRONLY) if has_failed and turn % 2 else file)
        except OSError as error:
            result, has_failed = errno.errorcode[error.errno], True
        os.write(descriptor, f"{result}\n".encode())
        time.sleep(PAUSE)
        if os.path.exists(f"{report}.stop"):
            return


if __name__ == "__main__":
    main(*sys.argv[1:])
