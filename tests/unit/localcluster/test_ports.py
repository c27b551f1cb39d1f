"""Ports of local clusters that are made at the same time."""

import pytest

from corral.base.errors import ClusterError
from corral.localcluster import layout


def test_two_clusters_get_different_ports_before_their_nodes_listen(monkeypatch: pytest.MonkeyPatch) -> None:
    first = layout.free_port(set())
    monkeypatch.setattr(layout, "PORTS", range(first, first + 1))
    with pytest.raises(ClusterError, match="no free port"):
        layout.free_port(set())
