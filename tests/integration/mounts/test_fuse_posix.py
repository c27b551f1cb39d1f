"""POSIX through the real kernel: every request of the protocol, on the newest protocol, on older ones, and with caches.

The server is another process. These tests check the FUSE layer, so the filesystem behind it is the one in memory; the
same walk through a real gfs, alone on its image and checked by fsck afterwards, tests both together.
"""

import ctypes
import errno
import fcntl
import mmap
import os
import stat
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from corral.base.errors import ClusterError
from corral.fuse.ioctl import journals
from corral.real import syscalls
from tests.integration.differential import Differential
from tests.integration.fuse_support import Server, mountpoint_in
from tests.support.forms import sized

pytestmark = pytest.mark.fuse

GFS = "a real gfs"
VARIANTS = {
    "newest": (),
    "newest, cached": ("--cache",),
    "7.36, cached": ("--minor", "36", "--cache"),
    "7.31": ("--minor", "31"),  # Linux 5.4
    GFS: (),
}


@pytest.fixture(scope="module", params=list(VARIANTS))
def server(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Server]:
    directory = tmp_path_factory.mktemp("fuse")
    options = VARIANTS[request.param]
    for mountpoint in mountpoint_in(directory):
        if request.param == GFS:
            server = Server(mountpoint, "--image", str(directory / "image"), serves="gfs")
        else:
            server = Server(mountpoint, *options)
        yield server
        statistics = server.unmount()
        assert statistics["malformed"] == 0
        assert statistics["undone"] == 0
        assert statistics["forgets_excessive"] == 0
        assert statistics.get("findings", []) == []
        assert statistics["minor"] == int(options[1]) if "--minor" in options else True


@pytest.fixture
def is_gfs(request: pytest.FixtureRequest) -> bool:
    """Only the real filesystem has whiteouts and extended attributes."""
    return request.node.callspec.params["server"] == GFS


@pytest.fixture
def here(server: Server, request: pytest.FixtureRequest) -> Path:
    """A directory of the mount for this test."""
    path = server.mountpoint / str(request.node.originalname)
    path.mkdir(exist_ok=True)
    return path


def raises(number: int) -> pytest.RaisesExc[OSError]:
    return pytest.raises(OSError, check=lambda error: error.errno == number)


def test_what_is_written_is_read(here: Path) -> None:
    content = os.urandom(3 * (1 << 20) + 17)
    (here / "file").write_bytes(content)
    assert (here / "file").read_bytes() == content
    with open(here / "file", "rb") as file:
        file.seek(1 << 20)
        assert file.read(100) == content[1 << 20 : (1 << 20) + 100]


def test_direct_io_with_aligned_and_unaligned_buffers(here: Path) -> None:
    aligned = mmap.mmap(-1, 1 << 20)
    aligned[:] = os.urandom(1 << 20)
    fd = os.open(here / "file", os.O_RDWR | os.O_CREAT | os.O_DIRECT)
    try:
        assert os.pwrite(fd, aligned, 0) == 1 << 20
        assert os.pwrite(fd, memoryview(aligned)[5:9000], 4096) == 8995
        assert os.pread(fd, 1 << 20, 0) == aligned[:4096] + aligned[5:9000] + aligned[13091:]
    finally:
        os.close(fd)


def test_stat_returns_the_attributes_that_were_set(here: Path) -> None:
    path = here / "file"
    path.write_bytes(b"x" * 1000)
    os.chmod(path, 0o640)
    owner = (12, 34) if os.geteuid() == 0 else (os.geteuid(), os.getegid())
    os.chown(path, *owner)
    os.utime(path, ns=(1_000_000_001, -1_000_000_001))
    status = os.stat(path)
    assert stat.filemode(status.st_mode) == "-rw-r-----"
    assert (status.st_uid, status.st_gid, status.st_size, status.st_nlink) == (*owner, 1000, 1)
    assert (status.st_atime_ns, status.st_mtime_ns) == (1_000_000_001, -1_000_000_001)
    assert status.st_blocks * 512 >= 1000


