"""Makes a file share the blocks of another one, for copy_file_range (docs/internals/design/clones.md).

The clone of a range only fills a hole of its target, or extends it. So it destroys nothing, and a crash leaves the
start of it. Both files are held for the whole call, and the target gets the source's content of one moment.

Invariant GFS-71: a block becomes shared only when no write to it is waiting or under way, and its content is flushed
before the commit that shares it.

Invariant GFS-154: the clone of a whole file has the size and the content that its source had at one moment. Until it
has all of that, it is empty, also after an error or a crash.
"""

from contextlib import suppress
from errno import EBADF, EFBIG, EINVAL, EOPNOTSUPP
from functools import partial
from typing import Any, Final, final

from corral.api.gfs import CLONE_MIN, O_ACCMODE, O_DSYNC, O_RDONLY, O_RDWR, O_SYNC
from corral.gfs.cache.grants import BlockRange
from corral.gfs.cache.inode import Inode
from corral.gfs.disk import format as fmt
from corral.gfs.disk.extentnode import END, Extent
from corral.gfs.disk.family import Family
from corral.gfs.disk.format import BLOCK, BlockDamaged
from corral.gfs.locking.features import CLONES
from corral.gfs.locking.glock import EX
from corral.gfs.ops.content import SIZE_MAX, Content, clear_suidgid
from corral.gfs.ops.handles import OpenHandle
from corral.gfs.ops.parking import extents_of
from corral.gfs.ops.preparation import Exclusion, Preparation
from corral.gfs.ops.protection import refuse_protected
from corral.gfs.ops.reading import read_runs
from corral.gfs.ops.sharing import STEPS
from corral.gfs.space.allocation import HeldGroups
from corral.gfs.space.creation import Creation
from corral.gfs.space.families import done
from corral.gfs.space.shortage import with_room
from corral.gfs.space.superblocks import FeatureSwitch, Superblocks

CALL_HOLDS: Final = 32  # One call of `prepare_whole` holds the files so often.
# The work of a hold is counted in extents that are shared together.
HOLD_EXTENTS: Final = 128  # One hold does so much if the source has not changed since the one before.
HOLD_EXTENTS_MAX: Final = 8192
STEP_EXTENTS: Final = 8  # A single step costs as much. A changed range needs two.
CHANGE_EXTENTS: Final = 8 * STEP_EXTENTS  # Each change lengthens the next hold by so much.


