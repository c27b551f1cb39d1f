"""A mount reports its wait for the disk, the glock for which a request waits, and the name of a file."""

from corral.api.gfs import ROOT, WaitingRequest
from corral.base.time import SECOND
from corral.gfs.locking.glock import INODE, lock_name
from corral.participant.filesystem.answers import MountAnswers
from tests.unit.gfs.pair import ME, O_RDWR, Pair


def test_a_lookup_waits_for_a_glock_whose_holder_waits_for_its_disk():
    pair = Pair()
    world, one, two = pair.world, pair.one, pair.two
    entry, opened = pair.run(one.create(ROOT, b"new", 0o644, O_RDWR, ME))
    pair.run(two.getattr(ROOT, None))
    pair.run(one.write(0, opened.handle, 0, b"x" * 8192, append=False, from_cache=False, kill_suidgid=False))
    disk, repaired = one.volume.device.disk, world.future()
    real = disk.write

    async def write(offset, buffers, *, flush=False):
        await repaired
        await real(offset, buffers, flush=flush)

    disk.write = write
    lookup = world.spawn(two.lookup(ROOT, b"new", ME), "lookup")
    pair.run(world.sleep_until(world.now() + 3 * SECOND))
    holder, waiter = MountAnswers("gfs:data", one), MountAnswers("gfs:data", two)
    glock = lock_name(INODE, entry.ino)
    assert holder.waits().disk_ns > 2 * SECOND
    assert holder.waits().syncing == [glock]

    (queued,) = two.volume.locks.table.get(INODE, entry.ino).queue
    waiter.requests = lambda: [WaitingRequest("LOOKUP", ROOT, 77, 3 * SECOND, queued.future)]
    assert [(request.pid, request.glock) for request in waiter.waits().requests] == [(77, glock)]
    assert waiter.name_lock(glock) == f"the contents of /new (inode {entry.ino})"

    repaired.set_result(None)
    pair.run(world.sleep_until(world.now() + SECOND))
    assert lookup.done()
    assert holder.waits().disk_ns == 0


def test_a_mount_reports_its_trim():
    pair = Pair()
    answers, seen = MountAnswers("gfs:data", pair.one), []

    async def discard(_offset, _length):
        seen.append(answers.waits().trimming)
        return True

    pair.one.volume.device.disk.discard = discard
    pair.run(pair.one.trim(0, 1 << 62, 0))
    assert (set(seen), answers.waits().trimming) == ({True}, False)