def test_utime_now_and_omit(here: Path) -> None:
    path = here / "file"
    path.touch()
    os.utime(path, ns=(5, 6))
    with open(path, "rb+") as file:
        os.utime(file.fileno())
    assert abs(os.stat(path).st_mtime - os.stat(here).st_mtime) < 60


def test_umask_and_creation_mode(here: Path) -> None:
    old = os.umask(0o027)
    try:
        os.close(os.open(here / "file", os.O_CREAT | os.O_WRONLY, 0o666))
        (here / "dir").mkdir(0o777)
        os.mkfifo(here / "fifo", 0o666)
    finally:
        os.umask(old)
    modes = {name: stat.filemode(os.lstat(here / name).st_mode) for name in ("file", "dir", "fifo")}
    assert modes == {"file": "-rw-r-----", "dir": "drwxr-x---", "fifo": "prw-r-----"}


@pytest.mark.root
def test_device_nodes_keep_their_number(here: Path) -> None:
    os.mknod(here / "null", stat.S_IFCHR | 0o600, os.makedev(1, 300))
    status = os.stat(here / "null")
    assert stat.S_ISCHR(status.st_mode)
    assert (os.major(status.st_rdev), os.minor(status.st_rdev)) == (1, 300)


def test_truncate_and_open_truncating(here: Path) -> None:
    path = here / "file"
    path.write_bytes(b"0123456789")
    os.truncate(path, 4)
    assert path.read_bytes() == b"0123"
    os.truncate(path, 6)
    assert path.read_bytes() == b"0123\0\0"
    os.close(os.open(path, os.O_WRONLY | os.O_TRUNC))
    assert path.read_bytes() == b""
    path.write_bytes(b"0123456789")
    os.close(os.open(path, os.O_RDONLY | os.O_TRUNC))  # Linux truncates
    assert path.read_bytes() == b""
    with raises(errno.EFBIG):
        os.truncate(path, (1 << 63) - 1)


def test_append_from_two_descriptors(here: Path) -> None:
    first = os.open(here / "log", os.O_CREAT | os.O_WRONLY | os.O_APPEND)
    second = os.open(here / "log", os.O_WRONLY | os.O_APPEND)
    try:
        for number in range(20):
            os.write(first if number % 2 else second, b"%02d" % number)
        os.pwrite(first, b"!", 0)  # Linux: O_APPEND wins over the offset
    finally:
        os.close(first)
        os.close(second)
    assert (here / "log").read_bytes() == b"".join(b"%02d" % number for number in range(20)) + b"!"


def test_links_and_symlinks(here: Path) -> None:
    (here / "file").write_bytes(b"x")
    os.link(here / "file", here / "other")
    assert os.stat(here / "other").st_nlink == 2
    assert os.path.samefile(here / "file", here / "other")
    os.symlink("../" + here.name + "/file", here / "soft")
    assert os.readlink(here / "soft") == f"../{here.name}/file"
    assert (here / "soft").read_bytes() == b"x"
    with raises(errno.EEXIST):
        os.link(here / "file", here / "soft")
    long = "y" * 3000
    os.symlink(long, here / "long")
    assert os.readlink(here / "long") == long


def test_rename_replaces_and_refuses(here: Path) -> None:
    (here / "a").write_bytes(b"a")
    (here / "b").write_bytes(b"b")
    (here / "dir" / "sub").mkdir(parents=True)
    (here / "empty").mkdir()
    os.rename(here / "a", here / "b")
    assert (here / "b").read_bytes() == b"a"
    assert not (here / "a").exists()
    os.rename(here / "b", here / "dir" / "moved")
    assert (here / "dir" / "moved").read_bytes() == b"a"
    with raises(errno.ENOTEMPTY):
        os.rename(here / "empty", here / "dir")
    with raises(errno.EINVAL):
        os.rename(here / "dir", here / "dir" / "sub" / "dir")
    links = os.stat(here / "dir").st_nlink
    os.rename(here / "dir" / "sub", here / "sub")
    assert os.stat(here / "dir").st_nlink == links - 1


