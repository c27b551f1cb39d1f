"""Kills a mount while the array holds its writes, and reads from the LUN itself when its journal is replayed."""

import os
import time
from typing import Final

from corral.gfs.disk import format as fmt
from tests.san.stage import Stage
from tests.support.san.rig import wait_for

LUN: Final = 1
HEAD_SIZE: Final = 256  # of a log header, with its writer
RECOVER_IN_DETECT: Final = 5
# corrald has noticed the kill after a quarter of `recover`, and tries to cut the mount off after another quarter.
HELD_IN_RECOVER: Final = 0.8


def replays(stage: Stage) -> set[tuple[int, int]]:
    """Returns the slot and the sequence number of each log header that marks a journal as clean and names no writer.
    Only mkfs and a replay write these. It reads the file of the host below a plain LUN."""
    found = set()
    with (stage.rig.directory / f"lun{LUN}.img").open("rb", buffering=0) as image:
        for at in range(0, stage.array.mib(LUN) << 20, fmt.BLOCK):
            head = os.pread(image.fileno(), HEAD_SIZE, at)
            if fmt.HEADER.unpack_from(head)[:2] == (fmt.MAGIC, fmt.LOG_HEADER):
                sequence, flags, slot, *_ = fmt.LOG_HEAD.unpack_from(head, fmt.HEADER_SIZE)
                if flags & fmt.UNMOUNT and not any(head[fmt.WRITER_AT :]):
                    found.add((slot, sequence))
    return found


def unfinished_writes(stage: Stage, node: int) -> int:
    """Returns the number of writes that the node has queued or sent, and for which it has no answer."""
    return sum(int(count) for count in stage.rig.run(node, "cat /sys/block/{sd,dm-}*/inflight").split()[1::2])


def kill_mount(stage: Stage, node: int) -> str:
    """Returns the figures when the journal has been replayed. A program must be writing on this node alone.

    A replay overtakes the held writes, so it is seen on the LUN if it does not wait for them."""
    rig, array = stage.rig, stage.array
    pid, before = stage.corral.mount_pid(node), replays(stage)

    def hold_only_its_writes() -> bool:
        """An idle mount writes now and then too, and could not replay a journal while such a write is held."""
        array.hold_writes(LUN)
        if [each for each in sorted(stage.nodes) if unfinished_writes(stage, each)] == [node]:
            return True
        array.release_writes(LUN)
        return False

    wait_for(f"held writes of node {node} alone", hold_only_its_writes)
    try:
        known = len(rig.journal(node))
        rig.run(node, f"kill -9 {pid}")
        killed = time.monotonic()
        time.sleep(HELD_IN_RECOVER * RECOVER_IN_DETECT * stage.options.timers.detect)
        early, held = replays(stage) - before, array.held_writes(LUN)
        assert held, "the array holds no write"
        assert not early, f"the journal was replayed while the array still held {held} writes of the killed mount"
        # The node that has sent the abort may be unable to reach the LUN, which would hide an early departure.
        assert "is cut off" not in rig.journal(node)[known:], "the mount counts as cut off while its writes can land"
        released = time.monotonic()
    finally:
        array.release_writes(LUN)
    wait_for("the replay", lambda: replays(stage) - before, pause=3)  # Each look reads the whole LUN.
    replayed = time.monotonic()
    # The successor may write by now. The threads of the killed process last as long as their writes.
    threads = rig.attempt(node, f"ps -L -o stat= -p {pid}").output.split()
    assert all(state.startswith("Z") for state in threads), "the killed mount still has threads after the replay"
    wait_for("the end of all writes of the node", lambda: not unfinished_writes(stage, node))
    return (
        f"the array held {held} writes of the killed mount for {released - killed:.0f} s without a replay; "
        f"the replay was on the LUN {replayed - released:.0f} s after their release"
    )
