"""Links the inodes that the scan has found into the tree: under their own names where these have survived, otherwise in
lost+found. Directories come first, because they have the names of the others.

  GFS-106  A file whose dinode, lowest extent nodes and data are intact comes back, under its name if that is intact
           and GFS-144 allows it.
"""

from contextlib import suppress
from typing import Final, NamedTuple, final

from corral.gfs.cache.inode import S_IFREG
from corral.gfs.disk import format as fmt
from corral.gfs.disk.format import BLOCK, CLUSTER, DINODE_STATE, FREE, UNLINKED, BlockDamaged
from corral.gfs.tools.fsck.admission import DOUBTFUL, VOUCHED, Admission
from corral.gfs.tools.fsck.blocks import changed_at, number_of, stamp_of
from corral.gfs.tools.fsck.evidence.history import History
from corral.gfs.tools.fsck.extents import FoundExtents
from corral.gfs.tools.fsck.groups import Groups
from corral.gfs.tools.fsck.lostfound import SET_ID, disarm
from corral.gfs.tools.fsck.names import DIRECTORY, REGULAR, Name, directory_fields
from corral.gfs.tools.fsck.scan import Found, names_in_leaf
from corral.gfs.tools.fsck.survey import NO_FAMILY, Missing, Survey
from corral.gfs.tools.fsck.walk import Parent, Walk
from corral.gfs.tools.mkfs import ROOT_MODE


class FoundName(NamedTuple):
    """A directory entry that was found in the leaf in `block`, or with `is_old` in an old image of that leaf.
    `is_proven` means that a guest cannot have forged it."""

    entry: Name
    block: int
    is_proven: bool
    is_old: bool


def _row(entries: list[FoundName]) -> bytearray:
    return bytearray(b"".join(each.entry.pack() for each in entries))


async def enter_unlinked(survey: Survey, groups: Groups, walk: Walk) -> None:
    """Claims the removed files that are still open, which the next mount frees. A damaged one is freed at once."""
    for number in groups.unlinked:
        with suppress(BlockDamaged):
            if survey.is_unclaimed(number):
                parts = await survey.reader.parts(number)
                is_sound = not parts.is_torn and parts.attributes_lost is None and not parts.entries
                if (
                    is_sound
                    and not parts.inode.nlink
                    and not any(survey.taken(i, parts.family) for i in parts.tree.items)
                ):
                    await walk.enter_parts(parts, UNLINKED)