def test_rename_flags(here: Path, is_gfs: bool) -> None:
    (here / "a").write_bytes(b"a")
    (here / "b").write_bytes(b"b")
    assert _renameat2(here / "a", here / "b", 1) == errno.EEXIST
    assert _renameat2(here / "a", here / "b", 2) == 0
    assert ((here / "a").read_bytes(), (here / "b").read_bytes()) == (b"b", b"a")
    assert _renameat2(here / "a", here / "b", 6) == errno.EINVAL
    if is_gfs:
        assert _renameat2(here / "a", here / "b", 4) == 0
        assert stat.S_ISCHR((here / "a").stat().st_mode)
        assert (here / "b").read_bytes() == b"b"
    else:
        assert _renameat2(here / "a", here / "b", 4) == errno.EINVAL


def _renameat2(old: Path, new: Path, flags: int) -> int:
    libc = ctypes.CDLL(None, use_errno=True)
    result = libc.renameat2(-100, os.fsencode(old), -100, os.fsencode(new), ctypes.c_uint(flags))
    return 0 if result == 0 else ctypes.get_errno()


def test_unlinked_file_lives_while_open(here: Path) -> None:
    with open(here / "file", "wb+", buffering=0) as file:
        file.write(b"before")
        os.unlink(here / "file")
        assert not (here / "file").exists()
        file.write(b" after")
        assert os.fstat(file.fileno()).st_nlink == 0
        assert os.pread(file.fileno(), 100, 0) == b"before after"


def test_errors_are_those_of_posix(here: Path) -> None:
    (here / "file").touch()
    (here / "dir" / "sub").mkdir(parents=True)
    with raises(errno.ENOENT):
        os.stat(here / "none")
    with raises(errno.EEXIST):
        os.open(here / "file", os.O_CREAT | os.O_EXCL)
    with raises(errno.ENOTDIR):
        os.stat(here / "file" / "x")
    with raises(errno.EISDIR):
        os.open(here / "dir", os.O_WRONLY)
    with raises(errno.EISDIR):
        os.unlink(here / "dir")
    with raises(errno.ENOTDIR):
        os.rmdir(here / "file")
    with raises(errno.ENOTEMPTY):
        os.rmdir(here / "dir")
    with raises(errno.ENAMETOOLONG):
        os.stat(here / ("x" * 256))


def test_names_up_to_255_bytes_of_anything(here: Path) -> None:
    names = {b"\xff\xfe\n", b"a" * 255, b"a" * 39, b"a" * 40, b"a" * 41, " ü".encode()}
    for name in names:
        os.close(os.open(os.fsencode(here) + b"/" + name, os.O_CREAT | os.O_WRONLY))
    assert set(os.listdir(os.fsencode(here))) == names


@pytest.mark.slow
def test_a_directory_that_needs_several_replies(here: Path) -> None:
    names = {f"file-{number:05d}" for number in range(sized(900, 2000))}
    for name in names:
        os.mknod(here / name)
    assert set(os.listdir(here)) == names
    with os.scandir(here) as entries:
        assert all(entry.is_file() and entry.stat().st_size == 0 for entry in entries)
    for name in names:
        os.unlink(here / name)
    assert os.listdir(here) == []


def test_reading_a_directory_from_a_position(here: Path) -> None:
    for number in range(200):
        (here / str(number)).touch()
    done = subprocess.run(
        [sys.executable, "-S", "-c", _SEEKDIR, str(here)], capture_output=True, text=True, check=True, timeout=60
    )
    first, again = done.stdout.splitlines()
    assert first == again
    assert len(first.split()) == 102


