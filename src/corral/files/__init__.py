"""The shared filesystem for an application's asyncio code, without the kernel (no FUSE, no mount).

    async with corral.open_filesystem("/dev/sdb") as files:      # through this node's corrald
        await files.mkdir("reports")
        async with files.open("reports/today", "w") as file:
            await file.write("12 orders\n")                      # visible on every node
            await file.fsync()                                   # and durable

paths.py     calls by path: `Files`
tree.py      their work, over the contract of `api/gfs.py`
file.py      `File`, an open file
handle.py    reads and writes by offset
streams.py   sequential reads and writes: position, lines, text
modes.py     the arguments of `open`
tracing.py   spans of OpenTelemetry for writes
gate.py      holds answers back while the lease has lapsed
access.py    the parts of an attachment that calls use
attachment.py  the process as a participant of one corrald
renewal.py   a new attachment after a restart of corrald
opening.py   `open_filesystem`, and the end of the program
"""

from corral.files.file import File
from corral.files.opening import Opening, open_filesystem
from corral.files.paths import Files

__all__ = ["File", "Files", "Opening", "open_filesystem"]
