"""The jobs that are compared. Each begins in an empty directory, and returns the times of each node that works.

A request has 4 KiB unless the row names another size. In the names, `q32` means 32 requests in flight, `all` that three
nodes work at once, and `turn` that they make one operation each, one after the other.
"""

import io
import os
import random
import tarfile
import time
from collections.abc import Callable
from functools import partial
from typing import Final, NamedTuple

from bench.peers import jobs
from bench.peers.agent import Node, on_all, results
from bench.peers.filesystems import Filesystem
from bench.peers.jobs import GIB, KIB, MIB, Pattern, Times
from bench.peers.rig import SHARED
from bench.peers.stage import RigStage, Stage

WRITTEN: Final = Pattern("random", 24 * MIB)
THIN: Final = Pattern("fresh", 4 * GIB)
GROWING: Final = Pattern("sequence", 4 * GIB, 64 * KIB)  # as qcow2 adds its clusters
TEMPLATE: Final = Pattern("fresh", 256 * MIB, 256 * KIB)
PART: Final = 4 * MIB
OWN_FILES: Final = 300
OTHER_FILES: Final = 100
TREE_DIRECTORIES: Final = 30
TREE_FILES: Final = 10  # in each directory
TREE_ENTRIES: Final = TREE_DIRECTORIES * (1 + TREE_FILES)
LONG: Final = 4  # Rows of contention last so many times longer, because a node may keep a lock for 0.2 s.


def in_turn(stage: RigStage, operation: Callable[[Node], Times]) -> list[Times]:
    stage.settle()
    times: Times = []
    with stage.rig.paced(stage.pace):
        for node in 2 * stage.nodes:  # A node that has just been busy keeps its lock for a while.
            operation(node)
        with stage.counted():
            end = time.monotonic() + stage.seconds * stage.pace
            while time.monotonic() < end:
                times += (operation(node)[0] for node in stage.nodes)
    return [times]


# --- guests ----------------------------------------------------------------------------------------------------------


def written_image(stage: RigStage, depth: int, *, reads: bool = False, is_flushed: bool = False) -> list[Times]:
    flush = stage.filesystem.flush_later if is_flushed else None
    guest = partial(jobs.guest, "disk", WRITTEN, depth=depth, reads=reads, flush=flush)
    stage.one.call(jobs.image, "disk", WRITTEN.size, is_thin=False)
    stage.one.call(guest, most=4 * depth)
    with stage.measured():
        return [stage.one.call(guest, stage.seconds / 2)]


def _start_thin_guest(stage: RigStage) -> None:
    stage.one.call(jobs.image, "disk", THIN.size)
    stage.one.call(jobs.guest, "disk", THIN, most=4, flush=stage.filesystem.flush_first)


def thin_image(stage: RigStage, depth: int, *, is_flushed: bool = False) -> list[Times]:
    """Makes scattered first writes."""
    flush = stage.filesystem.flush_first if is_flushed else None
    _start_thin_guest(stage)
    with stage.measured():
        return [stage.one.call(jobs.guest, "disk", THIN, stage.seconds / 2, most=960, depth=depth, flush=flush)]


def filling(stage: RigStage) -> list[Times]:
    """Makes flushed first writes in sequence, as the journal of a guest or a database does."""
    flushes = stage.filesystem.unit, stage.filesystem.flush_first, stage.filesystem.flush_later
    stage.one.call(jobs.image, "disk", THIN.size)
    stage.one.call(jobs.fill, "disk", 0, *flushes)
    with stage.measured():
        return [stage.one.call(jobs.fill, "disk", stage.seconds / 2, *flushes)]


def own_images(stage: RigStage, pattern: Pattern, size: int) -> list[Times]:
    """Each node makes flushed first writes into an image of its own, which has this size at first."""

    def guests(most: int | None, seconds: float) -> list[Times]:
        guest = partial(jobs.guest, pattern=pattern, seconds=seconds, most=most, flush=stage.filesystem.flush_first)
        return results(*(node.start(guest, f"disk{node.number}") for node in stage.nodes))

    for node in stage.nodes:
        node.call(jobs.image, f"disk{node.number}", size)
    guests(2, 60)
    with stage.measured():
        return guests(None, stage.seconds)


def _make_template(stage: RigStage) -> Callable[[], Times]:
    """Returns the job that clones it. It has 64 MiB in 256 extents or more."""
    share = stage.filesystem.clone
    assert share
    stage.one.call(jobs.image, "template", TEMPLATE.size)
    stage.one.call(jobs.guest, "template", TEMPLATE)
    stage.one.call(jobs.close, "template")
    return partial(stage.one.call, jobs.clone, "template", "clone", share)


def cloning(stage: RigStage) -> list[Times]:
    clone = _make_template(stage)
    with stage.measured():
        return [clone()]


