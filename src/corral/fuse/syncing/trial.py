"""Tests whether this kernel can keep a mount on a dirty block.

On a fuseblk, the last close of a file used to wait for the reply to RELEASE. If a program closes a file during its
asynchronous I/O, the thread that answers that I/O makes the last close, and would wait for itself (CVE-2025-40220).
Linux 6.18 has the correction, but a version number does not show whether a distribution has taken it.

So the test mounts one empty file, has a shell open it twice, and holds the reply to the first RELEASE back. Only the
shell uses that mount once INIT is answered, so no kill can leave a process that waits for itself.
"""

import errno
import os
import select
import subprocess
from contextlib import ExitStack, suppress
from typing import Final

from corral.fuse import protocol as p
from corral.fuse import replies
from corral.fuse.mounting import mount_hidden_file
from corral.fuse.negotiation import minimal_init
from corral.fuse.syncing import program
from corral.real import syscalls

PATIENCE_S: Final = 10.0  # This is the time for each request of the shell.
WAITS_FOR_RELEASE: Final = "this kernel lacks the correction of CVE-2025-40220; update it"
FORBIDS_WRITES: Final = "this kernel forbids writes to a mounted device; boot it with bdev_allow_write_mounted=1"
_REPLIES: Final = {p.INIT: minimal_init(), p.OPEN: replies.open_out(0, 0)}
_BUFFER: Final = 1 << 16


def why_no_fuseblk() -> str:
    """Returns why a mount cannot lie on a dirty block, with the next step, or "". It blocks for some milliseconds."""
    try:
        with ExitStack() as descriptors:
            descriptors.callback(os.close, backing := syscalls.memfd_create("corral-trial"))
            os.ftruncate(backing, program.SIZE)
            descriptors.callback(os.close, device := program.attach(backing, "a trial"))
            return "" if _closes_at_once(f"/proc/self/fd/{device}") else WAITS_FOR_RELEASE
    except OSError as error:
        return FORBIDS_WRITES if error.errno == errno.EBUSY else f"a trial mount of fuseblk has failed: {error}"


def _closes_at_once(device: str) -> bool:
    connection, file = mount_hidden_file(device)
    try:
        shell = subprocess.Popen(["/bin/sh", "-c", ": < /proc/self/fd/0; : < /proc/self/fd/0"], stdin=file)
    except OSError:
        os.close(connection)
        raise
    finally:
        os.close(file)
    try:
        opens = 0
        while opens < 2 and select.select([connection], [], [], PATIENCE_S)[0]:
            _, opcode, unique, *_ = p.HEADER.unpack_from(os.read(connection, _BUFFER))
            opens += opcode == p.OPEN
            if opcode != p.RELEASE:
                known = _REPLIES.get(opcode)
                reply = replies.error(unique, errno.ENOSYS) if known is None else replies.reply(unique, known)
                with suppress(FileNotFoundError):  # Some requests get no reply.
                    os.write(connection, reply)
        return opens == 2
    finally:
        shell.kill()
        os.close(connection)
        shell.wait()
