"""The fsspec protocol `corral://`: fsspec's own tests for filesystems, pandas and pyarrow, and errors."""

import errno
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import fsspec
import pytest
from fsspec.tests import abstract

import corral
from corral.integrations.fsspec import CorralFileSystem
from tests.integration.localdisk import cluster_with_disk

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def place(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, str]]:
    """The storage options of a filesystem that is empty at first."""
    with cluster_with_disk(tmp_path_factory.mktemp("fsspec") / "c") as layout:
        options = {"device": str(layout.root / "disk.img"), "socket": str(layout.node(1).socket)}
        yield options
        CorralFileSystem(**options).close()


class Fixtures(abstract.AbstractFixtures):
    @pytest.fixture
    def fs(self, place: dict[str, str]) -> CorralFileSystem:
        return CorralFileSystem(**place, auto_mkdir=True)

    @pytest.fixture
    def fs_path(self) -> str:
        return "/abstract"


class TestCopy(Fixtures, abstract.AbstractCopyTests):
    pass


class TestGet(Fixtures, abstract.AbstractGetTests):
    pass


class TestPut(Fixtures, abstract.AbstractPutTests):
    pass


class TestOpen(Fixtures, abstract.AbstractOpenTests):
    pass


class TestPipe(Fixtures, abstract.AbstractPipeTests):
    pass


@pytest.fixture
def fs(place: dict[str, str]) -> Iterator[CorralFileSystem]:
    found = CorralFileSystem(**place)
    yield found
    for path in found.ls("/", detail=False):
        found.rm(path, recursive=True)


@pytest.fixture
def url(place: dict[str, str], fs: CorralFileSystem, monkeypatch: pytest.MonkeyPatch) -> str:
    """A file for libraries that get nothing but its URL. The rest comes from the environment, as fsspec has it."""
    for name, value in place.items():
        monkeypatch.setitem(fsspec.config.conf.setdefault("corral", {}), name, value)
    return "corral://table"


def test_a_file_is_text_or_bytes_and_changes_in_place(url: str, fs: CorralFileSystem) -> None:
    with fsspec.open(url, "w") as file:
        file.writelines(f"{number}\n" for number in range(100_000))
    with fs.open("table") as file:
        assert [next(file), file.seek(-6, 2), file.read()] == [b"0\n", fs.size("table") - 6, b"99999\n"]
    with fs.open("table", "r+b") as file:
        file.write(b"9")
        file.truncate(2)
    with fs.open("table", "ab") as file:
        assert file.tell() == 2
        file.write(b"end")
        assert file.tell() == 5
    assert fs.cat("table") == b"9\nend"
    assert fs.tail("table", 3) == b"end"
    fs.touch("table", truncate=False)
    assert fs.size("table") == 5
    with fsspec.open(f"{url}.gz", "wt", compression="infer") as file:
        file.write("packed")
    assert fs.cat("table.gz")[:2] == b"\x1f\x8b"


def test_a_walk_and_a_removal_stay_within_the_tree(fs: CorralFileSystem) -> None:
    fs.makedirs("tree/below")
    fs.mkdir("kept")
    fs.pipe({"tree/file": b"1", "kept/file": b"2"})
    fs._files.symlink("/kept", "tree/link")
    fs._files.symlink("file", "tree/to-file")
    fs._files.symlink("nowhere", "tree/broken")
    kinds = {entry["name"]: (entry["type"], entry["islink"]) for entry in fs.ls("tree")}
    assert kinds == {
        "/tree/below": ("directory", False),
        "/tree/broken": ("other", True),
        "/tree/file": ("file", False),
        "/tree/link": ("other", True),
        "/tree/to-file": ("file", True),
    }
    assert fs.info("tree/link")["destination"] == "/kept"
    assert fs.isdir("tree/link")
    assert not fs.exists("tree/broken")
    with pytest.raises(IsADirectoryError, match="recursive=True"):
        fs.rm("tree")
    fs.rm("tree/link", recursive=True)
    fs._files.symlink("/kept", "tree/link")
    fs.rm("tree", recursive=True)
    assert fs.find("/") == ["/kept/file"]