def clone_writes(stage: RigStage) -> list[Times]:
    """Makes flushed writes into shared blocks."""
    _make_template(stage)()
    shared = Pattern("fresh", TEMPLATE.size)
    with stage.measured():
        return [stage.one.call(jobs.guest, "clone", shared, stage.seconds, flush=stage.filesystem.flush_first)]


def migration(stage: RigStage) -> list[Times]:
    """The source has made 8 flushed first writes, and has closed the image. Only the destination counts."""
    flush, scattered, times = stage.filesystem.flush_first, Pattern("fresh", GIB), []
    stage.one.call(jobs.image, "disk", THIN.size)
    stage.one.call(jobs.guest, "disk", scattered, most=300)
    stage.settle()
    for move in range(4):
        source, target = (stage.nodes[each % len(stage.nodes)] for each in (move, move + 1))
        source.call(jobs.guest, "disk", scattered, most=8, flush=flush)
        source.call(jobs.close, "disk")
        with stage.rig.paced(stage.pace), stage.counted():
            times += target.call(jobs.take_over, "disk", GIB + move * 512 * MIB, flush)
    return [times]


def watching(stage: RigStage, *, of_watcher: bool) -> list[Times]:
    """Node 2 lists the directory of a thin image with flushed writes, and pauses for 10 disk requests each time."""
    watcher, pause = stage.nodes[1], 10 * stage.rig.fabric.disk_ms / 1000
    _start_thin_guest(stage)
    watcher.call(jobs.watch, 0, 0)
    with stage.measured():
        looks, writes = results(
            watcher.start(jobs.watch, stage.seconds, pause),
            stage.one.start(jobs.guest, "disk", THIN, stage.seconds, flush=stage.filesystem.flush_first),
        )
    return [looks if of_watcher else writes]


def parts(stage: RigStage, *, is_direct: bool) -> list[Times]:
    """Each node overwrites its own 4 MiB of one file."""
    own = {node: Pattern("random", PART, first=index * PART) for index, node in enumerate(stage.nodes)}
    stage.one.call(jobs.image, "file", len(own) * PART, is_thin=False)
    results(*(node.start(jobs.guest, "file", part, most=2) for node, part in own.items()))
    job = partial(jobs.guest, seconds=2 * stage.seconds)
    if not is_direct:
        on_all(stage.nodes, jobs.close, "file")
        job = partial(jobs.overwrite, seconds=LONG * stage.seconds, flush=os.fdatasync)
    with stage.measured():
        return results(*(node.start(job, "file", part) for node, part in own.items()))


# --- small files -----------------------------------------------------------------------------------------------------


def creating(stage: Stage) -> list[Times]:
    stage.one.call(jobs.mkdir, "warm", "files")
    stage.one.call(jobs.create, "warm", 5)
    with stage.measured():
        return [stage.one.call(jobs.create, "files", OWN_FILES)]


def creating_durably(stage: RigStage) -> list[Times]:
    with stage.measured():
        return [stage.one.call(jobs.create, ".", OWN_FILES, stage.seconds / 2, is_durable=True)]


def own_files(stage: Stage, action: Callable[[str], object]) -> list[Times]:
    stage.one.call(jobs.mkdir, "files")
    stage.one.call(jobs.create, "files", OWN_FILES)
    with stage.measured():
        return [stage.one.call(jobs.each_file, "files", action)]


def other_files(stage: RigStage, action: Callable[[str], object]) -> list[Times]:
    """Node 1 has made and synced the files, and still has their locks."""
    stage.one.call(jobs.mkdir, "files")
    stage.one.call(jobs.create, "files", OTHER_FILES)
    with stage.measured():
        return [stage.nodes[1].call(jobs.each_file, "files", action, 3 * stage.seconds)]


def _make_archive(stage: RigStage) -> str:
    """Returns the command that unpacks it durably. Its files have 0.5 to 32 KiB."""
    chance = random.Random(1)
    with tarfile.open(stage.rig.directory / "tree.tar", "w", format=tarfile.GNU_FORMAT) as archive:
        for directory in range(TREE_DIRECTORIES):
            member = tarfile.TarInfo(str(directory))
            member.type, member.mode = tarfile.DIRTYPE, 0o755
            archive.addfile(member)
            for file in range(TREE_FILES):
                member = tarfile.TarInfo(f"{directory}/{file}.c")
                member.size = round(2 ** chance.uniform(9, 15))
                archive.addfile(member, io.BytesIO(chance.randbytes(member.size)))
    stage.one.call(jobs.mkdir, "tree")
    return f"tar -xf {SHARED}/tree.tar --no-same-owner -C tree; sync tree; sync -f tree"


def unpacking(stage: RigStage) -> list[Times]:
    unpack = _make_archive(stage)
    with stage.measured():
        return [stage.one.call(jobs.program, unpack, TREE_ENTRIES)]


