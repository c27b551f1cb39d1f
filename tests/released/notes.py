"""Makes and uses the notes beside the snapshots and the points in the cluster.tar.xz of a release, from 0.5.0 on.

Each of these directories of the filesystem shows one state:

timed   has snapshots of two series, one that has left its series, and their usage file
staged  has a restore with all its clones, and `left` one whose file has left its place; both were interrupted
mixed   has lost its file to a restore with --discard, which was interrupted too
moved   was sent to the target `replicas-moved`, where a second site has then followed this one
"""

import os
from pathlib import Path
from typing import Any, Final

import msgspec

from corral.snapshots import manifest, restore_notes, space
from corral.snapshots.replicas import checks, points, sites
from corral.snapshots.replicas.space import Dropped
from tests.released import compare
from tests.released.answers import Questions, mounted
from tests.released.snapshots import path_with_ssh
from tests.released.version import Version

KINDS: Final = {
    manifest.stored_name(kind): kind
    for kind in (
        *(manifest.Manifest, restore_notes.Restore, restore_notes.Exchange, space.Usage),
        *(points.Note, checks.Checked, sites.Followed, Dropped),
    )
}
SAVED, LATER = b"saved" * 2000, b"later" * 2000
SERIES: Final = {"a1": "last=2", "a2": "last=2", "a3": "last=2", "b1": "last=3"}  # The operator keeps a1.
BEGIN: Final = """
import sys
from corral.snapshots import aside, directories, restore_notes, restoring
subject = directories.subject_of(sys.argv[2], {"home": sys.argv[1]})
subject.lock()
manifest, restore_id, places = subject.find("saved"), restoring.new_id(), {"disk.raw": "disk.raw"}
restore_notes.begin(subject, manifest, restore_id)
"""
INTERRUPTED: Final = {
    "staged": "restoring.commit(subject, restoring.make_clones(subject, manifest, places, restore_id))",
    "left": """
name = restoring.safety_name(restore_id)
former = aside.describe(subject, directories.sources_of(subject), name, "left", "each file")
restoring.announce(subject, manifest, places, restore_id, former, was_mixed=False)
restoring.leave(subject, lambda _: None)
""",
    "mixed": "restoring.discard(subject, places, places)",
}
# A receiver writes these two files after a check has found damage, and after a transfer has not fitted.
TROUBLE: Final = """
import pathlib, sys
from corral.snapshots.manifest import encode
from corral.snapshots.replicas import points, space
(subject,) = pathlib.Path(sys.argv[1]).glob("directory-*")
pathlib.Path(f"{points.points_in(subject)[0].path}.{points.DOUBTED}").touch()
(subject / space.DROPPED).write_bytes(encode(space.Dropped(1 << 40, 1 << 30, 1.5)))
"""


def _write(path: Path, content: bytes) -> None:
    path.parent.mkdir(exist_ok=True)
    with path.open("wb", 0) as file:
        file.write(content)
        os.fsync(file.fileno())


def make(home: Path, version: Version) -> None:
    mount, other, target = home / "node1/mnt", home / "site", home / "replicas-moved"
    path = path_with_ssh(home, version, target, Path(os.devnull))

    def snapshot(*words: object, site: Path = home) -> None:
        version.corral("snapshot", *words, CORRAL_SOCKET=site / "node1/corrald.sock", PATH=path)

    for name, rule in SERIES.items():
        _write(mount / "timed/disk.raw", name.encode() * 5000)
        snapshot("create", mount / "timed", name, "--keep", rule)
        if name == "a1":
            snapshot("keep", mount / "timed", name)
    snapshot("list", mount / "timed")

    for name, step in INTERRUPTED.items():
        _write(mount / name / "disk.raw", SAVED)
        snapshot("create", mount / name, "saved")
        _write(mount / name / "disk.raw", LATER)
        if name == "staged":
            snapshot("create", mount / name, "later")
        version.python("-c", BEGIN + step, mount, mount / name)

    target.mkdir()
    try:
        version.corral("up", "--dir", other, "--nodes", 1, "--size", "64M", "--mount")
        for site, content in ((home, SAVED), (other, LATER)):
            _write(site / "node1/mnt/moved/disk.raw", content)
            snapshot("create", site / "node1/mnt/moved", site=site)
            snapshot("send", site / "node1/mnt/moved", "localhost:moved", site=site)
    finally:
        version.corral("down", "--dir", other)
    version.python("-c", TROUBLE, target)


def _require_whole(*directories: Path) -> None:
    """This version reads each value of each note, and the release has left a note of each kind."""
    found = set()
    for path in (each for directory in directories for each in directory.rglob("*") if each.is_file()):
        if (content := path.read_bytes()).startswith(b"corral "):
            found.add(kind := content.split()[1])
            read = msgspec.json.decode(msgspec.json.encode(manifest.decode(content, KINDS[kind])))
            assert list(compare.values(str(path), msgspec.json.decode(content.partition(b"\n")[2]), read)) == []
    assert found == {*KINDS}


def use(corral: Version, home: Path, directory: Path) -> dict[str, Any]:
    """Checks that `corral` goes on with all that `make` has left, and returns the fields of its answers. It needs root
    and FUSE."""
    socket, target = home / "node1/corrald.sock", home / "replicas-moved"
    questions = Questions(corral, socket)
    ask = questions.ask

    def names(subject: Path) -> set[str]:
        return {each["name"] for each in ask("snapshot list", subject)["snapshots"]}

    with mounted(corral, home) as mount:
        _require_whole(mount / ".snapshots", home / "replicas", target)

        assert names(mount / "timed") == {*SERIES}
        ask("snapshot create", mount / "timed", "a4", "--keep", "last=2")
        assert names(mount / "timed") == {"a1", "a3", "a4", "b1"}
        ask("snapshot keep", mount / "timed", "b1")
        ask("snapshot restore", mount / "timed", "a1", "--dry-run")

        states = {name: ask("snapshot list", mount / name)["last_restore"]["state"] for name in INTERRUPTED}
        assert states == {"staged": "undone", "left": "undone", "mixed": "mixed"}
        assert (mount / "staged/disk.raw").read_bytes() == (mount / "left/disk.raw").read_bytes() == LATER
        for name in INTERRUPTED:
            ask("snapshot restore", mount / name, "saved")
            assert os.listdir(mount / name) == ["disk.raw"]
            assert (mount / name / "disk.raw").read_bytes() == SAVED
            assert not ask("snapshot list", mount / name)["is_being_restored"]

        (subject,) = target.glob("directory-*")
        (own,) = sites.followed_in(subject)
        ask("snapshot create", mount / "moved", "again")
        send = ("snapshot", "send", mount / "moved", "localhost:moved")
        path = path_with_ssh(directory, corral, target, Path(os.devnull))
        corral.corral(*send, accept=(1,), CORRAL_SOCKET=socket, PATH=path)
        assert _newest(questions, target) == LATER, "REPL-7"
        corral.corral(*send, "--take-over", CORRAL_SOCKET=socket, PATH=path)
        assert _newest(questions, target) == SAVED
        assert points.points_in(subject)[-1].note.manifest.cluster == own
    return questions.found


def _newest(questions: Questions, target: Path) -> bytes:
    return Path(*questions.ask("snapshot list", f"{target}/")["points"][-1]["files"]).read_bytes()