@final
class Adoption:
    """Restores directories and files from the found blocks. It collects the entries for lost+found in `orphans`. If the
    root directory is lost, the new one gets the formal number `root_formal`."""

    def __init__(
        self, survey: Survey, groups: Groups, walk: Walk, history: History, found: Found, root_formal: int
    ) -> None:
        self._survey: Final = survey
        self._groups: Final = groups
        self._walk: Final = walk
        self._history: Final = history
        self._found: Final = found
        self._root_formal: Final = root_formal
        self._admission: Final = Admission(survey, groups, history, found)
        self._extents: Final = FoundExtents(survey, groups, history, found)
        self._files: Final[list[Missing]] = []  # These are restored when all sound files have claimed their blocks.
        self._outdated: Final[set[int]] = set()  # The dinodes of these directories are rebuilt or from a journal.
        self._searched: Final[set[int]] = set()  # The found leaves of these directories have been used.
        self._unproven: Final[dict[int, list[FoundName]]] = {}
        self.orphans: Final = bytearray()

    async def run(self) -> None:
        await self._admission.examine()
        for number in filter(self._admission.has, self._found.dinodes):
            await self._extents.doubt_if_reused(number)
            if await self._groups.shows_removal(number):
                self._walk.freed.add(number)
        await self._directories()
        for parent, entry in self._walk.old_names:
            if self._survey.is_entered(entry.number):
                self._survey.with_old_names.pop(entry.number, None)
            await self._walk.visit(parent, bytearray(entry.pack()))
        await self._restore_directories([])
        for trust in (VOUCHED, DOUBTFUL):
            await self._orphan_files(trust)
            await self._restore_files()
        await self._orphan_unproven()
        await self._extents.note_strays()
        await self._nameless_losses()
        await self._extents.add_rivals()
        await self._extents.doubt_miscounted()
        for number in self._found.dinodes:
            if self._admission.trust(number) == DOUBTFUL and self._survey.is_entered(number):
                await disarm(self._survey.blocks, number, only_unmarked=True)

    # --- directories -------------------------------------------------------------------------------------------------

    async def _directories(self) -> None:
        survey, leaves, parents = self._survey, self._found.leaves, self._admission.parents
        self._walk.walked = []
        await self._restore_directories([*leaves, *self._walk.assembled])
        for is_late in (False, True):  # A directory may lie below one of which only the leaves are left.
            for number in parents:
                while self._admission.has(number) and not survey.is_entered(number):
                    top = self._top(number)
                    if parents[top] in leaves and not is_late:
                        break
                    if parents[top] not in leaves or not await self._gather(parents[top]):
                        await self._orphan(top)
                        await self._restore_directories([])
        for owner in [*leaves]:
            await self._gather(owner)
        while self._unproven:
            await self._new_directory(*self._unproven.popitem())

    def _top(self, number: int) -> int:
        """Returns the highest found directory above this one."""
        parents, seen = self._admission.parents, {number}
        while (above := parents[number]) not in seen and self._admission.has(above) and above in parents:
            if self._survey.is_entered(above):
                break
            seen.add(number := above)
        return number

    async def _restore_directories(self, owners: list[int]) -> None:
        """Walks the waiting directories, and adds the names in their found leaves. It also adds those of the
        directories in `owners`, which the walk may have visited already."""
        survey, walk = self._survey, self._walk
        assert walk.walked is not None
        while True:
            await walk.run()
            owners += walk.walked
            walk.walked.clear()
            if survey.missing:
                missing = survey.missing.pop()
                if missing.entry.type == DIRECTORY:
                    await self._restore_directory(missing)
                else:
                    self._files.append(missing)
            elif owners:
                owner = owners.pop()
                if owner in self._found.leaves or owner in walk.assembled or owner in self._outdated:
                    await self._merge(owner)
            else:
                return

    async def _old_dinode(self, entry: Name) -> bytes | None:
        """Returns the newest image of the dinode of an entry in any journal, unless it shows a removed file."""
        newest = self._history.newest(fmt.DINODE, entry.number, entry.formal)
        if not newest:
            return None
        image = await self._history.read(newest[entry.number])
        head = fmt.DINODE_HEAD.read(image, fmt.HEADER_SIZE)
        return image if head["nlink"] and head["mode"] >> 12 == entry.type and not head["flags"] & fmt.SYSTEM else None

    async def _is_vacant(self, number: int) -> bool:
        """Returns whether a lost dinode may be rebuilt in its block. That is refused if the block has an owner, or if a
        trusted bitmap shows that the file was removed."""
        if not self._survey.is_unclaimed(number) or self._admission.has(number):
            return False
        if self._groups.trusts(number):
            return await self._groups.state(number) == DINODE_STATE
        return not await self._admission.holds_metadata(number)

    async def _may_restore(self, missing: Missing) -> bool:
        """Returns whether the lost dinode of an entry may be restored. An entry from the search may name a removed
        file. That is assumed if a bitmap shows it, or if a found file has data in that block and is newer than the
        dinode's last image."""
        number = missing.entry.number
        if not await self._is_vacant(number) or (missing.is_found and await self._groups.shows_removal(number)):
            return False
        image = await self._old_dinode(missing.entry) if missing.is_found and not self._groups.trusts(number) else None
        return image is None or await self._admission.last_use(number) <= max(0, changed_at(image))

    async def _restore_directory(self, missing: Missing) -> None:
        survey, walk, entry = self._survey, self._walk, missing.entry
        number, is_root = entry.number, not missing.directory
        if is_root:
            entry = Name(b"", self._root_formal or survey.new_formal(), number, DIRECTORY)
            survey.findings.add("root", number, f"the root directory is built anew: {missing.error}")
        elif walk.is_taken(missing.directory, entry) or not await self._may_restore(missing):
            await self._give_up(missing)
            return
        above = Parent(number, entry.formal) if is_root else await self._parent(missing.directory)
        is_old = await self._propose(number, await self._old_dinode(entry))
        if not is_old:
            if not is_root and not await self._entries(number):
                await self._give_up(missing)
                return
            fields = directory_fields(entry.formal, ROOT_MODE if is_root else 0o700, above.number, above.formal)
            survey.blocks.propose(number, survey.blocks.new_dinode(number, fields))
            survey.rebuilt[number] = f"its inode is lost, and with it its owner and permissions: {missing.error}"
        await walk.enter(await survey.reader.inode(number), self._admission.has, is_old=is_old)
        self._outdated.add(number)
        await walk.set_parent(number, above)
        if not is_root:
            await walk.keep(missing.directory, entry, DIRECTORY)

    async def _propose(self, number: int, image: bytes | None) -> bool:
        """Replaces a lost dinode by its old image from a journal, if that image is usable."""
        blocks = self._survey.blocks
        if image is None:
            return False
        blocks.propose(number, image)
        with suppress(BlockDamaged):
            await self._survey.reader.parts(number)
            return True
        del blocks.pending[number]
        return False

    async def _parent(self, number: int) -> Parent:
        return Parent(number, (await self._survey.blocks.head(number))["formal"], self._admission.has)

    async def _entries(self, directory: int) -> list[FoundName]:
        """Returns those entries in the found leaves of a directory whose inodes have no name yet."""
        survey = self._survey
        leaves: list[tuple[bytes, bool]] = []
        for number in self._found.leaves.get(directory, ()):
            with suppress(BlockDamaged):
                leaves.append((bytes(await survey.blocks.read(number, fmt.LEAF, directory)), False))
        if directory in self._walk.assembled or directory in self._outdated:
            leaves += [(await self._history.read(image), True) for image in self._history.images(fmt.LEAF, directory)]
        entries: list[FoundName] = []
        for block, is_old in leaves:
            with suppress(BlockDamaged):
                is_proven = is_old or bool(fmt.fsid_of(block))
                entries += [FoundName(name, number_of(block), is_proven, is_old) for name in names_in_leaf(block)]
        # A leaf without the fsid for which the directory has no place may be one of a former filesystem.
        proven = {each.entry[1:] for each in entries if each.is_proven}
        has_strays = not all(each.is_proven for each in entries) and await self._lists_all_leaves(directory)
        if has_strays:
            entries = [each for each in entries if each.is_proven or each.entry[1:] not in proven]
        wanted: list[FoundName] = []
        for each in sorted(entries, key=lambda each: each.entry.number):
            recorded = await self._groups.state(each.entry.number)
            if await self._lacks_name(each.entry, recorded):
                wanted.append(each._replace(is_proven=each.is_proven or (recorded == DINODE_STATE and not has_strays)))
        return wanted

    async def _lists_all_leaves(self, directory: int) -> bool:
        """Returns whether the hash table of a directory leads to as many blocks, sound or lost, as its dinode counts,
        and no leaf contradicts it."""
        if directory in self._outdated or directory in self._survey.reserved or not self._survey.is_entered(directory):
            return False
        parts = await self._survey.reader.parts(directory)
        lost = {error.number for error in parts.damage}
        is_counted = parts.inode.blocks == 1 + len(parts.meta) + len(lost)
        return is_counted and lost.isdisjoint(parts.meta) and parts.leaves + len(lost) > 0

    async def _lacks_name(self, entry: Name, recorded: int | None) -> bool:
        survey, number = self._survey, entry.number
        if survey.is_entered(number) and survey.links.get(number, 0) <= 0:
            return False
        try:
            await survey.blocks.read(number, fmt.DINODE, entry.formal)
        except BlockDamaged:
            return recorded in (None, DINODE_STATE) and await self._is_vacant(number)
        return survey.is_entered(number) or self._admission.has(number)

    async def _merge(self, directory: int) -> None:
        """Adds the names in found leaves to a directory that the walk has reached."""
        survey, walk = self._survey, self._walk
        if directory in self._searched or directory in survey.reserved or not survey.is_entered(directory):
            return
        if survey.claims.state(directory) != DINODE_STATE or not (await survey.reader.inode(directory)).is_directory:
            return
        entries = await self._entries(directory)
        self._searched.add(directory)
        self._found.leaves.pop(directory, None)
        unproven = [each for each in entries if not each.is_proven]
        if unproven:
            self._unproven[directory] = unproven
        if len(unproven) < len(entries):
            await survey.names_of(directory)
            for missing in self._files if directory not in walk.assembled else ():
                if missing.directory == directory:  # Its name is not taken until its file is restored.
                    await walk.remove(directory, missing.entry, "")
            walk.assembled.add(directory)
            parent = await self._parent(directory)
            only_old = {each.entry.number for each in entries} - {e.entry.number for e in entries if not e.is_old}
            survey.with_old_names.update(dict.fromkeys(only_old, directory))
            for is_old in (False, True):
                row = _row([each for each in entries if each.is_proven and each.is_old == is_old])
                await walk.visit(parent._replace(is_old=is_old), row)

    async def _gather(self, owner: int) -> bool:
        """Makes a new directory for the found leaves of `owner`, which has lost both its dinode and its name."""
        entries = await self._entries(owner)
        self._found.leaves.pop(owner, None)
        return await self._new_directory(owner, entries)

    async def _new_directory(self, owner: int, entries: list[FoundName]) -> bool:
        survey, walk, admission = self._survey, self._walk, self._admission
        if not any(admission.has(entry.number) and not survey.is_entered(entry.number) for entry, *_ in entries):
            return False
        places = [owner] * (not await admission.holds_metadata(owner)) + [each.block for each in entries]
        number = next((each for each in places if survey.is_unclaimed(each) and not admission.has(each)), 0)
        if not number:
            return False
        fields = directory_fields(survey.new_formal(), 0o700, number, 0)
        survey.blocks.propose(number, survey.blocks.new_dinode(number, fields))
        survey.rebuilt[number] = f"it has the names that were found of the directory in block {owner}"
        self._searched.add(number)
        await self._orphan(number)
        await walk.run()
        await survey.names_of(number)
        walk.assembled.add(number)
        await walk.visit(await self._parent(number), _row(entries))
        await self._restore_directories([])
        return True

    # --- files -------------------------------------------------------------------------------------------------------

    async def _orphan(self, number: int) -> bool:
        """Enters an inode, and gives it a name in lost+found. Returns False if the inode cannot be read."""
        survey, walk = self._survey, self._walk
        window = await survey.blocks.load_window(number)
        head = fmt.DINODE_HEAD.unpack_from(window, number % CLUSTER * BLOCK + fmt.HEADER_SIZE)
        formal, mode, flags = head[0], head[1], head[12]
        if not survey.claims.is_free(number) or not walk.enter_plain(window, number, formal, mode >> 12):
            try:
                inode = await survey.reader.inode(number)
                await walk.enter(inode, self._admission.has)
            except BlockDamaged as error:
                survey.findings.add_unnamed("inode", number, f"inode {number} has no name, and cannot be read: {error}")
                self._admission.add(number, FREE)
                survey.given_up.add(number)
                return False
            formal, mode, flags = inode.formal, inode.mode, inode.flags
        self.orphans.extend(Name(b"#%d" % number, formal, number, mode >> 12 & 15).pack())
        if mode & SET_ID or flags & fmt.CAPABLE:
            await disarm(self._survey.blocks, number, only_unmarked=False)
        return True

    async def _orphan_files(self, trust: int) -> None:
        admission = self._admission
        for number in self._found.dinodes:
            if admission.trust(number) == trust and not self._survey.is_entered(number):
                await self._orphan(number)

    async def _orphan_unproven(self) -> None:
        """Keeps the uncontested part of each file that a guest may have forged to get the blocks of another."""
        survey = self._survey
        for number in filter(survey.is_unclaimed, self._admission.unproven):
            parts = await survey.reader.parts(number)
            await self._extents.clip(parts, "may be forged by a guest, and has blocks of an older file")
            await self._walk.enter_parts(parts)
            await self._extents.complete_torn()
            await disarm(survey.blocks, number, only_unmarked=False)
            self.orphans.extend(Name(b"#%d" % number, parts.inode.formal, number, REGULAR).pack())

    async def _restore_files(self) -> None:
        await self._extents.complete_torn()
        while self._files:
            await self._restore_file(self._files.pop())
            await self._extents.complete_torn()

    async def _restore_file(self, missing: Missing) -> None:
        survey, walk, entry = self._survey, self._walk, missing.entry
        number = entry.number
        if walk.is_taken(missing.directory, entry):
            return
        if survey.is_entered(number) and await self._is_restored(entry):
            await walk.visit(Parent(missing.directory, 0), bytearray(entry.pack()))
        elif await self._may_restore(missing) and await self._restore(entry, entry.formal, missing.error):
            await walk.keep(missing.directory, entry, entry.type)
        else:
            await self._give_up(missing)

    async def _is_restored(self, entry: Name) -> bool:
        """Returns whether the file of a missing entry has been recovered under another of its names."""
        head = await self._survey.blocks.head(entry.number)
        return bool(head["formal"] == entry.formal and head["mode"] >> 12 == entry.type)

    async def _restore(self, entry: Name, formal: int, error: BlockDamaged) -> bool:
        """Enters a file whose dinode is lost, from an old image or from its extent nodes. `formal` is the formal
        number that it had, or 0 if its name is lost too."""
        survey, number = self._survey, entry.number
        image = await self._old_dinode(entry)
        is_last = image is not None and await self._is_last(entry, image)
        if not is_last and entry.type == REGULAR and await self._rebuild(entry, formal, image, error):
            return True
        if not await self._propose(number, image):
            return False
        parts = await survey.reader.parts(number)
        await self._extents.clip(parts, "is lost, and its old version has blocks that are no longer its own")
        if not is_last or parts.is_torn:
            survey.guess(number, parts.tree.items)
        await self._extents.doubt_if_reused(number)
        await self._walk.enter_parts(parts)
        return True

    async def _is_last(self, entry: Name, image: bytes) -> bool:
        """Returns whether the newest image of a lost dinode is its last version. A repair writes no journal, so only
        the freed nodes of the image show that it has built the tree anew."""
        survey, history, number = self._survey, self._history, entry.number
        newest = history.newest(fmt.DINODE, number, entry.formal)[number]
        if not history.is_last(newest) or not await self._propose(number, image):
            return False
        tree = (await survey.reader.parts(number)).tree
        for at in sorted({*tree.nodes, *(gap.error.number for gap in tree.gaps)}):
            if not survey.is_unclaimed(at) or await self._groups.free_in(at, at + 1):
                return False
        return True

    async def _rebuild(self, entry: Name, formal: int, image: bytes | None, error: BlockDamaged) -> bool:
        survey, number, family = self._survey, entry.number, NO_FAMILY
        fields = {"formal": entry.formal, "mode": S_IFREG | 0o600, "flags": 0, "size": 0}
        if image is not None:
            old = fmt.DINODE_HEAD.read(image, fmt.HEADER_SIZE)
            fields |= {name: old[name] for name in ("uid", "gid", "size")} | {"mode": old["mode"] & ~0o6077}
            family = old["family"], old["family_formal"]
        extents = await self._extents.of_lost(number, (formal, 0) if image is None else stamp_of(image), family)
        if not extents:
            return False
        fields["size"] = self._extents.size_of(extents, fields["size"])
        survey.blocks.propose(number, survey.blocks.new_dinode(number, fields))
        survey.rebuilt[number] = (
            f"it is rebuilt from its extent nodes; check its content, size, owner and permissions: {error}"
        )
        await self._walk.enter_parts(await survey.reader.parts(number))
        survey.give(number, extents, NO_FAMILY)
        return True

    async def _give_up(self, missing: Missing) -> None:
        survey, entry = self._survey, missing.entry
        if not self._walk.is_taken(missing.directory, entry):
            await self._walk.remove(missing.directory, entry, "")
        is_removed = await self._groups.state(entry.number) == FREE
        if missing.is_found and (is_removed or not survey.is_unclaimed(entry.number)):
            return
        survey.given_up.add(entry.number)
        what = "directory" if entry.type == DIRECTORY else "file"
        message = f"this {what} is lost{', or had been removed' * is_removed}: {missing.error}"
        survey.findings.add("inode", entry.number, message, missing.directory, entry.name)

    async def _nameless_losses(self) -> None:
        """Restores or reports the files that have lost both their dinodes and their names."""
        survey, groups = self._survey, self._groups
        numbers = set(self._found.nodes)
        for index in groups.differing():
            numbers.update(filter(survey.is_unclaimed, await groups.recorded_dinodes(index)))
        for number in sorted(numbers - survey.given_up):
            if await groups.state(number) not in (None, DINODE_STATE) or not await self._is_vacant(number):
                continue
            error = BlockDamaged(number, "is no sound dinode")
            with suppress(BlockDamaged):
                if (await survey.blocks.head(number))["flags"] & fmt.SYSTEM:
                    survey.given_up.add(number)
                    continue
            entry = Name(b"#%d" % number, survey.new_formal(), number, REGULAR)
            if await self._restore(entry, 0, error):
                self.orphans.extend(entry.pack())
            elif await groups.state(number) == DINODE_STATE and number not in survey.system_places:
                survey.given_up.add(number)
                survey.findings.add_unnamed("inode", number, f"inode {number} is lost, and so is its name")
