"""GFS-97: a program is not written on one node while it runs on another."""

import errno

import pytest

from corral.api.gfs import O_EXEC, O_TRUNC, ROOT, Changes
from corral.gfs.locking.glock import RUNNING, WRITING
from corral.gfs.locking.glocks import Glocks
from corral.gfs.ops.executables import PATIENCE, Executables
from tests.support.engines.gfs.nodes import ME
from tests.support.plants.beside import caught_by
from tests.unit.gfs.pair import O_RDONLY, O_WRONLY, Pair


def program(mode=0o755):
    pair = Pair()
    ino = pair.file(b"code")
    pair.run(pair.one.setattr(ino, Changes(mode=mode), None, ME))
    pair.run(pair.two.lookup(ROOT, b"file", ME))
    return pair, ino


def is_busy(pair, call):
    try:
        pair.run(call)
    except OSError as error:
        return error.errno == errno.ETXTBSY
    return False


def use(pair, filesystem, ino, flags):
    pair.run(filesystem.release(ino, pair.run(filesystem.open(ino, flags, ME)).handle, None))


def test_a_running_program_cannot_be_changed_until_its_last_process_ends():
    pair, ino = program()
    use(pair, pair.two, ino, O_WRONLY)  # This answer must not outlast the glock.
    for handle in [pair.run(pair.one.open(ino, O_EXEC, ME)).handle for _ in range(2)]:
        assert is_busy(pair, pair.two.open(ino, O_WRONLY | O_TRUNC, ME)), "GFS-97"
        assert is_busy(pair, pair.two.setattr(ino, Changes(size=0), None, ME)), "GFS-97"
        assert pair.read(pair.two, ino) == b"code"
        use(pair, pair.two, ino, O_EXEC)
        pair.run(pair.one.release(ino, handle, None))
    pair.overwrite_by_two(b"next")
    assert pair.read(pair.one, ino) == b"next"
    pair.world.settle()
    assert not [kind for kind, _ in pair.one.volume.locks.table.glocks if kind in (RUNNING, WRITING)]


@caught_by("GFS-97", test_a_running_program_cannot_be_changed_until_its_last_process_ends)
def test_plant_a_running_program_is_not_shown(patch: pytest.MonkeyPatch) -> None:
    async def show(_self, _inode):
        return

    patch.setattr(Executables, "show", show)


def test_a_program_starts_only_after_another_node_has_closed_it():
    pair, ino = program()
    handle = pair.run(pair.one.open(ino, O_WRONLY, ME)).handle
    assert is_busy(pair, pair.two.open(ino, O_EXEC, ME))

    async def report_the_close_late():
        await pair.world.sleep_until(pair.world.now() + PATIENCE // 2)
        await pair.one.release(ino, handle, None)

    pair.world.spawn(report_the_close_late(), "close")
    use(pair, pair.two, ino, O_EXEC)


@pytest.mark.interpreted
@pytest.mark.parametrize(("mode", "flags", "queries"), [(0o644, O_WRONLY, 0), (0o755, O_RDONLY, 0), (0o755, O_EXEC, 1)])
def test_the_lock_manager_is_asked_once_and_not_for_ordinary_opens(mode, flags, queries, monkeypatch):
    pair, ino = program(mode)
    asked, is_held = [], Glocks.is_held
    monkeypatch.setattr(Glocks, "is_held", lambda *arguments: asked.append(1) or is_held(*arguments))
    for _ in range(3):
        use(pair, pair.two, ino, flags)
    assert len(asked) == queries
