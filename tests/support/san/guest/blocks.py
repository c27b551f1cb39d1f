"""A program that writes as a virtual machine does: blocks.py IMAGE REPORT

Each round overwrites all numbered blocks of the image at once, with O_DIRECT and io_submit. Some rounds end with
fdatasync, and the report then gets the number of the round as a line. After an error its last line is the name of that
error. The program ends at the first error, or after a flush when the file REPORT.stop exists.
"""

import ctypes
import errno
import itertools
import mmap
import os
import struct
import sys

BLOCKS = 256  # This is more than the queues of the paths take.
SIZE = 4096
STRIDE = 2 * SIZE  # The gaps keep the kernel from merging the requests.
ROUNDS_IN_FLUSH = 8

IO_SETUP, IO_GETEVENTS, IO_SUBMIT = 206, 208, 209  # The guests are x86-64.
IOCB = struct.Struct("=16xHxxIQQq16x")
EVENT = struct.Struct("=16xq8x")
PWRITE = 1


def content(block, turn):
    return f"{block:5} {turn:9}\n".encode() * (SIZE // 16)


def call(*arguments):
    result = ctypes.CDLL(None, use_errno=True).syscall(*map(ctypes.c_long, arguments))
    if result < 0:
        raise OSError(ctypes.get_errno(), "a system call has failed")
    return result


def address(memory):
    return ctypes.addressof(ctypes.c_char.from_buffer(memory))


def flushed_rounds(image):
    """Writes for ever, and yields the number of each round that fdatasync has acknowledged."""
    file = os.open(image, os.O_WRONLY | os.O_DIRECT)
    data, events, context = mmap.mmap(-1, BLOCKS * SIZE), bytearray(BLOCKS * EVENT.size), ctypes.c_ulong()
    call(IO_SETUP, BLOCKS, ctypes.addressof(context))
    iocbs = [bytearray(IOCB.pack(PWRITE, file, address(data) + n * SIZE, SIZE, n * STRIDE)) for n in range(BLOCKS)]
    pointers = (ctypes.c_void_p * BLOCKS)(*map(address, iocbs))
    for turn in itertools.count(1):
        data[:] = b"".join(content(block, turn) for block in range(BLOCKS))
        if call(IO_SUBMIT, context.value, BLOCKS, ctypes.addressof(pointers)) != BLOCKS:
            raise OSError(errno.EIO, "a write was refused")
        left = BLOCKS
        while left:
            count = call(IO_GETEVENTS, context.value, left, left, address(events), 0)
            left -= count
            for (result,) in EVENT.iter_unpack(events[: count * EVENT.size]):
                if result != SIZE:
                    raise OSError(-result if result < 0 else errno.ENOSPC, "a write has failed")
        if turn % ROUNDS_IN_FLUSH == 0:
            os.fdatasync(file)
            yield turn


def main(image, report):
    descriptor = os.open(report, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o644)
    try:
        for turn in flushed_rounds(image):
            os.write(descriptor, f"{turn}\n".encode())
            if os.path.exists(f"{report}.stop"):
                return
    except OSError as error:
        os.write(descriptor, f"{errno.errorcode[error.errno]}\n".encode())


if __name__ == "__main__":
    main(*sys.argv[1:])