def test_a_move_is_one_step_and_into_a_directory(fs: CorralFileSystem) -> None:
    fs.makedirs("a/b")
    fs.pipe("a/b/file", b"1")
    before = fs.info("a/b/file")["ino"]
    fs.mv("a", "c", recursive=True)
    fs.mkdir("d")
    fs.mv("c", "d", recursive=True)
    assert fs.info("d/c/b/file")["ino"] == before
    fs.mv("d/c/b/f*", "d/")
    assert fs.find("/") == ["/d/file"]


def test_a_copy_onto_the_same_file_is_refused_and_keeps_it(fs: CorralFileSystem) -> None:
    fs.mkdir("d")
    fs.pipe("d/a", b"1")
    fs._files.link("d/a", "d/linked")
    fs._files.symlink("a", "d/to-a")
    for target in ("/d/", "/d/a", "/d/linked", "/d/to-a"):
        with pytest.raises(shutil.SameFileError, match=r"'/d/a' and '/d/.*' are the same file"):
            fs.cp("/d/a", target)
    with pytest.raises(shutil.SameFileError):
        fs.mv("/d/a*", "/d/")  # several files are copied and then removed
    fs.mv("/d/a", "/d/")
    assert fs.cat("/d/a") == b"1"


def test_a_transaction_shows_whole_files_or_none(fs: CorralFileSystem) -> None:
    fs.pipe("report", b"old")
    with fs.transaction:
        with fs.open("report", "wb") as file:
            file.write(b"new")
        assert fs.cat("report") == b"old"
    assert fs.cat("report") == b"new"

    def fail() -> None:
        with fs.transaction, fs.open("report", "w") as file:
            file.write("half")
            raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):
        fail()
    with fs.transaction, pytest.raises(OSError, match="whole files"):
        fs.open("report", "ab")
    transaction = fs.transaction
    with pytest.raises(FileExistsError), transaction:
        fs.open("report", "xb")
    assert fs.cat("report") == b"new"
    assert fs.ls("/", detail=False) == ["/report"]


def test_threads_share_one_opening_and_a_closed_one_opens_again(place: dict[str, str], fs: CorralFileSystem) -> None:
    with ThreadPoolExecutor(4) as pool:
        found = list(pool.map(lambda _: CorralFileSystem(**place)._volume, range(8)))
    assert set(found) == {fs._volume}
    left = fs.open("left", "wb")
    left.write(b"in the buffer")
    fs.close()
    assert fs.cat("left") == b"in the buffer"


def test_a_program_that_forgets_to_close_loses_nothing(place: dict[str, str], fs: CorralFileSystem) -> None:
    chain = f"corral://forgotten::{place['device']}"
    forgetful = "import fsspec, sys; file = fsspec.open(sys.argv[1], 'wb').open(); file.write(b'words')"
    environment = {**os.environ, "CORRAL_SOCKET": place["socket"]}
    done = subprocess.run([sys.executable, "-c", forgetful, chain], capture_output=True, env=environment, check=True)
    assert not done.stderr
    assert fs.cat("forgotten") == b"words"


# It makes each change in a child that then kills itself. The children share only the imports.
DYING = """
import fsspec, os, sys, corral.files.opening, corral.integrations.fsspec
for change in sys.stdin:
    if not (child := os.fork()):
        fs = fsspec.filesystem('corral', device=sys.argv[1], socket=sys.argv[2])
        exec(change)
        os.kill(os.getpid(), 9)
    print(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]), flush=True)
"""


