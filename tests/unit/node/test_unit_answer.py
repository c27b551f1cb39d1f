"""The answer of corrald about one shared disk."""

import asyncio
from types import SimpleNamespace

import pytest

from corral.base.errors import ClusterError
from corral.fence.key import cluster_tag
from corral.ipc.answers import DiskOfNode
from corral.node.fencing.keys.answer import describe_unit
from tests.support.real.arrays import Host, Lun

UUID = "12345678" * 4


def ask(host, keys, name):
    async def run():
        return await describe_unit(host.units(), keys, UUID, {"name": name})

    return asyncio.run(run())


def test_a_node_reports_its_paths_and_whether_it_keeps_keys(tmp_path):
    host, lun = Host(tmp_path), Lun()
    path = host.connect(lun)
    keys = SimpleNamespace(table=SimpleNamespace(watches={lun.name: None}, named={"naa.2"}))
    assert ask(host, None, lun.name) == DiskOfNode([path], False, cluster_tag(UUID))
    assert [ask(host, keys, name).keeps_keys for name in (lun.name, "naa.2", "naa.3")] == [True, True, False]
    assert ask(host, keys, "naa.3").paths == []
    with pytest.raises(ClusterError, match="needs the name"):
        ask(host, keys, 1)