# readdir, remember the place, read on, come back, read on again
_SEEKDIR = """
import ctypes, sys
class Dirent(ctypes.Structure):
    _fields_ = [("ino", ctypes.c_uint64), ("off", ctypes.c_int64), ("len", ctypes.c_ushort), ("type", ctypes.c_ubyte),
                ("name", ctypes.c_char * 256)]
libc = ctypes.CDLL(None)
libc.opendir.restype = ctypes.c_void_p
libc.readdir.restype = ctypes.POINTER(Dirent)
libc.readdir.argtypes = libc.telldir.argtypes = [ctypes.c_void_p]
libc.telldir.restype = ctypes.c_long
libc.seekdir.argtypes = [ctypes.c_void_p, ctypes.c_long]
directory = libc.opendir(sys.argv[1].encode())
for _ in range(100):
    libc.readdir(directory)
place = libc.telldir(directory)
for _ in range(2):
    libc.seekdir(directory, place)
    names = []
    while entry := libc.readdir(directory):
        names.append(entry.contents.name.decode())
    print(*names)
"""


def test_shared_mapping_reads_and_writes(here: Path) -> None:
    path = here / "file"
    path.write_bytes(b"a" * 10_000)
    with open(path, "rb+") as file, mmap.mmap(file.fileno(), 0) as mapping:
        assert mapping[9_999:] == b"a"
        mapping[5_000:5_003] = b"xyz"
        mapping.flush()
        assert os.pread(file.fileno(), 5, 4_999) == b"axyza"
    assert path.read_bytes().count(b"a") == 9_997


def test_record_locks_between_processes(here: Path) -> None:
    with open(here / "file", "wb+") as file:
        fcntl.lockf(file, fcntl.LOCK_EX, 10, 100)
        assert _try_lock(here / "file", "lockf", 105, 1) == "EAGAIN"
        assert _try_lock(here / "file", "lockf", 110, 5) == "locked"
        assert _try_lock(here / "file", "getlk", 0, 0) == f"held by {os.getpid()} from 100 for 10"
        fcntl.lockf(file, fcntl.LOCK_UN, 5, 100)
        assert _try_lock(here / "file", "lockf", 100, 5) == "locked"
        assert _try_lock(here / "file", "lockf", 105, 1) == "EAGAIN"
        os.close(os.open(here / "file", os.O_RDONLY))  # POSIX: closing any descriptor drops the process's locks
        assert _try_lock(here / "file", "lockf", 0, 0) == "locked"


def test_flock_between_descriptors(here: Path) -> None:
    with open(here / "file", "wb+") as one:
        with open(here / "file", "rb+") as two:
            fcntl.flock(one, fcntl.LOCK_EX)
            with raises(errno.EAGAIN):
                fcntl.flock(two, fcntl.LOCK_SH | fcntl.LOCK_NB)
        assert _try_lock(here / "file", "lockf", 0, 0) == "locked"  # the two kinds ignore each other
        one.close()
    with open(here / "file", "rb+") as two:
        fcntl.flock(two, fcntl.LOCK_EX | fcntl.LOCK_NB)


def _try_lock(path: Path, how: str, start: int, length: int) -> str:
    code = """
import errno, fcntl, struct, sys
path, how, start, length = sys.argv[1], sys.argv[2], int(sys.argv[3]), int(sys.argv[4])
file = open(path, "rb+")
try:
    if how == "lockf":
        fcntl.lockf(file, fcntl.LOCK_EX | fcntl.LOCK_NB, length, start)
        print("locked")
    else:
        asked = struct.pack("hhqqi", fcntl.F_WRLCK, 0, start, length, 0)
        type_, _, start, length, pid = struct.unpack("hhqqi", fcntl.fcntl(file, fcntl.F_GETLK, asked)[:28])
        print("free" if type_ == fcntl.F_UNLCK else f"held by {pid} from {start} for {length}")
except OSError as error:
    print(errno.errorcode[error.errno])
"""
    done = subprocess.run(
        [sys.executable, "-S", "-c", code, str(path), how, str(start), str(length)],
        capture_output=True,
        text=True,
        check=True,
        timeout=60,
    )
    return done.stdout.strip()


def test_fallocate_grows_a_file(here: Path) -> None:
    with open(here / "file", "wb+", buffering=0) as file:
        file.write(b"x")
        os.posix_fallocate(file.fileno(), 0, 10_000)
        assert os.fstat(file.fileno()).st_size == 10_000
        assert os.pread(file.fileno(), 20_000, 0) == b"x" + bytes(9_999)