def test_what_returned_is_on_the_disk_when_the_process_is_killed(place: dict[str, str], fs: CorralFileSystem) -> None:
    changes = {
        "with fs.open('a', 'wb') as file: file.write(b'1')": ["/a"],
        "fs.mv('a', 'b')": ["/b"],
        "fs.makedirs('c/d')": ["/b", "/c", "/c/d"],
        "fs.mkdir('e', create_parents=False)": ["/b", "/c", "/c/d", "/e"],
        "fs.rm('c', recursive=True)": ["/b", "/e"],
        "fs.rmdir('e')": ["/b"],
        "fs.rm_file('b')": [],
        "with fs.transaction: fs.pipe('f', b'2')": ["/f"],
    }
    argv = [sys.executable, "-c", DYING, *place.values()]
    with subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as dying:
        assert dying.stdout is not None
        for change, found in changes.items():
            print(change, file=dying.stdin, flush=True)
            assert dying.stdout.readline() == "-9\n"
            assert fs.find("/", withdirs=True)[1:] == found, change


def test_errors_name_the_cause_and_the_path(place: dict[str, str], fs: CorralFileSystem, tmp_path: Path) -> None:
    with pytest.raises(ValueError, match="FSSPEC_CORRAL_DEVICE"):
        fsspec.open("corral://table").open()
    with pytest.raises(FileNotFoundError, match="'/no/such'"):
        fs.open("no/such")
    with pytest.raises(FileNotFoundError, match="'/no'"):
        fs.ls("no")
    with pytest.raises(FileNotFoundError, match="'/no/such'"):
        fs.open("no/such", "wb")
    nowhere = CorralFileSystem(place["device"], tmp_path / "nothing.sock")
    for use in (nowhere.ls, nowhere.exists, nowhere.isfile):
        with pytest.raises(corral.ClusterError, match=r"nothing\.sock"):
            use("/")
    with pytest.raises(corral.ClusterError, match=r"missing\.img cannot be opened: .*No such file"):
        CorralFileSystem(tmp_path / "missing.img", place["socket"]).ls("/")


def test_a_full_disk_is_reported_and_the_rest_stays_usable(fs: CorralFileSystem) -> None:
    fs.pipe("kept", b"1")

    def fill() -> None:
        with fs.open("large", "wb") as file:
            for _ in range(256):
                file.write(bytes(1 << 20))

    with pytest.raises(OSError, match="'/large'") as caught:
        fill()
    assert caught.value.errno == errno.ENOSPC
    fs.rm("large")
    fs.pipe("more", b"2")
    assert fs.cat(["/kept", "/more"]) == {"/kept": b"1", "/more": b"2"}


def test_parts_of_a_file_are_counted_from_its_end(fs: CorralFileSystem) -> None:
    fs.pipe("/lines", b"one\ntwo\nthree\n")
    assert fs.cat_file("/lines", start=-6) == b"three\n"
    assert fs.cat_file("/lines", start=4, end=-6) == b"two\n"
    assert fs.tail("/lines", 6) == b"three\n"
    assert fs.read_block("/lines", 2, 4, b"\n") == b"two\n"
    with fs.open("/lines") as file:
        assert file.size == 14


def library(name: str) -> Any:
    """These two need 300 MB, so that they are no part of the development environment."""
    return pytest.importorskip(name, reason=f"needs the package {name}")


def test_pandas_reads_and_writes(url: str) -> None:
    pandas = library("pandas")
    table = pandas.DataFrame({"item": ["lamp", "chair"], "count": [3, 1]})
    table.to_csv(url, index=False)
    assert pandas.read_csv(url).equals(table)


def test_pyarrow_reads_and_writes(fs: CorralFileSystem) -> None:
    library("pyarrow")
    from pyarrow import dataset, parquet, table
    from pyarrow.fs import FSSpecHandler, PyFileSystem

    files = PyFileSystem(FSSpecHandler(fs))
    columns = table({"item": ["lamp", "chair"], "count": [3, 1]})
    parquet.write_table(columns, "/stock.parquet", filesystem=files)
    assert parquet.read_table("/stock.parquet", filesystem=files).equals(columns)
    dataset.write_dataset(columns, "/stock", format="parquet", partitioning=["item"], filesystem=files)
    assert dataset.dataset("/stock", partitioning=["item"], filesystem=files).count_rows() == 2
