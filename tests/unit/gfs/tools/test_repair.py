"""The promises of a repair: under random damage, when it is interrupted, and against what must not come back."""

from asyncio import CancelledError
from errno import EBUSY, EINVAL, EIO, ENOSPC
from io import BufferedRandom, BytesIO
from random import Random

import pytest

from corral.api.gfs import FALLOC_KEEP_SIZE, Changes
from corral.gfs.disk import format as fmt
from corral.gfs.disk.superblock import MountRefused
from corral.gfs.tools import mkfs
from corral.gfs.tools.disguise import Disguise
from corral.gfs.tools.fsck import apply, blocks, check, findings, scan, undo, verify
from corral.gfs.tools.fsck.claims import Claims
from corral.gfs.tools.fsck.groups import Groups
from corral.gfs.tools.fsck.locate import Choice
from corral.gfs.tools.fsck.names import REGULAR, Name
from tests.support.engines.gfs.crash import crash_image
from tests.support.gfs import wrecks
from tests.support.gfs.aged import SUPERUSER, aged, contents, fallocate, fill
from tests.support.gfs.mounted import Mounted, fails, on_sparse_disk
from tests.support.gfs.world import BLOCK
from tests.support.gfs.wrecks import Wreck, opened
from tests.support.plants.beside import caught_by


def place(number: int) -> slice:
    return slice(number * BLOCK, (number + 1) * BLOCK)


def number_of(m: Mounted, path: str) -> int:
    return m.volume.kernel.number_of(m.ino(path))


def repair(m: Mounted, **options) -> check.Report:
    return m.run(check.check(m.world, m.disk, repair=True, **options))


@pytest.mark.slow
@pytest.mark.parametrize("seed", [1, 4, pytest.param(6, marks=pytest.mark.interpreted), 8, 13, 33, 1015])
def test_random_damage(seed: int) -> None:
    """Seed 6 parks extents, which needs a patch of compiled code."""
    wrecks.run(seed)


