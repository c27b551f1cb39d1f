"""Random system calls on a directory of this machine and on mounts in turn: every result and errno must be the same.

Each call has returned before the next one begins, perhaps on another node. Descriptors stay with the mount they were
opened on, while their files are renamed, replaced and removed through the others. Calls for which the guide lists
differences (docs/reference/posix.md) are left out.
"""

import errno
import os
import random
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, Final, NamedTuple

NAMES: Final = ("a", "b", "c", "d", "d/a", "d/b", "d/e", "d/e/a", "e", "e/a")
SIZES: Final = (10, 5_000, 70_000)
OPEN_FLAGS: Final = (os.O_CREAT, os.O_TRUNC, os.O_CREAT | os.O_EXCL, os.O_APPEND, os.O_NOFOLLOW)
OPEN_MAX: Final = 10


class Pair(NamedTuple):
    """The same file, open here and on a mount."""

    here: int
    there: int


class Differential:
    def __init__(self, reference: Path, mounts: Sequence[Path], seed: int) -> None:
        """`mounts`: the same empty directory as each node sees it."""
        for top in (reference, mounts[0]):
            os.chmod(top, 0o755)  # a group that is passed on would be a difference
        self.rng = random.Random(seed)
        self.reference = reference
        self.mounts = mounts
        self.open_files: list[Pair] = []
        self.done: list[str] = []  # to investigate a failure

    def run(self, calls: int) -> None:
        choices = [self.open, self.open, self.close, self.change_file, self.change_file, self.look_at_file, self.name]
        for _ in range(calls):
            self.rng.choice(choices)()
        for mount in self.mounts:
            assert tree(mount) == tree(self.reference), "\n".join(self.done)
        while self.open_files:
            self.close()

    def same(self, what: str, here: Callable[[], Any], there: Callable[[], Any]) -> tuple[Any, Any]:
        """Both results, if they are no errors; None twice if they are."""
        expected, found = outcome(here), outcome(there)
        told = [result if isinstance(result, str) else "done" for result in (expected, found)]
        self.done = [*self.done[-30:], f"{what}: {told[0]}"]
        assert told[0] == told[1], "\n".join([*self.done, f"but {told[1]}"])
        return (None, None) if isinstance(expected, str) else (expected[0], found[0])

    def equal(self, what: str, here: Callable[[], Any], there: Callable[[], Any]) -> None:
        expected, found = self.same(what, here, there)
        assert expected == found, "\n".join(self.done)

    # --- descriptors -------------------------------------------------------------------------------------------------

    def open(self) -> None:
        if len(self.open_files) >= OPEN_MAX:
            self.close()
        node, name = self.rng.randrange(len(self.mounts)), self.rng.choice(NAMES)
        flags = self.rng.choice((os.O_RDONLY, os.O_WRONLY, os.O_RDWR, os.O_RDWR))
        for flag in OPEN_FLAGS:
            flags |= flag if self.rng.random() < 0.3 else 0
        here, there = self.same(
            f"open {name} {flags:o} on {node}",
            lambda: os.open(self.reference / name, flags, 0o644),
            lambda: os.open(self.mounts[node] / name, flags, 0o644),
        )
        if here is not None:
            self.open_files.append(Pair(here, there))

    def close(self) -> None:
        if self.open_files:
            pair = self.open_files.pop(self.rng.randrange(len(self.open_files)))
            os.close(pair.here)
            os.close(pair.there)

    def with_file(self, calls: dict[str, Callable[[int], Any]]) -> None:
        if self.open_files:
            pair = self.rng.choice(self.open_files)
            what, call = self.rng.choice(sorted(calls.items()))
            self.equal(f"{what} of {pair}", lambda: call(pair.here), lambda: call(pair.there))

    def change_file(self) -> None:
        offset, length = (self.rng.randrange(self.rng.choice(SIZES)) for _ in range(2))
        data = bytes([self.rng.randrange(1, 256)]) * length
        self.with_file(
            {
                f"pwrite {length} at {offset}": lambda fd: os.pwrite(fd, data, offset),
                f"truncate to {offset}": lambda fd: os.ftruncate(fd, offset),
                f"reserve {length + 1} at {offset}": lambda fd: os.posix_fallocate(fd, offset, length + 1),
            }
        )

    def look_at_file(self) -> None:
        self.with_file({"status": lambda fd: status(os.fstat(fd)), "content": lambda fd: os.pread(fd, 1 << 20, 0)})

    # --- names -------------------------------------------------------------------------------------------------------

    def name(self) -> None:
        node, first, second = self.rng.randrange(len(self.mounts)), self.rng.choice(NAMES), self.rng.choice(NAMES)
        calls: dict[str, Callable[[Path], Any]] = {
            "mkdir": lambda top: os.mkdir(top / first),
            "rmdir": lambda top: os.rmdir(top / first),
            "unlink": lambda top: os.unlink(top / first),
            f"rename to {second}": lambda top: os.rename(top / first, top / second),
            f"link as {second}": lambda top: os.link(top / first, top / second, follow_symlinks=False),
            f"symlink to {second}": lambda top: os.symlink(second, top / first),
            "list": lambda top: sorted(os.listdir(top / first)),
            "stat": lambda top: status(os.stat(top / first)),
            "read": lambda top: (top / first).read_bytes(),
        }
        what, call = self.rng.choice(sorted(calls.items()))
        self.equal(f"{what}, {first} on {node}", lambda: call(self.reference), lambda: call(self.mounts[node]))


def outcome(call: Callable[[], Any]) -> str | tuple[Any]:
    """The result, or the name of the error."""
    try:
        return (call(),)
    except OSError as error:
        return errno.errorcode[error.errno or 0]


def status(found: os.stat_result) -> tuple[int, ...]:
    directory = found.st_mode & 0o040000
    return found.st_mode, found.st_nlink, found.st_uid, found.st_gid, 0 if directory else found.st_size


def tree(top: Path) -> dict[str, Any]:
    """Everything below a directory: status, and content or target."""
    found: dict[str, Any] = {}
    for path in sorted(top.rglob("*")):
        content = os.readlink(path) if path.is_symlink() else path.read_bytes() if path.is_file() else ""
        found[str(path.relative_to(top))] = (status(path.lstat()), content)
    return found