def test_fallocate_changes_the_times(here: Path) -> None:
    path = here / "file"
    path.write_bytes(b"x" * 10_000)
    os.utime(path, ns=(5, 6))
    with open(path, "rb+") as file:
        os.posix_fallocate(file.fileno(), 0, 100)
        assert os.fstat(file.fileno()).st_mtime_ns != 6


def test_fsync_and_statvfs(here: Path) -> None:
    with open(here / "file", "wb", buffering=0) as file:
        file.write(b"x")
        os.fsync(file.fileno())
        os.fdatasync(file.fileno())
    fd = os.open(here, os.O_RDONLY)
    try:
        os.fsync(fd)
    finally:
        os.close(fd)
    usage = os.statvfs(here)
    assert (usage.f_bsize, usage.f_namemax) == (4096, 255)
    assert usage.f_blocks > usage.f_bfree >= usage.f_bavail > 0
    assert usage.f_files > usage.f_ffree > 0


def test_seek_data_and_hole(here: Path) -> None:
    (here / "file").write_bytes(b"x" * 100)
    with open(here / "file", "rb") as file:
        assert os.lseek(file.fileno(), 10, os.SEEK_DATA) == 10
        assert os.lseek(file.fileno(), 10, os.SEEK_HOLE) == 100
        with raises(errno.ENXIO):
            os.lseek(file.fileno(), 100, os.SEEK_DATA)


def test_what_a_mapping_stored_is_no_hole(here: Path) -> None:
    with open(here / "file", "wb+") as file:
        file.truncate(40_000)
        with mmap.mmap(file.fileno(), 0) as mapping:
            mapping[20_000:20_003] = b"xyz"
            assert os.lseek(file.fileno(), 0, os.SEEK_DATA) <= 20_000
            assert mapping[20_000:20_003] == b"xyz"


@pytest.mark.parametrize("server", [GFS], indirect=True)  # the one in memory is honest, but simple
@pytest.mark.parametrize("seed", range(sized(3, 8)))
def test_every_call_gives_what_it_gives_here(server: Server, here: Path, tmp_path: Path, seed: int) -> None:
    mine = here / str(seed)
    mine.mkdir()
    Differential(tmp_path, [mine], seed).run(300)


@pytest.mark.parametrize("server", [GFS], indirect=True)
def test_offsets_that_no_file_has_are_refused(here: Path) -> None:
    """Linux checks all of them itself, but not that of SEEK_DATA and SEEK_HOLE."""
    (here / "file").write_bytes(b"x" * 10_000)
    with open(here / "file", "rb+", buffering=0) as file:
        fd = file.fileno()
        for offset in (-(1 << 63), -4097, -1, 10_000, 1 << 62, (1 << 63) - 1):
            for whence in (os.SEEK_DATA, os.SEEK_HOLE):
                with raises(errno.ENXIO):
                    os.lseek(fd, offset, whence)
        with raises(errno.EINVAL):
            os.pread(fd, 1, -1)
        assert os.pread(fd, 1, 1 << 62) == b""
        for change in (lambda: os.pwrite(fd, b"x", 1 << 62), lambda: os.posix_fallocate(fd, 1 << 62, 1)):
            with raises(errno.EFBIG):
                change()
        fcntl.lockf(fd, fcntl.LOCK_EX, 1, (1 << 63) - 1)
    assert (here / "file").read_bytes() == b"x" * 10_000
    directory = os.open(here, os.O_RDONLY)
    try:
        os.lseek(directory, 1 << 62, os.SEEK_SET)
        assert os.listdir(directory) == []
    finally:
        os.close(directory)