def removing(stage: RigStage) -> list[Times]:
    stage.one.call(jobs.shell, _make_archive(stage))
    with stage.measured():
        return [stage.one.call(jobs.program, "rm -r tree; sync .; sync -f .", TREE_ENTRIES)]


def directory_in_turn(stage: RigStage) -> list[Times]:
    return in_turn(stage, lambda node: node.call(jobs.create, ".", 1, size=0))


def directory_at_once(stage: RigStage) -> list[Times]:
    on_all(stage.nodes, jobs.create, ".", 2, size=0)
    with stage.measured():
        return on_all(stage.nodes, jobs.create, ".", None, LONG * stage.seconds, size=0)


def maildir(stage: RigStage) -> list[Times]:
    """All nodes deliver to the same eight boxes."""
    boxes = [f"box{number}" for number in range(8)]
    stage.one.call(jobs.mkdir, *(f"{box}/{part}" for box in boxes for part in ("tmp", "new")))
    on_all(stage.nodes, jobs.deliver, boxes, 0.5)
    with stage.measured():
        return on_all(stage.nodes, jobs.deliver, boxes, LONG * stage.seconds)


# --- locks -----------------------------------------------------------------------------------------------------------


def append_in_turn(stage: RigStage) -> list[Times]:
    stage.one.call(jobs.put, "log", "x" * 8 * KIB)  # It is too large to be stored in its inode.
    return in_turn(stage, lambda node: node.call(jobs.append, "log"))


def lock_in_turn(stage: RigStage) -> list[Times]:
    return in_turn(stage, lambda node: node.call(jobs.lock_once, "locks"))


def ping_pong(stage: RigStage, *, has_data: bool) -> list[Times]:
    for node in stage.nodes:
        node.call(jobs.enter_ring, "locks")
    seconds = stage.seconds * (2 if has_data else 1)
    with stage.measured():
        return on_all(stage.nodes, jobs.ping_pong, "locks", len(stage.nodes) + 1, seconds, has_data)


class Row(NamedTuple):
    play: Callable[[RigStage], list[Times]]
    allocates: bool = False  # blocks of an image, so that the variants of a filesystem differ in it
    clones: bool = False
    locks_records: bool = False
    has_series: bool = True

    def runs_on(self, filesystem: type[Filesystem]) -> bool:
        return (
            (self.allocates or not filesystem.variant)
            and (filesystem.clone is not None or not self.clones)
            and (filesystem.has_record_locks or not self.locks_records)
        )


WITHOUT_DISK: Final[dict[str, Callable[[Stage], list[Times]]]] = {
    "create": creating,
    "stat": partial(own_files, action=os.lstat),
    "unlink": partial(own_files, action=os.unlink),
}
ROWS: Final = {
    "read-q1": Row(partial(written_image, depth=1, reads=True)),
    "read-q32": Row(partial(written_image, depth=32, reads=True)),
    "overwrite-q1": Row(partial(written_image, depth=1)),
    "overwrite-q32": Row(partial(written_image, depth=32)),
    "flushed-q1": Row(partial(written_image, depth=1, is_flushed=True)),
    "thin-q1": Row(partial(thin_image, depth=1), allocates=True),
    "thin-q32": Row(partial(thin_image, depth=32), allocates=True),
    "thin-flushed-q1": Row(partial(thin_image, depth=1, is_flushed=True), allocates=True),
    "thin-flushed-q32": Row(partial(thin_image, depth=32, is_flushed=True), allocates=True),
    "fill-flushed": Row(filling, allocates=True),
    "thin-all": Row(partial(own_images, pattern=THIN, size=THIN.size), allocates=True),
    "grow-all": Row(partial(own_images, pattern=GROWING, size=0), allocates=True),
    "clone": Row(cloning, clones=True),
    "clone-write": Row(clone_writes, allocates=True, clones=True),
    "migrate": Row(migration),
    "watched-guest": Row(partial(watching, of_watcher=False)),
    "watcher": Row(partial(watching, of_watcher=True), has_series=False),  # The trace has the guest's requests too.
    "parts-direct": Row(partial(parts, is_direct=True)),
    "parts-buffered": Row(partial(parts, is_direct=False)),
    **{name: Row(play) for name, play in WITHOUT_DISK.items()},
    "create-fsync": Row(creating_durably),
    "untar": Row(unpacking),
    "rm-r": Row(removing),
    "other-stat": Row(partial(other_files, action=os.lstat)),
    "other-read": Row(partial(other_files, action=jobs.read_file)),
    "other-unlink": Row(partial(other_files, action=os.unlink)),
    "dir-turn": Row(directory_in_turn),
    "dir-all": Row(directory_at_once),
    "maildir": Row(maildir),
    "append-turn": Row(append_in_turn),
    "lock-turn": Row(lock_in_turn, locks_records=True),
    "ping-pong": Row(partial(ping_pong, has_data=False), locks_records=True),
    "ping-pong-rw": Row(partial(ping_pong, has_data=True), locks_records=True),
}