@final
class Clones:
    """Implements `Cloning` and `WholeCloning` of `corral.api.gfs`. Fewer than `least` bytes are not shared."""

    def __init__(self, content: Content, creation: Creation, superblocks: Superblocks) -> None:
        self.least = CLONE_MIN
        self._content: Final = content
        self._volume: Final = content.volume
        self._families: Final = content.sharing.families
        self._creation: Final = creation
        self._switch: Final = FeatureSwitch(superblocks, fmt.CLONES, CLONES)

    async def enable(self) -> None:
        with await self._volume.changes.enter():
            await self.turn_on()

    async def turn_on(self) -> None:
        """Turns on the feature of shared blocks. The caller has passed the gate of changes, and holds no glock."""
        await self._volume.throttle()
        if not await self._switch.turn_on():
            raise _unshared("another node is just mounting the filesystem; try again in a few seconds")

    def _open_files(self, source: int, target: int) -> tuple[OpenHandle, OpenHandle]:
        reader, writer = self._content.handles.get(source), self._content.handles.get(target)
        if reader.flags & O_ACCMODE not in (O_RDONLY, O_RDWR) or not writer.writable:
            raise OSError(EBADF, "the source is not open for reading, or the target is not open for writing")
        return reader, writer

    async def _hold(self, source: Inode, target: Inode) -> None:
        lower, higher = (source, target) if source.number < target.number else (target, source)
        await self._volume.hold(lower, EX)
        try:
            await self._volume.hold(higher, EX)
        except BaseException:
            self._volume.drop(lower, EX)
            raise

    def _drop(self, source: Inode, target: Inode) -> None:
        lower, higher = (source, target) if source.number < target.number else (target, source)
        self._volume.drop(higher, EX)
        self._volume.drop(lower, EX)

    async def _sync_as_opened(self, writer: OpenHandle) -> None:
        if writer.flags & O_DSYNC:
            await self._volume.sync_inode(writer.inode, data_only=writer.flags & O_SYNC != O_SYNC)

    # --- a whole file ------------------------------------------------------------------------------------------------

    async def clone_whole(self, source: int, target: int, *, kill_suidgid: bool) -> int:
        reader, writer = self.open_whole(source, target)
        share = partial(self._share_whole, reader.inode, writer, kill_suidgid)
        size, shown = await with_room(self._volume, lambda: self._content.promises.cloning([reader.inode], share))
        if shown is not None:
            await shown
        await self._sync_as_opened(writer)
        return size

    async def _share_whole(self, original: Inode, writer: OpenHandle, kill_suidgid: bool) -> tuple[int, Any]:
        """Returns the size of the clone, and the result of `show`."""
        clone = writer.inode
        with await self._volume.changes.enter():
            await self.empty_if_lost(writer)
            await self._hold_whole(original, clone)
            try:
                await self.fill(original, writer, kill_suidgid=kill_suidgid)
                return clone.size, self.show(clone, 1)
            finally:
                self._drop(original, clone)

    def open_whole(self, source: int, target: int) -> tuple[OpenHandle, OpenHandle]:
        reader, writer = self._open_files(source, target)
        if reader.inode.number == writer.inode.number:
            raise OSError(EINVAL, "source and target are the same file")
        return reader, writer

    async def _hold_whole(self, source: Inode, target: Inode) -> None:
        await self._volume.throttle()
        await self._hold(source, target)
        if self.lacks_feature(source):
            self._drop(source, target)  # The switch allows no hold, and a small file must leave it off.
            await self.turn_on()
            await self._hold(source, target)

    def lacks_feature(self, source: Inode) -> bool:
        return self._has_enough(source) and not self._switch.is_on

    def _has_enough(self, source: Inode) -> bool:
        return source.extents is not None and source.size >= self.least

    async def fill(self, source: Inode, writer: OpenHandle, *, kill_suidgid: bool) -> None:
        """Makes the whole clone. The caller holds both files."""
        target = writer.inode
        _refuse_unfit_or_filled(source, target)
        await self._settle(source)
        try:
            if self._has_enough(source):
                await self._share_rest(source, writer)
            else:
                await self._empty(writer)
                if source.size:
                    await self._copy_all(source, target)
        except OSError as error:
            with suppress(OSError):  # Otherwise the next change of the file frees them, or its removal.
                await self._empty(writer)
            raise error
        if kill_suidgid:
            clear_suidgid(target)
        target.mtime_ns = target.ctime_ns = self._volume.world.wall_ns()
        self._volume.touch(target)

    async def _empty(self, writer: OpenHandle) -> None:
        """Frees the blocks of an empty file, which are reserved or belong to an unfinished clone."""
        if writer.preparation is not None:
            writer.preparation.end()
        await self._content.before_change(writer.inode)
        await self._content.free_behind(writer.inode, 0)

    async def empty_if_lost(self, writer: OpenHandle) -> None:
        """Empties an unfinished clone that must begin again, before the source is held too."""
        target, preparation = writer.inode, writer.preparation
        if target.flags & fmt.TRUNCATING and (preparation is None or not preparation.has_target(target)):
            await self._volume.throttle()
            await self._volume.hold(target, EX)
            try:
                if target.flags & fmt.TRUNCATING and not target.size:
                    await self._empty(writer)
            finally:
                self._volume.drop(target, EX)

    async def _begin(self, source: Inode, writer: OpenHandle) -> Preparation:
        """Until the last step, each commit shows the target as a file that is being cut to size 0 (GFS-154)."""
        target, preparation = writer.inode, writer.preparation
        if preparation is None or not preparation.fits(source, target):
            await self._empty(writer)
            await self._content.unstuff(target)
            target.flags |= fmt.TRUNCATING
            losses = 0 if preparation is None else preparation.losses + 1
            preparation = writer.preparation = Preparation(source, target, losses)
        return preparation

    async def _share_rest(self, source: Inode, writer: OpenHandle) -> None:
        target, preparation = writer.inode, await self._begin(source, writer)
        preparation.next_round(extents_of(source))
        preparation.end()
        writer.preparation = None
        for first, end in preparation.ranges:
            await self._catch_up(source, target, first, end, END)
        target.flags &= ~fmt.TRUNCATING
        target.size = source.size

    async def _catch_up(self, source: Inode, target: Inode, block: int, end: int, budget: int) -> tuple[int, int]:
        """Gives the target the source's written blocks among [block, end), and no others. Two files have the same
        content wherever they have the same block. Returns how far it has come, and what is left of the budget."""
        volume, blocks, ours, theirs = self._volume, _blocks_of(source), extents_of(target), extents_of(source)
        while block < end and budget > 0:
            await volume.walk_to(ours, block)
            logical, physical, count, _ = ours.find(block)
            upto, start, place, length, written = min(end, logical + count), block, 0, END, False
            if block < blocks:
                await volume.load_ahead(theirs, block)
                start, place, length, written = theirs.find(block)
                upto = min(upto, blocks)
            alike = min(upto, start + length)
            if not physical and written:
                budget -= STEP_EXTENTS + (theirs.leaf_of(block).count if alike < upto else 0)
                block = await self._step(source, 0, target, block * BLOCK, upto * BLOCK) // BLOCK
            elif not physical or (written and place - start == physical - logical):
                block, budget = alike, budget - 1
            else:
                await self._content.sharing.punch(target, block, alike)
                budget -= STEP_EXTENTS
        return block, budget

    async def _copy_all(self, source: Inode, target: Inode) -> None:
        volume, size, blocks = self._volume, source.size, (source.size + BLOCK - 1) // BLOCK
        if source.extents is None:
            data = bytes(source.payload).ljust(size, b"\0")
        else:
            await volume.load_extents(source.extents, 0, blocks)
            data = b"".join(await read_runs(volume.device, source.extents.runs(0, blocks)))
        try:
            if await self._content.write_held(target, 0, data[:size]) < size:
                raise self._content.shortage("for the copy")
        except BaseException:
            if target.extents is not None:  # The write has set the size in this step, so no commit has it (GFS-154).
                volume.data_of(target).cut(0)
                target.size = 0
                target.flags |= fmt.TRUNCATING
                volume.touch(target)
            raise

    def show(self, target: Inode, counted: int) -> Any:
        """Drops the kernel's pages of the target and raises its size, because the reply counts only so many bytes.
        Returns a future for the end of that, or None."""
        kernel = self._volume.kernel
        if kernel.notifier is None or not target.size:
            return None
        target.view.extension_sent(0, target.size, counted)
        dropped = kernel.notify(target, kernel.notifier.invalidate_inode(kernel.ino_of(target.number)))
        return kernel.raise_size(target, dropped)

    async def undo(self, target: Inode) -> None:
        """Empties a whole clone after the end of its `show`. The caller is outside the gate, and holds no glock."""
        volume, kernel = self._volume, self._volume.kernel
        with await volume.changes.enter():
            await volume.throttle()
            await volume.hold(target, EX)
            try:
                await self._content.before_change(target)
                if target.extents is not None:
                    await self._content.shrink(target, 0)
                else:
                    target.view.shrunk(target.size, 0)
                    target.size, target.payload = 0, bytearray()
                    volume.touch(target)
                if kernel.notifier is not None:
                    kernel.notify(target, kernel.notifier.invalidate_inode(kernel.ino_of(target.number)))
            finally:
                volume.drop(target, EX)

    # --- a whole file, beside a writer -------------------------------------------------------------------------------

    async def prepare_whole(self, source: int, target: int) -> bool:
        return await with_room(self._volume, partial(self.prepare_once, *self.open_whole(source, target)))

    async def prepare_once(self, reader: OpenHandle, writer: OpenHandle) -> bool:
        """Does `prepare_whole`, but does not wait for space."""
        if not reader.inode.write_opens:  # Each step would take the file from a writer on another node.
            return True
        await self._content.releases.release(reader.inode)  # Otherwise the first hold would stop the guest for that.
        prepare = partial(self._prepare_in_turns, reader.inode, writer)
        return await self._content.promises.cloning([reader.inode], prepare)

    async def _prepare_in_turns(self, source: Inode, writer: OpenHandle) -> bool:
        for _ in range(CALL_HOLDS):
            with await self._volume.changes.enter():
                await self.empty_if_lost(writer)
                if await self._prepare(source, writer):
                    return True
        return False

    async def _prepare(self, source: Inode, writer: OpenHandle) -> bool:
        """Holds both files for a few steps, and returns whether the last hold should come next."""
        target, exclusion = writer.inode, Exclusion()
        try:
            while True:
                await self._hold_whole(source, target)
                try:
                    outcome = await self._prepare_held(source, writer, exclusion)
                finally:
                    self._drop(source, target)
                if not isinstance(outcome, BlockRange):
                    return outcome
                left = self._volume.world.future()
                outcome.waiters.append(left)
                await left
        finally:
            exclusion.leave()

    async def advance(self, source: Inode, writer: OpenHandle) -> bool:
        """Does a short part of `fill`, and returns whether little is left. The caller holds both files, and has
        withdrawn the grant of the source."""
        await self._prepare_held(source, writer, Exclusion())
        return writer.preparation is None or not (writer.preparation.ranges and self._has_enough(source))

    async def _prepare_held(self, source: Inode, writer: OpenHandle, exclusion: Exclusion) -> bool | BlockRange:
        """Returns the result of `_prepare`, or the range of a transfer that must end first. A hold does four times the
        work that the writers of the source have caused since the last one, so they cannot stay ahead."""
        _refuse_unfit_or_filled(source, writer.inode)
        if not self._has_enough(source):
            return True
        volume, extents, preparation = self._volume, extents_of(source), await self._begin(source, writer)
        if source.data is not None:
            await volume.data.write_clean(source.data)
        changes = preparation.begin_hold(extents, _blocks_of(source))
        ranges, budget = preparation.ranges, min(HOLD_EXTENTS + CHANGE_EXTENTS * changes, HOLD_EXTENTS_MAX)
        while ranges and budget > 0:
            first, end = ranges[-1]
            await volume.yielder.step()
            await volume.load_ahead(extents, first)
            if source.grant is not None and not source.grant.is_active:  # That can happen without the glock.
                await volume.grants.withdraw(source.number)
            grant = source.grant if source.grant is not None and source.grant.is_active else None
            if (busy := exclusion.take(grant, first, min(end, extents.leaf_end(first)))) is not None:
                return busy
            upto, budget = await self._catch_up(source, writer.inode, first, exclusion.entry.end, budget)
            exclusion.leave()
            ranges[-1:] = [(upto, end)] if upto < end else []
        return preparation.is_ready

    async def exclusive_bytes(self, handle: int, offset: int) -> tuple[int, int]:
        inode, total, block = self._content.handles.get(handle).inode, 0, min(offset // BLOCK, END)
        for _ in range(CALL_HOLDS):
            if block < END:
                counted, block = await self._content.sharing.count_exclusive(inode, block)
                total += counted
        return total * BLOCK, block * BLOCK if block < END else 0

    # --- a range -----------------------------------------------------------------------------------------------------

    async def clone(
        self, source: int, source_offset: int, target: int, target_offset: int, length: int, *, kill_suidgid: bool
    ) -> int:
        reader, writer = self._open_files(source, target)
        if min(source_offset, target_offset, length) < 0:
            raise OSError(EINVAL, "impossible range")
        if target_offset >= SIZE_MAX:
            raise OSError(EFBIG, "file too large")
        self._require_enough(length)
        if (source_offset | target_offset) % BLOCK:
            raise _unshared(f"an offset is not a multiple of {BLOCK}")
        if reader.inode.number == writer.inode.number:
            raise _unshared("source and target are the same file")
        share = partial(
            self._share_range, reader.inode, source_offset, writer.inode, target_offset, length, kill_suidgid
        )
        place = min(source_offset, SIZE_MAX), min(length, SIZE_MAX)
        shared = await with_room(self._volume, lambda: self._content.promises.cloning([reader.inode], share, *place))
        await self._sync_as_opened(writer)
        return shared

    async def _share_range(
        self, source: Inode, source_offset: int, target: Inode, target_offset: int, length: int, kill_suidgid: bool
    ) -> int:
        with await self._volume.changes.enter():
            await self.turn_on()
            await self._hold(source, target)
            try:
                length = await self._shareable(source, source_offset, target, target_offset, length)
                if kill_suidgid:
                    clear_suidgid(target)
                    self._volume.touch(target)
                return await self._clone_held(source, source_offset, target, target_offset, length)
            finally:
                self._drop(source, target)

    def _require_enough(self, length: int) -> None:
        if length < self.least:
            raise _unshared(f"fewer than {self.least} bytes could be shared")

    async def _clone_held(self, source: Inode, source_offset: int, target: Inode, offset: int, length: int) -> int:
        volume, content = self._volume, self._content
        await self._settle(source)
        await content.before_change(target)
        if target.extents is None:
            await content.unstuff(target)
        if offset > target.size:
            await content.zero_tail(target, offset)
        before, at, end = target.size, offset, offset + length
        try:
            while at < end:
                at = await self._step(source, (source_offset - offset) // BLOCK, target, at, end)
        except OSError:
            if at == offset:
                raise  # Otherwise the kernel must learn how far the file has changed, and the next call fails.
        except BaseException:
            # The call is cancelled. The kernel keeps its pages and attributes after an error.
            kernel = volume.kernel
            if at > offset and kernel.notifier is not None and volume.refusal is None:
                kernel.notify(target, kernel.notifier.invalidate_inode(kernel.ino_of(target.number), offset))
            raise
        target.view.extension_sent(before, target.size, at)
        return at - offset

    async def _shareable(self, source: Inode, source_offset: int, target: Inode, offset: int, length: int) -> int:
        """Returns the number of bytes that can be shared, or raises EOPNOTSUPP."""
        _refuse_unfit(source, target)
        if source.family and target.family and source.family_formal != target.family_formal:
            raise _unshared("each of the files already shares blocks with other files")
        if source.extents is None:
            raise _unshared("the source has no blocks")
        known = min(target.view.size_next, target.view.exposed_from)
        if self._volume.kernel.notifier is not None and known < min(offset, target.size):
            raise _unshared("another node has extended the target")  # The kernel would zero its cached bytes there.
        length = min(length, source.size - source_offset, SIZE_MAX - offset)
        if target.extents is not None:
            await self._volume.walk_to(target.extents, offset // BLOCK)
            logical, physical, count, _ = target.extents.find(offset // BLOCK)
            is_taken = physical != 0
            length = min(length, (logical + count) * BLOCK - offset)
        else:
            is_taken = offset < target.size
        if is_taken:
            raise _unshared("the target has content or reserved blocks there")
        if offset + length < target.size:
            length -= length % BLOCK  # Only the last block of a file may have undefined bytes.
        self._require_enough(length)
        return length

    # --- the steps of both -------------------------------------------------------------------------------------------

    async def _settle(self, source: Inode) -> None:
        """Ends all writes to the blocks of a file (GFS-71)."""
        await self._volume.grants.withdraw(source.number)
        if source.data is not None:
            await self._volume.data.write_clean(source.data)

    async def _step(self, source: Inode, shift: int, target: Inode, at: int, end: int) -> int:
        """Clones the start of the target's bytes [at, end), and returns how far it has come. The blocks of the source
        lie `shift` blocks further in their file. Its unwritten extents become holes."""
        volume, families, extents = self._volume, self._families, extents_of(source)
        first = at // BLOCK
        await volume.yielder.step(STEPS)
        if (source.flags | target.flags) & fmt.PARKS:  # GFS-191
            await self._content.sharing.release_parked(source)
            await self._content.sharing.release_parked(target)
        await volume.load_ahead(extents, first + shift)
        logical, physical, count, written = extents.find(first + shift)
        upto = min(logical + count - shift, (end + BLOCK - 1) // BLOCK)
        if not written:
            await volume.journal.wait_for_room()
            return self._reach(target, upto, end)
        number = physical + first + shift - logical
        family = await self._hold_family(source, target)
        try:
            if not family.counts.is_loaded(number, number + 1):
                await families.load_ahead(family, number)
            if not extents.is_shared(first + shift):
                await self._share(family, source, first + shift, number, upto - first)
            await families.divide(family, number)
            await families.divide(family, number + upto - first)
            return await self._refer(family, source, shift, target, (first, number, upto - first), end)
        finally:
            families.drop(family)

    async def _hold_family(self, source: Inode, target: Inode) -> Family:
        """Returns the family of both files, held. A file without one joins that of the other."""
        families = self._families
        if source.family or target.family:
            family = await families.hold(source if source.family else target)
        else:
            family = await families.found(source, self._creation)
        for inode in (source, target):
            if not inode.family:
                families.join(family, inode)
        return family

    async def _share(self, family: Family, source: Inode, first: int, number: int, count: int) -> None:
        """Makes a run with one reference of the file's own blocks from `first` on, which lie at block `number`."""
        families, extents = self._families, extents_of(source)
        _, references, gap = await families.find(family, number)
        if references or gap < count:
            raise families.damage(BlockDamaged(family.number, f"counts blocks from {number} that are not shared"))
        logical, _, length, _ = extents.find(first)
        added = int(logical < first) + int(first + count < logical + length)
        space = await families.space_for(extents.cost(first, added) + family.counts.cost(number, 1), number, source)
        try:
            family.counts.add(families.for_counts(space), number, count)
            extents.share(families.for_extents(space), first, first + count)
            self._shared(family, source)
        finally:
            done(space)

    def _shared(self, family: Family, source: Inode) -> None:
        self._families.touch(family, source)
        self._volume.journal.running.flush_first = self._volume.device.flushes + 1  # GFS-71

    async def _refer(self, family: Family, source: Inode, shift: int, target: Inode, extent: Extent, end: int) -> int:
        """Gives the target the first of the whole runs of this extent, and the extents that can follow in the same
        step. Returns the result of `_reach`."""
        volume, families, extents = self._volume, self._families, extents_of(target)
        first, number, whole = extent
        await families.run_of(family, number)
        count = family.counts.span_from(number, number + whole) - number
        await volume.load_extents(extents, first, first + 1)
        await volume.journal.wait_for_room()
        goal = target.goal_data or target.number
        space = await families.allocation.space_for_shared(extents.cost(first, 1), count, goal, target)
        try:
            family.counts.change(families.no_blocks, number, number + count, 1)
            extents.insert_shared(families.for_extents(space), first, number, count)
            target.blocks += count
            reached = first + count
            if count == whole:
                reached = self._refer_on(family, source, shift, target, reached, end, space)
            if target.data is not None:
                target.data.cut(first, reached)  # The cache may have the zeros of the hole.
            families.touch(family, target)
            return self._reach(target, reached, end)
        finally:
            done(space)

    def _refer_on(
        self, family: Family, source: Inode, shift: int, target: Inode, block: int, end: int, space: HeldGroups
    ) -> int:
        """Goes on from the target's `block` with the whole extents of one leaf of the source, as long as they need
        neither a read nor a new node. Returns the end of the last one in the target."""
        volume, counts, no_blocks = self._volume, family.counts, self._families.no_blocks
        extents, taken = extents_of(source), list[Extent]()
        last = min((end + BLOCK - 1) // BLOCK, extents_of(target).leaf_end(block - 1))
        following = extents.written_behind(block - 1 + shift, last + shift)
        for (logical, number, count), is_shared in following[: extents_of(target).room(block - 1)]:
            if volume.journal.full or not space.admits(count):
                break
            if not (
                counts.refer_nowait(no_blocks, number, count)
                if is_shared
                else counts.add_nowait(no_blocks, number, count, 2)
            ):
                break
            if not is_shared:
                extents.share(no_blocks, logical, logical + count)
                self._shared(family, source)
            taken.append((logical - shift, number, count))
            target.blocks += count
        if not taken:
            return block
        extents_of(target).insert_all_shared(no_blocks, taken)
        volume.yielder.count(len(taken))
        return taken[-1][0] + taken[-1][2]

    def _reach(self, target: Inode, block: int, end: int) -> int:
        """Records that the clone has come to this block, or to the byte `end`, and returns that offset."""
        at = min(block * BLOCK, end)
        if not target.flags & fmt.TRUNCATING:
            target.size = max(target.size, at)
        target.mtime_ns = target.ctime_ns = self._volume.world.wall_ns()
        self._volume.touch(target)
        return at


def _blocks_of(inode: Inode) -> int:
    return (inode.size + BLOCK - 1) // BLOCK


def _refuse_unfit_or_filled(source: Inode, target: Inode) -> None:
    _refuse_unfit(source, target)
    if target.size:
        raise OSError(EINVAL, "the target is not empty")


def _refuse_unfit(source: Inode, target: Inode) -> None:
    if not (source.is_regular and target.is_regular):
        raise OSError(EINVAL, "not a regular file")
    refuse_protected(target)


def _unshared(reason: str) -> OSError:
    return OSError(EOPNOTSUPP, reason)
