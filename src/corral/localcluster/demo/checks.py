"""The promises of the demo, and the checks that compare acknowledgements with the content of files."""

import itertools
import os
import re
import shutil
import struct
import sysconfig
from collections.abc import Mapping
from pathlib import Path
from typing import Final, NamedTuple, final

FILES_MIN: Final = 1_000
BYTES_MIN: Final = 40 << 20
FILLER_SIZE: Final = 256 << 10
QUICK_PACKAGES: Final = ("email", "importlib", "json")
NOWHERE: Final = "a-link-to-nothing"
RECORD: Final = re.compile(rb"(n\d+l) (\d+) (x*)\n")
PART: Final = re.compile(rb"(n\d*l?)(?: \d*(?: x*)?)?(?=n|\Z)")


class Failed(Exception):
    """A promise of the demo was broken; the message names it."""


class Tree(NamedTuple):
    files: int
    directories: int
    size: int


def measure(root: Path) -> Tree:
    files = directories = size = 0
    for path, names, leaves in os.walk(root):
        directories += len(names)
        for leaf in leaves:
            status = os.lstat(os.path.join(path, leaf))
            files += 1
            size += status.st_size
    return Tree(files, directories, size)


def make_source(target: Path, *, quick: bool) -> Tree:
    """Copies the standard library of this Python with its byte code, and adds generated files until the promised size
    is reached. `quick`: copies only a few packages. The tree always has one symbolic link to a missing file."""
    library = Path(sysconfig.get_paths()["stdlib"])
    if quick:
        for package in QUICK_PACKAGES:
            shutil.copytree(library / package, target / package, symlinks=True)
        (target / NOWHERE).symlink_to("/nothing/is/here")
        return measure(target)
    skipped = shutil.ignore_patterns("site-packages", "test", "tests", "idlelib", "config-*", "*.a", "*.so")
    shutil.copytree(library, target, symlinks=True, ignore=skipped)
    (target / NOWHERE).symlink_to("/nothing/is/here")
    found = measure(target)
    number = 0
    while found.files + number < FILES_MIN or found.size + number * FILLER_SIZE < BYTES_MIN:
        directory = target / "generated" / f"{number // 64:03d}"
        directory.mkdir(parents=True, exist_ok=True)
        seed = struct.pack("<Q", number) * (FILLER_SIZE // 8)
        (directory / f"{number:05d}.bin").write_bytes(seed)
        number += 1
    return measure(target)


@final
class Acknowledged:
    """The changes that were acknowledged to writers as durable."""

    def __init__(self) -> None:
        self.counters: dict[int, int] = {}  # counter -> highest value acknowledged
        self.increments: dict[int, int] = {}  # counter -> acknowledgements
        self.records: dict[str, int] = {}  # writer -> records acknowledged
        self.stopped: dict[str, str] = {}
        self.at: dict[str, list[int]] = {}  # writer -> the time of each of its acknowledgements, CLOCK_BOOTTIME

    def take(self, writer: str, line: str) -> None:
        """Handles one line of a writer's output."""
        words = line.split()
        if words[:1] in (["counter"], ["record"]):
            self.at.setdefault(writer, []).append(int(words[3]))
        if words[:1] == ["counter"]:
            number, value = int(words[1]), int(words[2])
            self.counters[number] = max(value, self.counters.get(number, 0))
            self.increments[number] = self.increments.get(number, 0) + 1
        elif words[:1] == ["record"]:
            self.records[writer] = max(int(words[2]), self.records.get(writer, 0))
        elif words[:1] == ["stopped"]:
            self.stopped[writer] = " ".join(words[1:-1])

    def longest_pause(self, writers: list[str], after: int) -> tuple[int, int]:
        """The longest time without an acknowledgement for one of these writers that ended after `after`: (its end, its
        length) in nanoseconds; (0, 0) if there was no acknowledgement after it."""
        worst = (0, 0)
        for writer in writers:
            times = self.at.get(writer, [])
            for before, now in itertools.pairwise(times):
                if now > after and now - before > worst[1]:
                    worst = (now, now - before)
        return worst

    def check_counters(self, directory: Path, in_flight: int) -> str:
        """Each counter has at least the number of acknowledged increments, and at most that number plus the increments
        that could be in flight. A lost or doubled increment shows as a value below the acknowledgements; two
        simultaneous lock holders show as an increment seen twice."""
        for number, count in sorted(self.increments.items()):
            (value,) = struct.unpack("<Q", (directory / f"counter{number}").read_bytes()[:8])
            if value < count or value < self.counters[number]:
                raise Failed(f"counter {number} is {value}, but {max(count, self.counters[number])} were acknowledged")
            if value > count + in_flight:
                raise Failed(f"counter {number} is {value}, but only {count} (and {in_flight} in flight) were written")
        return f"{sum(self.increments.values())} increments"

    def check_log(self, path: Path) -> str:
        """Every acknowledged record is in the log once and complete, and the records of each writer are in order. The
        log may have the first part of a record that was never acknowledged, because the node of its writer died during
        the write."""
        for record in check_records(path.read_bytes(), RECORD, PART, self.records):
            if len(record[3]) != int(record[2]) % 90:
                raise Failed(f"the log has a damaged record: {record[0][:60]!r}")
        return f"{sum(self.records.values())} records"


def check_records(
    content: bytes, whole: re.Pattern[bytes], part: re.Pattern[bytes], acknowledged: Mapping[str, int]
) -> list[re.Match[bytes]]:
    """The complete records of a log (groups: writer, number). Raises Failed unless every acknowledged record is there
    once and the records of each writer are in order. A writer whose node died may leave the first part of one record
    without acknowledgement (group: as much of its name as is there), because a write across two blocks is two steps."""
    records: list[re.Match[bytes]] = []
    seen: dict[str, int] = {}
    parts: set[bytes] = set()
    at = 0
    while at < len(content):
        found = whole.match(content, at) or part.match(content, at)
        if found is None or found[1] in parts:
            raise Failed(f"the log has a damaged record at byte {at}: {content[at : at + 80]!r}")
        at = found.end()
        if found.re is part:
            parts.add(found[1])
            continue
        name, number = found[1].decode(), int(found[2])
        if number != seen.get(name, 0) + 1:
            raise Failed(f"the log has record {number} of {name} after {seen.get(name, 0)}")
        seen[name] = number
        records.append(found)
    for name, number in sorted(acknowledged.items()):
        if seen.get(name, 0) < number:
            raise Failed(f"{number} records of {name} were acknowledged, the log has {seen.get(name, 0)}")
    return records
