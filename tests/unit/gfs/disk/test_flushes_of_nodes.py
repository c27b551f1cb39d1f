"""What one node has written without a flush, and another one relies on."""

from corral.api.gfs import ROOT
from corral.gfs.disk.format import BLOCK
from tests.support.engines.gfs.nodes import ME
from tests.unit.gfs.pair import Pair


def test_a_node_flushes_the_device_before_it_commits_what_another_one_handed_over() -> None:
    """The other journal may have a header in the device's cache, without which its older images are replayed after a
    power loss, over the newer ones."""
    pair = Pair()
    log = pair.cluster.disk.log = []
    for node in pair.cluster.nodes:
        node.filesystem.volume.device.disk.log = log
    pair.run(pair.one.mkdir(ROOT, b"one", 0o755, ME))
    pair.run(pair.two.mkdir(ROOT, b"two", 0o755, ME))
    handed_over = len(log)
    pair.run(pair.two.fsyncdir(ROOT, 0, data_only=False))
    ring = pair.two.volume.journal.ring
    places = {ring.address(at) for at in range(ring.blocks)}
    kinds = [
        "commit" if what == "write" and offset // BLOCK in places else what for what, offset, _ in log[handed_over:]
    ]
    assert "flush" in kinds[: kinds.index("commit")]
