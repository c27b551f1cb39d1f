"""Makes and uses the snapshots and the replicas in the cluster.tar.xz of a release, from 0.4.0 on.

The directory `vm` of the filesystem has two snapshots, and a restore of the first one was interrupted. The target
`replicas` has a point of each, and `streams` has the bytes that the sender wrote for them.
"""

import os
import shlex
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any, Final

from tests.released.answers import Questions, mounted
from tests.released.version import SECONDS, Version

FIRST: Final = b"".join(number.to_bytes(4, "big") * 1024 for number in range(512))
CHANGED_AT: Final = 1 << 20
CONTENTS: Final = {"first": FIRST, "second": FIRST[:CHANGED_AT] + b"changed" + FIRST[CHANGED_AT + 7 :]}
# This has made the clones of a restore.
STAGE: Final = """
import sys
from corral.snapshots import directories, restore_notes, restoring
subject = directories.subject_of(sys.argv[1] + "/vm", {"home": sys.argv[1]})
subject.lock()
restore_notes.begin(subject, manifest := subject.find(sys.argv[2]), restore_id := restoring.new_id())
restoring.commit(subject, restoring.make_clones(subject, manifest, {"disk.raw": "disk.raw"}, restore_id))
"""
RECEIVE: Final = (sys.executable, "-m", "corral.cli.main", "snapshot", "receive")


def path_with_ssh(directory: Path, receiver: Version, target: Path, stream: Path) -> str:
    """Returns a PATH whose `ssh` starts the receiver on this machine, and copies the sender's bytes to `stream`."""
    command = shlex.join(map(str, ("env", f"PYTHONPATH={receiver.sources or ''}", *RECEIVE, target)))
    (ssh := directory / "ssh").write_text(f"#!/bin/sh\ntee {shlex.quote(str(stream))} | {command}\n")
    ssh.chmod(0o755)
    return f"{directory}:{os.environ['PATH']}"


def make(home: Path, version: Version) -> None:
    socket, mount = home / "node1/corrald.sock", home / "node1/mnt"
    vm, target, streams = mount / "vm", home / "replicas", home / "streams"
    for directory in (vm, target, streams):
        directory.mkdir()
    (vm / "disk.raw").write_bytes(FIRST)
    for name in CONTENTS:
        version.corral("snapshot", "create", vm, name, CORRAL_SOCKET=socket)
        path = path_with_ssh(home, version, target, streams / name)
        version.corral("snapshot", "send", vm, "localhost:replicas", CORRAL_SOCKET=socket, PATH=path)
        with (vm / "disk.raw").open("r+b", 0) as disk:
            os.pwrite(disk.fileno(), b"changed", CHANGED_AT)
            os.fsync(disk.fileno())
    version.python("-c", STAGE, mount, "first")


def _contents(questions: Questions, target: Path) -> dict[str, bytes]:
    points = questions.ask("snapshot list", f"{target}/")["points"]
    return {point["name"]: Path(*point["files"]).read_bytes() for point in points}


def _exchange(corral: Version, release: Version, home: Path, directory: Path, vm: Path) -> None:
    """`corral` receives the streams of a release, and then sends the newest snapshot to a receiver of that release."""
    (replayed := directory / "replayed").mkdir()
    shutil.copy(home / "replicas/corral-keep", replayed)
    for name in CONTENTS:
        stream = (home / "streams" / name).read_bytes()
        environment = os.environ | ({"PYTHONPATH": str(corral.sources)} if corral.sources else {})
        subprocess.run(
            [*RECEIVE, replayed], input=stream, stdout=subprocess.PIPE, env=environment, timeout=SECONDS, check=True
        )
    socket, path = home / "node1/corrald.sock", path_with_ssh(directory, release, replayed, directory / "stream")
    corral.corral("snapshot", "send", vm, "localhost:replicas", CORRAL_SOCKET=socket, PATH=path)
    assert _contents(Questions(corral, socket), replayed) == CONTENTS | {"third": FIRST}


def use(corral: Version, release: Version | None, home: Path, directory: Path) -> dict[str, Any]:
    """Checks that `corral` goes on with all that `make` has left, and returns the fields of its answers. It needs root
    and FUSE. With a `release`, it also exchanges points with that one."""
    socket, target = home / "node1/corrald.sock", home / "replicas"
    questions = Questions(corral, socket)
    ask = questions.ask

    assert ask("snapshot verify", target)["intact"]
    ask("snapshot recover", target, "--to", directory / "recovered")
    assert (directory / "recovered/disk.raw").read_bytes() == CONTENTS["second"]

    assert _contents(questions, target) == CONTENTS

    with mounted(corral, home) as mount:
        listed = ask("snapshot list", vm := mount / "vm")
        assert {each["name"] for each in listed["snapshots"]} == {*CONTENTS}
        assert listed["is_being_restored"] or listed["last_restore"]["state"] == "undone"  # It has replaced no file.
        ask("snapshot restore", vm, "first")
        assert os.listdir(vm) == ["disk.raw"]
        assert (vm / "disk.raw").read_bytes() == FIRST
        ask("snapshot create", vm, "third")
        ask("snapshot send", vm, target)
        assert _contents(questions, target)["third"] == FIRST
        if release:
            _exchange(corral, release, home, directory, vm)
        ask("snapshot delete", vm, "first", "--yes")
        ask("snapshot list")
    return questions.found
