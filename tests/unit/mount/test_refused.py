"""A mount that is refused after it has joined its groups leaves them, so that corrald need not kill it."""

import asyncio
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from corral.base.errors import ClusterError
from corral.fuse import mount as fusemount
from corral.fuse.mounting import MountError
from corral.mount import process
from corral.mount.options import MountOptions
from corral.mount.syncing import Syncs


@pytest.mark.parametrize(
    ("opens", "has_failed", "leaves"), [(True, False, True), (True, True, False), (False, False, False)]
)
def test_a_refused_mount_leaves_in_good_order(tmp_path, monkeypatch, opens, has_failed, leaves):
    def refuse(_path, _options):
        raise MountError("refused")

    monkeypatch.setattr(fusemount, "open_and_mount", refuse)
    native = AsyncMock()
    native.open.return_value.volume.superblock.uuid = bytes(16)
    native.open.side_effect = None if opens else ClusterError("refused")
    world = SimpleNamespace(has_failed=has_failed, polling=None)
    identity = SimpleNamespace(knows_fuseblk=True, cluster_uuid=bytes(16))
    cluster = process.InCluster(SimpleNamespace(may_act=lambda: True, identity=identity), "socket", None)
    options = MountOptions(read_only=True)
    with pytest.raises(ClusterError, match="refused"):
        asyncio.run(
            process._mount(world, native, cluster, "disk", str(tmp_path), options, Syncs(str(tmp_path), options))
        )
    assert native.close.await_count == leaves
