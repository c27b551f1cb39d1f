"""The constants that the module in C shares with Python."""

import re
import shutil
import subprocess

import pytest

from corral.api.gfs import INO_MASK
from corral.base import latency
from corral.base.time import MILLISECOND
from corral.fuse import protocol as p
from corral.fuse import replies
from corral.fuse.direct import loop, table, transfers
from corral.fuse.restart import ledger
from corral.gfs.cache import grants
from corral.gfs.disk import format as fmt
from corral.ipc import page
from corral.real import polling
from tests.support.engines.direct_threads import SEGMENT
from tests.unit.fuse.in_c import SOURCES


def named(module, names):
    return [(name, getattr(module, name)) for name in names.split()]


SHARED = [
    *named(p, "READ WRITE RELEASE FSYNC RELEASEDIR WRITE_CACHE READ_LOCK_OWNER FSYNC_DATA_ONLY"),
    *named(table, "MAY_WRITE MAY_FLUSH REPORTS_WRITE"),
    *named(fmt, "BLOCK UNWRITTEN SHARED"),
    *named(ledger, "STAMP RELEASING"),
    *named(loop, "SMALL BYTES_MAX"),
    *named(polling, "REST REST_MAX_NS"),
    ("SMALL", grants.WEIGHT_MIN),
    ("WEIGHT_MAX", grants.WEIGHT_MAX),
    ("BUCKETS", latency.BUCKETS),
    ("UNIT_BITS", latency.UNIT_BITS),
    ("LEASE_MARK", page.MARK),
    ("NUMBER_MASK", INO_MASK),
    ("MILLISECOND", MILLISECOND),
    ("DELAYED_NS", polling.CROWDED_NS),
    ("SEGMENT", SEGMENT),
    ("sizeof(struct request)", p.HEADER_BUFFER),
    ("offsetof(struct request, handle)", p.HEADER_SIZE),
    ("FSYNC_LENGTH", transfers._FSYNC_LENGTH),
    ("REPLY_HEADER", replies.HEADER_SIZE),
    ("sizeof(struct reply)", transfers._WRITTEN.size),
]
ROOM = [
    ("LEAF_MAX", fmt.NODE_ITEMS),
    ("THREADS_SLOTS", loop.THREAD_SLOTS),
]


@pytest.mark.skipif(shutil.which("cc") is None, reason="there is no C compiler, or no Python.h")
def test_the_c_has_the_constants_of_python():
    (slots,) = re.findall(r"#define SLOTS_MAX (\d+)", (SOURCES / "_threads.c").read_text())
    lines = ["#define _GNU_SOURCE", '#include "server.h"', f"#define THREADS_SLOTS {slots}"]
    for relation, pairs in (("==", SHARED), (">=", ROOM)):
        lines += [f'_Static_assert(({name}) {relation} {value}ULL, "{name}");' for name, value in pairs]
    command = ["cc", "-fsyntax-only", "-w", f"-I{SOURCES}", "-xc", "-"]
    done = subprocess.run(command, input="\n".join(lines), capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