def test_missing_objects_are_reported(here: Path, is_gfs: bool) -> None:
    (here / "file").write_bytes(b"copy me")
    with raises(errno.EOPNOTSUPP):
        os.setxattr(here / "file", "other.x" if is_gfs else "user.x", b"1")
    with raises(errno.ENODATA if is_gfs else errno.EOPNOTSUPP):
        os.getxattr(here / "file", "user.x")
    with open(here / "file", "rb") as file, open(here / "copy", "wb") as copy:
        with raises(errno.ENOTTY):
            fcntl.ioctl(file, 0x1234)
        assert syscalls.copy_file_range(file.fileno(), copy.fileno(), 7, 0, 0) == 7
    assert (here / "copy").read_bytes() == b"copy me"


@pytest.mark.root  # It adds journals.
def test_journals_are_added_through_any_directory_of_the_mount(here: Path) -> None:
    before = journals.add(here, 1)
    assert journals.add(here, 1) >= before
    with pytest.raises(ClusterError, match=r"no room|at most 128 journals"):
        journals.add(here, 128)
    with pytest.raises(ClusterError, match="not on a corral filesystem"):
        journals.add(Path("/proc"), 1)
    with pytest.raises(ClusterError, match="No such file"):
        journals.add(here / "missing", 1)


@pytest.mark.root  # It becomes another user to lose CAP_FSETID.
@pytest.mark.parametrize("how", ["write", "truncate", "open", "fallocate"])
def test_setuid_bit_goes_when_a_stranger_writes(here: Path, how: str) -> None:
    path = here / f"program-{how}"
    path.write_bytes(b"#!")
    os.chmod(path, 0o6777)
    action = {
        "write": "os.write(os.open(path, os.O_WRONLY), b'bad')",
        "truncate": "os.truncate(path, 0)",
        "open": "os.open(path, os.O_WRONLY | os.O_TRUNC)",
        "fallocate": "os.posix_fallocate(os.open(path, os.O_WRONLY), 0, 100)",
    }
    assert _as_nobody(path, action[how]) == ""
    assert stat.filemode(os.stat(path).st_mode) == "-rwxrwxrwx"


@pytest.mark.root  # It changes the owner.
@pytest.mark.parametrize("owner", [5, -1])
@pytest.mark.parametrize("kind", ["file", "fifo", "socket", "device", "directory"])
def test_chown_takes_setuid_from_everything_but_directories(here: Path, tmp_path: Path, kind: str, owner: int) -> None:
    kinds = {"file": stat.S_IFREG, "fifo": stat.S_IFIFO, "socket": stat.S_IFSOCK, "device": stat.S_IFCHR}
    modes = []
    for base in (here, tmp_path):
        for mode in (0o6755, 0o6745, 0o2700):
            path = base / f"{kind}{owner}-{mode:o}"
            if kind == "directory":
                path.mkdir()
            else:
                os.mknod(path, kinds[kind] | 0o600, os.makedev(1, 3))
            os.chmod(path, mode)
            os.chown(path, owner, owner)
            modes.append(os.stat(path).st_mode)
    assert modes[:3] == modes[3:]


def test_dates_far_away_do_no_harm(server: Server, here: Path) -> None:
    for year, seconds in ((1601, -11_644_473_600), (2446, 15_032_385_535), (30_000, 884_541_340_800)):
        path = here / str(year)
        path.touch()
        os.utime(path, (seconds, seconds))
        with open(path, "rb") as file:
            os.fsync(file.fileno())
        assert (os.stat(path).st_mtime > 0) == (seconds > 0)


@pytest.mark.root  # It becomes another user.
def test_permissions_are_checked_by_the_kernel(here: Path) -> None:
    (here / "secret").write_bytes(b"x")
    os.chmod(here / "secret", 0o600)
    assert "PermissionError" in _as_nobody(here / "secret", "os.open(path, os.O_RDONLY)")


def _as_nobody(path: Path, action: str) -> str:
    """Its complaints. It starts inside the directory, for pytest's directories above are closed to others."""
    code = f"import os, sys; os.setgroups([]); os.setgid(65534); os.setuid(65534); path = sys.argv[1]; {action}"
    argv = [sys.executable, "-S", "-c", code, path.name]
    return subprocess.run(argv, cwd=path.parent, capture_output=True, text=True, timeout=60).stderr
