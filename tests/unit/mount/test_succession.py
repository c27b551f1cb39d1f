"""The formats between the processes of one mount point: their page, the bytes of version 1, and damage."""

import os
import random
import re
from pathlib import Path

import msgspec
import pytest

from corral.base.errors import ClusterError
from corral.fuse.restart import ledger
from corral.gfs.cache import restartstate
from corral.mount import succession
from corral.mount.options import parse

PAGE = Path(__file__).parents[3] / "docs/internals/format/restart.md"
LOCK = restartstate.HeldLock(restartstate.KeptRange(5, True, 1, 0, 6), 7, 8, 9)
KNOWN, OPEN = restartstate.KnownFile(10, 11, 12, 13, 14, 1, b"a"), restartstate.OpenFile(8, 10, 2, False, True)
STATE = restartstate.RestartState(
    1, 2, restartstate.OpenJournal(3, 4), [LOCK], restartstate.KernelState([KNOWN], [OPEN], [15], 16)
)
BODY = "95 01 02 920304 91 94 9505c3010006 070809 94 91 970a0b0c0d0e01c40161 91 95080a02c2c3 910f 10"


@pytest.fixture
def written():
    fd = succession.write_state(msgspec.msgpack.encode(STATE))
    yield fd
    os.close(fd)


def test_the_page_has_every_field_in_its_order():
    described = {}
    for kind, field in re.findall(r"^\| ([A-Z]\w+) \| (\w+) \|", PAGE.read_text(), re.MULTILINE):
        described.setdefault(kind, []).append(field)
    kinds = (
        succession.Orders,
        succession.MountPoint,
        restartstate.RestartState,
        restartstate.OpenJournal,
        restartstate.HeldLock,
    )
    kinds += (restartstate.KernelState, restartstate.KnownFile, restartstate.OpenFile)
    assert described == {kind.__name__: list(kind.__struct_fields__) for kind in kinds}


def test_the_page_has_the_tables_of_the_ledger():
    rows = re.findall(r"^\| \w+ \| (?:(\d+) \* )?2\^(\d+) \|", PAGE.read_text(), re.MULTILINE)
    assert [int(factor or 1) << int(power) for factor, power in rows] == [count for count, _ in ledger._SHAPES]
    assert ledger.SIZE == 464_527_360


def test_the_bytes_of_version_1(written):
    assert os.pread(written, 12, 0) == b"corralRS\1\0\0\0"
    assert succession.read_state(written) == bytes.fromhex(BODY)


def test_a_state_with_further_fields_is_read():
    newer = [*msgspec.msgpack.decode(bytes.fromhex(BODY)), "more"]
    assert msgspec.msgpack.decode(msgspec.msgpack.encode(newer), type=restartstate.RestartState) == STATE


def test_every_changed_or_missing_byte_is_noticed(written):
    whole, rng = os.pread(written, 1000, 0), random.Random(1)
    for at in range(len(whole)):
        for content in (whole[:at], whole[:at] + bytes([whole[at] ^ rng.randrange(1, 256)]) + whole[at + 1 :]):
            os.ftruncate(written, 0)
            os.pwrite(written, content, 0)
            with pytest.raises(ClusterError, match=r"damaged|a newer version"):
                succession.read_state(written)


def test_a_newer_state_is_not_taken_for_damage(written):
    os.pwrite(written, b"\2", 8)
    with pytest.raises(ClusterError, match="install that version again") as refusal:
        succession.read_state(written)
    assert not isinstance(refusal.value, succession.StateDamaged)


def test_the_options_of_a_mount_reach_its_successor():
    options = parse(["ro,lost=kill,grace=7"])
    assert (options.kills, options.grace, parse([str(options)])) == (True, 7, options)
    for wrong in ("grace=0", "grace=3601", "grace=", "grace=1.5", "grace=٣", "lost=never"):
        with pytest.raises(ClusterError, match=r"grace=|lost="):
            parse([wrong])