@pytest.mark.slow
@pytest.mark.parametrize(
    "seed",
    [
        pytest.param(500002009, id="only a copy of an earlier filesystem is left"),
        pytest.param(500271009, id="only the superblock of an earlier filesystem is left"),
        pytest.param(500258009, id="the only superblock predates a grow"),
        pytest.param(500081009, id="all superblocks are lost, and the header of the first grown group"),
        pytest.param(500591009, id="all superblocks are lost, and most of a journal's files"),
        pytest.param(500635006, id="a replay writes into a hole of the device"),
        pytest.param(600291009, id="the write of an index node is lost"),
        pytest.param(600084002, id="a file of an earlier filesystem has the place and the number of a directory"),
        pytest.param(500257008, id="an inode has the highest epoch of quotas"),
        pytest.param(114679477009, id="only the rindex shows the size before a grow"),
        pytest.param(284187523239, id="a few found commits are all that is left of the journals"),
    ],
)
def test_rare_damage(seed: int) -> None:
    wrecks.hunt(aged(seed // 1000), seed)


@pytest.mark.slow
def test_a_dump_keeps_attributes_that_contradict_their_dinode() -> None:
    wrecks.hunt(wrecks.disk_of(849174678), 849174678008)


@pytest.mark.slow
def test_a_node_of_a_removed_file_in_a_damaged_journal_takes_no_name_from_a_later_file() -> None:
    wrecks.hunt(wrecks.disk_of(454150881), 454150881008)


@pytest.mark.slow
def test_an_old_name_restores_no_file_whose_dinode_a_later_one_has_used() -> None:
    wrecks.hunt(wrecks.disk_of(516225302), 516225302001)


@pytest.mark.slow
@pytest.mark.parametrize(
    "seed",
    [
        pytest.param(173902458007, id="an outdated bitmap has the real leaves as free"),
        pytest.param(173902434004, id="freed leaves behind the end use up the count"),
        pytest.param(200114020, id="a leaf that moved to another index node makes the count right"),
        pytest.param(100058023, id="an outdated index node hides a leaf beside a lost one"),
        pytest.param(100154006, id="an outdated index node leads to the freed version of a leaf"),
        pytest.param(300146006, id="freed index nodes use up the count"),
        pytest.param(65361994006, id="an old image from a damaged journal makes the count right"),
        pytest.param(145203962002, id="a leaf behind the end fits the count better than the real one"),
        pytest.param(666529602005, id="freed index nodes make the count seem right"),
        pytest.param(100034001, id="an index node has its former content as a leaf"),
        pytest.param(798597314006, id="an outdated index node hides a leaf, and the search adds none"),
    ],
)
def test_a_wrong_choice_of_leaves_loses_no_data(seed: int) -> None:
    wrecks.hunt(wrecks.disk_of(seed // 1000), seed)


@pytest.mark.slow
def test_the_root_of_an_earlier_filesystem_names_no_file() -> None:
    wreck = Wreck(wrecks.disk_of(107), Random(1))
    wreck.damage("former", next(iter(wreck.old.model.directories)))
    assert "root" in {each.code for each in wrecks.repair(wreck, thoroughly=False)[1].findings}


def damaged() -> Mounted:
    """Returns a filesystem that has crashed and lost a directory, a header of a group and a leaf of an image."""
    m = Mounted(4096, journal_blocks=64)
    m.mkdir("d")
    for index in range(5):
        m.write(f"d/file{index}", b"%d" % index * 9000)
    for block in range(0, 340, 2):
        m.write("image", b"i" * BLOCK, block * BLOCK)
    lost = [number_of(m, "d"), m.volume.inodes.known(m.ino("image")).extents.root.children[0].number]
    lost.append(m.volume.rgrp_of(number_of(m, "d/file0")).number)
    m.remount()
    for index in range(30):  # The journal forgets the blocks above.
        m.write("late", b"%d" % index)
        m.sync()
    m.world.abandon()
    for number in lost:
        m.ruin(number)
    return opened(m.disk.content)


def files_in(m: Mounted) -> set[bytes]:
    m.mount()
    found = {content for _, content in contents(m).values() if content}
    m.unmount_clean()
    return found


def test_a_repair_brings_back_what_is_intact() -> None:
    m = damaged()
    report = repair(m)
    assert report.repaired
    assert [(each.path, each.lost) for each in report.findings if each.lost] == [("/image", (0, 336 * BLOCK))]
    assert files_in(m) >= {b"29", *(b"%d" % index * 9000 for index in range(5))}


@pytest.mark.slow
@pytest.mark.parametrize("has_file", [True, False])
def test_a_power_failure_at_each_write_of_a_repair_loses_nothing_more(has_file: bool) -> None:
    """With the undo file, the next repair reports the losses again, and its undo leads back to the first state."""
    m, file = damaged(), check.MemoryUndo()
    before, log = bytes(m.disk.content), []
    m.disk.log = log
    losses = {(each.path, each.lost) for each in repair(m, undo=file).findings if each.lost}
    m.disk.log = None
    expected, saved = files_in(m), file.file.getvalue()
    for cut in range(3, len(log) - 1):
        again = opened(crash_image(bytearray(before), log, cut, Random(cut)))
        file.file = BytesIO(saved if has_file else b"")
        if again.disk.content[place(fmt.SUPERBLOCK_AT)] != m.disk.content[place(fmt.SUPERBLOCK_AT)]:
            with pytest.raises(MountRefused, match="fsck --repair"):
                again.mount()
        is_resumed = has_file and undo.ticket_in(bytes(again.disk.content[place(fmt.SUPERBLOCK_AT)]))
        report = repair(again, undo=file)
        assert report.repaired
        if is_resumed:
            assert {(each.path, each.lost) for each in report.findings if each.lost} == losses, "GFS-104"
            undone = opened(again.disk.content)
            undone.run(check.undo_repair(undone.world, undone.disk, file.file))
            assert undone.disk.content == before, "GFS-101"
        assert files_in(again) == expected, "GFS-103"


@pytest.mark.slow
def test_a_power_failure_at_each_write_of_an_undo_lets_it_be_repeated() -> None:
    m, file = damaged(), check.MemoryUndo()
    before = bytes(m.disk.content)
    repair(m, undo=file)
    repaired, log = bytearray(m.disk.content), []
    m.disk.log = log
    m.run(check.undo_repair(m.world, m.disk, file.file))
    for cut in range(len(log) + 1):
        again = opened(crash_image(repaired, log, cut, Random(cut)))
        again.run(check.undo_repair(again.world, again.disk, file.file))
        assert again.disk.content == before, "GFS-102"


def test_an_undo_is_refused_after_a_mount_and_on_another_disk() -> None:
    m, file = damaged(), check.MemoryUndo()
    repair(m, undo=file)
    for torn in (b"", b"words", file.file.getvalue()[:-1]):
        with fails(EINVAL):
            m.run(check.undo_repair(m.world, m.disk, BytesIO(torn)))
    m.mount(slot=1)
    m.world.abandon()
    for each in (m, Mounted(4096)):
        before = bytes(each.disk.content)
        with fails(EBUSY):
            each.run(check.undo_repair(each.world, each.disk, file.file))
        assert each.disk.content == before, "GFS-102"


@pytest.mark.parametrize("room", [0, 300, 1500])
def test_a_full_disk_below_the_undo_file_leaves_the_device_as_it_was(room: int) -> None:
    class Full(BytesIO):
        def write(self, content):
            if self.tell() + len(content) > room:
                raise OSError(ENOSPC, "No space left on device")
            return super().write(content)

    class FullUndo(check.MemoryUndo):
        def open(self, ticket, *, resume):
            self.file = BufferedRandom(Full())
            return self.file

        def sync(self):
            self.file.flush()

        def remove(self):
            self.file.raw.close()

    m = damaged()
    before = bytes(m.disk.content)
    with fails(ENOSPC):
        repair(m, undo=FullUndo())
    assert m.disk.content == before, "GFS-101"


@pytest.mark.parametrize("last", ["unclaimed blocks", "writing"])
def test_a_cancelled_repair_leaves_the_device_as_it_was(last: str) -> None:
    m = damaged()
    before = bytes(m.disk.content)

    def progress(stage: str, done: int, _total: int) -> None:
        if stage == last and (done or last != "writing"):
            raise CancelledError

    async def cancelled() -> None:
        with pytest.raises(CancelledError):
            await check.check(m.world, m.disk, repair=True, progress=progress)

    m.run(cancelled())
    assert m.disk.content == before, "GFS-147"


def test_a_failed_second_attempt_removes_the_mark_from_a_block_that_was_unreadable() -> None:
    def end_with(error: BaseException) -> None:
        def progress(stage: str, *_: int) -> None:
            if stage == "directories":
                raise error

        with pytest.raises(type(error)):
            repair(m, undo=file, progress=progress)

    m, file = opened(Mounted(4096).disk.content, {fmt.SUPERBLOCK_AT}), check.MemoryUndo()
    end_with(GeneratorExit())  # This leaves the mark, as a kill does.
    end_with(CancelledError())
    assert not undo.ticket_in(bytes(m.disk.content[place(fmt.SUPERBLOCK_AT)])), "GFS-147"


@pytest.mark.parametrize("start", [63 * 512, 1 << 20, 3 << 20])
def test_a_filesystem_behind_a_lost_partition_table_is_shown(start: int) -> None:
    with pytest.raises(MountRefused, match=f"c:n, .* begins at byte {start}, and has {4096 * BLOCK} bytes"):
        opened(bytes(start) + Mounted(4096).disk.content + bytes(-start % BLOCK)).check()


def test_the_name_is_asked_for_before_a_long_search() -> None:
    m = on_sparse_disk(5 << 20)
    m.run(m.fs.destroy())
    for number in (fmt.SUPERBLOCK_AT, m.volume.superblock.copy_1, m.volume.superblock.copy_2):
        m.run(m.disk.discard(number * BLOCK, BLOCK))
    with pytest.raises(MountRefused, match=r"in the usual places.* --table"):
        m.check()


def test_only_the_groups_in_doubt_are_searched() -> None:
    m, searched = Mounted(8192), set()
    m.write("image", b"i" * 9 * BLOCK)
    lost = [number_of(m, "image"), m.volume.rgrps.entry(6)[0]]
    m.run(m.fs.destroy())
    for number in lost:
        m.ruin(number)
    assert repair(m, progress=lambda stage, _, total: searched.add((stage, total))).repaired
    assert dict(searched)["unclaimed blocks"] == 1024 + 1 + 9


def test_a_device_that_fails_as_a_whole_is_not_taken_for_damage() -> None:
    m = damaged()
    before = bytes(m.disk.content)

    def progress(stage: str, *_: int) -> None:
        m.disk.bad.update(range(4096 * (stage == "directories")))

    with fails(EIO):
        repair(m, progress=progress)
    m.disk.content[place(fmt.SUPERBLOCK_AT)] = before[place(fmt.SUPERBLOCK_AT)]
    assert m.disk.content == before


@pytest.mark.interpreted
def test_a_repair_whose_result_is_not_sound_writes_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    async def forget(_groups: Groups) -> list[int]:
        return []

    monkeypatch.setattr(Groups, "rewrite", forget)
    m = damaged()
    before = bytes(m.disk.content)
    report = repair(m)
    assert m.disk.content == before, "GFS-100"
    assert not any(each.repaired for each in report.findings)
    assert "unrepairable" in {each.code for each in report.findings}


def test_a_full_filesystem_takes_the_room_for_lost_and_found_from_a_journal() -> None:
    m = Mounted(4096)
    for index in range(20):
        m.write(f"file{index}", b"%d" % index)
    fill(m, "ballast")
    m.run(m.fs.destroy())
    m.ruin(m.volume.superblock.root)
    assert any("journal 1 keeps only" in each.message for each in repair(m).findings)
    assert files_in(m) >= {b"%d" % index for index in range(20)}
    m.mount(slot=1)
    m.unmount_clean()


def test_the_middle_superblock_is_found_on_a_device_that_has_grown() -> None:
    m = Mounted(4096)
    m.write("file", b"content")
    m.run(m.fs.destroy())
    m.disk.content[: 17 * BLOCK] = bytes(1024) + b"another filesystem".ljust(17 * BLOCK - 1024)
    m.disk.content[-BLOCK:] = bytes(1001 * BLOCK)
    assert {"superblock", "overwritten"} <= {each.code for each in repair(m).findings}
    assert b"another filesystem" not in m.disk.content
    assert files_in(m) == {b"content"}


@pytest.mark.slow
@pytest.mark.parametrize("lost", [17, 1100])
def test_a_superblock_is_rebuilt_from_the_groups(lost: int) -> None:
    """With the first group, everything is gone that shows the time of mkfs and the uuid."""
    m = Mounted(8192)
    m.mkdir("a")
    fill(m, "ballast")
    m.disk.content += bytes(1000 * BLOCK)
    m.run(m.fs.grow())
    m.mkdir("d")
    m.write("d/file", b"content" * 1000)
    old = m.volume.superblock
    m.run(m.fs.destroy())
    m.disk.content[: lost * BLOCK] = bytes(lost * BLOCK)
    for number in (old.copy_1, old.copy_2):
        m.ruin(number)
    with pytest.raises(MountRefused, match="--table CLUSTER:NAME"):
        m.check()
    assert repair(m, choice=Choice(table="c:n")).repaired
    assert b"content" * 1000 in files_in(m)
    new = m.volume.superblock
    assert (new.fsid, new.blocks, new.made_blocks, new.table) == (old.fsid, old.blocks, old.made_blocks, "c:n")
    assert lost > 17 or new.marked(fmt.LABELED | fmt.MAY_PARK) == old


@pytest.mark.parametrize("bitmaps", [1, 4])
def test_the_header_of_the_short_last_group_is_enough_to_rebuild_a_superblock(bitmaps: int) -> None:
    m = Mounted(4096, bitmaps=bitmaps)
    m.write("file", b"content" * 1000)
    old, headers = m.volume.superblock, [each.number for each in m.volume.rgrps]
    m.run(m.fs.destroy())
    for number in (fmt.SUPERBLOCK_AT, old.copy_1, old.copy_2, *headers[:-1]):
        m.ruin(number)
    assert repair(m, choice=Choice(table="c:n")).repaired
    assert files_in(m) == {b"content" * 1000}
    assert m.volume.superblock.marked(fmt.LABELED | fmt.MAY_PARK) == old


@pytest.mark.parametrize(("blocks", "bitmaps", "has_images"), [(4096, 1, False), (4096, 2, False), (4500, 2, True)])
def test_a_rebuilt_superblock_keeps_the_grown_groups_that_have_lost_their_headers(
    blocks: int, bitmaps: int, has_images: bool
) -> None:
    m = Mounted(blocks, bitmaps=bitmaps)
    m.touch("ballast")
    fallocate(m, "ballast", 0, m.run(m.fs.statfs()).blocks_free - 50, FALLOC_KEEP_SIZE)
    m.disk.content += bytes(600 * BLOCK)
    m.run(m.fs.grow())
    m.write("file", content := b"content" * 200_000)
    old = m.volume.superblock
    m.run(m.fs.destroy())
    for number in (fmt.SUPERBLOCK_AT, old.copy_1, old.copy_2, *(entry[0] for entry in old.grown)):
        if has_images:
            m.disk.content[number * BLOCK : (number + 1) * BLOCK] = fmt.ZERO_BLOCK
        else:
            m.ruin(number)
    assert repair(m, choice=Choice(table="c:n")).repaired
    assert content in files_in(m), "GFS-106"
    assert [*m.volume.superblock.grown] == [*old.grown]


def test_the_operator_chooses_between_the_superblocks_of_two_filesystems() -> None:
    m = Mounted(4096)
    m.run(m.fs.destroy())
    former = bytes(m.disk.content[place(fmt.SUPERBLOCK_AT)])
    m.run(mkfs.format(m.world, m.disk, cluster="c", name="later", journals=2, journal_blocks=256, rgrp_blocks=1024))
    m.mount()
    m.write("file", b"content")
    m.run(m.fs.destroy())
    m.disk.content[place(fmt.SUPERBLOCK_AT)] = former
    m.ruin(m.volume.superblock.master)
    with pytest.raises(MountRefused, match=r"block 16: c:n, made on .* block 4095: c:later, .* --superblock BLOCK"):
        m.check()
    assert repair(m, choice=Choice(4095)).repaired
    assert files_in(m) == {b"content"}


@pytest.mark.parametrize("image_is_lost", [False, True])
def test_what_a_guest_has_forged_gets_no_name_no_privilege_and_no_block_of_a_file(image_is_lost: bool) -> None:
    """The guest knows where its image lies, but not the fsid. It forges a leaf of the root directory, a program with
    the setuid bit, and a file with the blocks of another one."""
    m = Mounted(4096)
    m.write("secret", b"s" * 9000)
    m.write("image", bytes(3 * BLOCK))
    m.sync()
    secret, first = (m.volume.inodes.known(m.ino(name)).extents.root.places[0] for name in ("secret", "image"))
    empty = dict.fromkeys(fmt.DINODE_HEAD.names(), 0) | {"nlink": 1, "btime_ns": 1 << 62, "ctime_ns": 1 << 62}
    forged = [bytearray(BLOCK) for _ in range(3)]
    program = {"formal": 77, "mode": 0o104755, "flags": fmt.STUFFED, "blocks": 1}
    thief = {"formal": 78, "mode": 0o100644, "size": BLOCK, "items": 1, "blocks": 2}
    for block, fields in zip(forged, (program, thief), strict=False):
        fmt.DINODE_HEAD.pack_into(block, fmt.HEADER_SIZE, *(empty | fields).values())
    fmt.EXTENT.pack_into(forged[1], fmt.PAYLOAD_AT, 0, secret, 1, 0)
    entry = Name(b"sudo", 77, first, REGULAR).pack()
    fmt.LEAF_HEAD.pack_into(forged[2], fmt.HEADER_SIZE, 0, len(entry), 1, 0, m.volume.root)
    forged[2][fmt.LEAF_AT : fmt.LEAF_AT + len(entry)] = entry
    kinds = (fmt.DINODE, fmt.DINODE, fmt.LEAF)
    content = b"".join(fmt.seal(forged[at], kind, first + at, 1) for at, kind in enumerate(kinds))
    m.write("image", content)
    lost = [m.volume.rgrp_of(first).number, m.volume.system[b"statfs"][1], *[number_of(m, "image")] * image_is_lost]
    m.run(m.fs.destroy())
    for number in lost:
        m.ruin(number)
    assert repair(m).repaired
    m.mount()
    found = contents(m)
    assert found["/secret"][1] == b"s" * 9000
    assert sorted(m.ls("/")) == (["lost+found", "secret"] if image_is_lost else ["image", "secret"])
    assert image_is_lost or found["/image"][1] == content
    assert [path for path, (_, each) in found.items() if each and each.startswith(b"s")] == ["/secret"]
    assert not any(m.stat(path).mode & 0o6000 for path in found)
    m.unmount_clean()


def test_removed_files_and_those_of_a_former_filesystem_stay_away() -> None:
    m = Mounted(4096)
    for index in range(70):
        m.write(f"former{index}", b"former")
    m.run(m.fs.destroy())
    m.run(mkfs.format(m.world, m.disk, cluster="c", name="n", journals=2, journal_blocks=256, rgrp_blocks=1024))
    m.mount()
    m.mkdir("d")
    for name in ("d/kept", "d/removed"):
        m.write(name, name.encode())
    m.run(m.fs.setattr(m.ino("d/kept"), Changes(mode=0o4755), None, SUPERUSER))
    directory = number_of(m, "d")
    m.remount()
    m.rm("d/removed")
    m.run(m.fs.destroy())
    m.ruin(directory)
    repair(m)
    m.mount()
    (name,) = m.ls("lost+found")
    assert (m.read(f"lost+found/{name}"), m.stat(f"lost+found/{name}").mode) == (b"d/kept", 0o100755)
    m.run(m.fs.destroy())
    for rgrp in m.volume.rgrps:
        m.ruin(rgrp.number)
    m.ruin(m.volume.superblock.root)
    repair(m)
    assert b"former" not in files_in(m)


def test_claims_that_wait_for_their_bitmaps_are_entered_and_contested() -> None:
    size = fmt.RGRP_BITMAPS_MAX * fmt.RGRP_BLOCKS_MAX
    groups = [(at, at + fmt.RGRP_BITMAPS_MAX, size) for at in range(0, 70 << 20, 1 << 20)]  # Only 64 stay unpacked.
    claims = Claims(groups)
    for offset in (0, 20, 3):
        for _, first, _ in groups:
            claims.claim(first + offset, 5)
    for _, first, _ in groups:
        assert [at for at in range(30) if claims.state(first + at)] == [*range(8), *range(20, 25)]
    assert sorted(claims.contested) == [(first + 3, first + 5) for _, first, _ in groups]


def test_every_flipped_bit_is_corrected() -> None:
    image = fmt.seal(bytearray(Random(1).randbytes(BLOCK)), fmt.LEAF, 77, 5, 9)
    for bit in [*range(300), *Random(2).sample(range(8 * BLOCK), 300)]:
        flipped = (int.from_bytes(image, "little") ^ 1 << bit).to_bytes(BLOCK, "little")
        assert blocks.corrected(flipped) == image
        assert blocks.corrected(flipped[:-1] + bytes([flipped[-1] ^ 0x81])) in (None, image)


def test_a_disguised_name_has_the_length_and_the_hash_of_the_name() -> None:
    disguise = Disguise(b"key", keeps_names=False)
    for length in (5, 6, 40, 255):
        name = b"n" * length
        other = disguise.name(name)
        assert (len(other), fmt.name_hash(other)) == (length, fmt.name_hash(name))
        assert other != name


# --- planted bugs -----------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_a_dump_has_the_same_findings_and_no_data() -> None:
    wreck = Wreck(aged(1), Random(1))
    wreck.damage("zeros", min(wreck.old.model.directories))
    wrecks.repair(wreck, thoroughly=True)


@caught_by("GFS-100", test_a_repair_whose_result_is_not_sound_writes_nothing)
def test_plant_the_result_is_not_verified(patch: pytest.MonkeyPatch) -> None:
    async def prepare(self: verify.Repair) -> None:
        await self._pass(await self._first_replay(), 0, "", is_first=True)

    patch.setattr(verify.Repair, "prepare", prepare)


@caught_by("GFS-101", lambda: test_a_power_failure_at_each_write_of_a_repair_loses_nothing_more(True))
def test_plant_replayed_blocks_are_not_saved(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(apply, "_changed", lambda repair: repair.repaired.numbers())


@caught_by("GFS-102", test_an_undo_is_refused_after_a_mount_and_on_another_disk)
def test_plant_an_undo_ignores_the_journals(patch: pytest.MonkeyPatch) -> None:
    async def none(*_: object) -> list[object]:
        return []

    patch.setattr(undo, "read_headers", none)


@caught_by("GFS-103", lambda: wrecks.run(1))
def test_plant_data_is_not_claimed(patch: pytest.MonkeyPatch) -> None:
    claim = Claims.claim
    patch.setattr(Claims, "claim", lambda self, number, count=1, state=fmt.USED: claim(self, number, 1, state))


@caught_by("GFS-104", test_a_repair_brings_back_what_is_intact)
def test_plant_a_lost_range_is_not_reported(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(findings.Findings, "lose", lambda *_: None)


@caught_by("GFS-105", test_a_dump_has_the_same_findings_and_no_data)
def test_plant_small_files_stay_in_a_dump(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Disguise, "_payload", lambda _self, block: block[fmt.PAYLOAD_AT :])


@caught_by("GFS-147", lambda: test_a_cancelled_repair_leaves_the_device_as_it_was("writing"))
def test_plant_only_the_mark_is_taken_back(patch: pytest.MonkeyPatch) -> None:
    take_back = check._Run._take_back
    patch.setattr(check._Run, "_take_back", lambda self, _undo, *rest: take_back(self, None, *rest))


@caught_by("GFS-106", test_a_repair_brings_back_what_is_intact)
def test_plant_the_scan_finds_nothing(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(scan.Found, "add", lambda *_: None)
