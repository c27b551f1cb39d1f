"""The commands of docs/storage/quotas.md, with a real mount."""

import errno
import json
import os
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from corral.base.errors import ClusterError
from corral.fuse.ioctl.quotas import QuotaRequest, ask, list_all
from tests.integration.commands import command

pytestmark = [pytest.mark.fuse, pytest.mark.root, pytest.mark.slow]

MIB = 1 << 20
USER = 54321


@pytest.fixture
def where(tmp_path: Path) -> Iterator[Path]:
    image, where = tmp_path / "disk.img", tmp_path / "mnt"
    where.mkdir()
    command("gfs", "mkfs", str(image), "--table=home:data", "--size=64M", "--journals=1")
    command("gfs", "mount", "-o", "lockproto=lock_nolock", str(image), str(where))
    try:
        yield where
    finally:
        command("gfs", "umount", str(where))
    assert json.loads(command("gfs", "fsck", str(image), "--json").stdout)["findings"] == []


def quota(*arguments: object) -> Any:
    return json.loads(command("gfs", "quota", *map(str, arguments), "--json").stdout)


def test_the_guide(where: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    build = where / "projects" / "build"
    (build / "tree").mkdir(parents=True)
    (build / "tree" / "old").write_bytes(bytes(MIB))
    assert quota("on", where) == {"state": "on"}
    (shown,) = quota("set", build, "--directory", "--size=4M", "--files=100")["quotas"]
    assert (shown["name"], shown["used_files"], shown["limit_bytes"]) == (str(build), 3, 4 * MIB)
    usage = os.statvfs(build / "tree")
    assert (usage.f_blocks, usage.f_bavail, usage.f_files) == (1024, 1024 - 259, 100)
    with pytest.raises(OSError, match=os.strerror(errno.EDQUOT)):
        (build / "new").write_bytes(bytes(4 * MIB))
    with pytest.raises(OSError, match=os.strerror(errno.EXDEV)):
        (build / "tree").rename(where / "tree")
    subprocess.run(["mv", build / "tree", where], check=True)

    os.chown(where / "tree" / "old", USER, USER)
    assert "2M" in command("gfs", "quota", "set", str(where), f"--user={USER}", "--size=2M").stdout
    listed = [(each["kind"], each["id"]) for each in quota("list", where)["quotas"]]
    assert listed == [("user", 0), ("user", USER), ("group", 0), ("group", USER), ("directory", 1)]
    assert quota("clear", build, "--directory")["quotas"] == []
    assert "exactly one of" in command("gfs", "quota", "set", str(where), "--size=1M", check=False).stderr

    for uid in range(1, 200):  # These need several replies.
        ask(where, QuotaRequest("set", "user", uid, None, uid))
    assert sorted(each.limit_files for each in list_all(where).quotas if each.limit_files) == list(range(1, 200))

    monkeypatch.chdir(where)  # The directories above it are closed to other users.
    os.seteuid(USER)
    try:
        assert ask(Path(), QuotaRequest("show", "user", USER)).quotas[0].limit_bytes == 2 * MIB
        for request in (QuotaRequest("show", "user", 1), QuotaRequest("clear", "user", USER), QuotaRequest("list")):
            with pytest.raises(ClusterError, match="only root"):
                ask(Path(), request)
    finally:
        os.seteuid(0)
        os.chdir("/")
