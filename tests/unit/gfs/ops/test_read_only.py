"""A read-only mount: nothing of it reaches the disk, whatever programs or other nodes do."""

import errno
from typing import Any

import pytest

from corral.gfs.volume import VolumeOptions
from tests.support.gfs.mounted import ME, Mounted


def test_a_read_only_mount_refuses_changes_and_writes_nothing() -> None:
    mounted = Mounted()
    mounted.touch("/file")
    mounted.mkdir("/dir")
    mounted.run(mounted.fs.destroy())
    filesystem = mounted.mount(options=VolumeOptions(read_only=True))
    changes: list[Any] = [
        lambda: mounted.touch("/new"),
        lambda: mounted.mkdir("/new"),
        lambda: mounted.symlink("a", "/new"),
        lambda: mounted.link("/file", "/new"),
        lambda: mounted.truncate("/file", 5),
        lambda: mounted.write("/file", b"words"),
        lambda: mounted.run(filesystem.rename(*mounted.parent("/file"), *mounted.parent("/new"), 0, ME)),
        lambda: mounted.run(filesystem.unlink(*mounted.parent("/file"), ME)),
        lambda: mounted.run(filesystem.rmdir(*mounted.parent("/dir"), ME)),
    ]
    for change in changes:
        with pytest.raises(OSError) as refused:
            change()
        assert refused.value.errno == errno.EROFS
    mounted.run(filesystem.destroy())
    assert filesystem.volume.device.writes == 0
    assert mounted.check().findings == []
