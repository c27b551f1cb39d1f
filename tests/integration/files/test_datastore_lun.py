"""A real mount at the place of a datastore checks its LUN and the configuration (HOST-9)."""

import os
from pathlib import Path

import pytest
from msgspec.structs import replace

from corral.asking import answer_to
from corral.config.datastores import DatastoreConfig
from corral.deploy.changing import change
from corral.ipc.answers import MOUNTS
from corral.mount import images
from tests.integration.commands import Local, command, local
from tests.support.real.stories import until

__all__ = ["local"]  # a fixture

OTHER = "7d0a2f6e-3c41-4b0e-9d3b-6a1f0c5e8b27"


@pytest.mark.slow
@pytest.mark.fuse
@pytest.mark.parametrize("local", [["--nodes=1", "--detect=2"]], indirect=True)
def test_a_refusal_is_reported_and_a_stopped_datastore_outlasts_a_restart(local: Local, tmp_path: Path) -> None:
    def configure(*, stopped: bool) -> None:
        datastores = (DatastoreConfig("vms", str(lun), stopped=stopped),)
        change(socket, lambda old: replace(old, datastores=datastores), "a test")

    def mount(*, check: bool = False) -> str:
        return command("--socket", socket, "gfs", "mount", str(lun), str(place), check=check).stderr

    lun, place, socket, config = (
        tmp_path / "lun",
        local.directory / "node1/mnt-vms",
        local.socket(1),
        local.layout.load(),
    )
    images.mkfs(lun, 32 << 20, cluster=config.name, name="vms", journals=2, tell=print)
    images.set_cluster(lun, OTHER)
    place.mkdir()
    configure(stopped=False)
    before = lun.read_bytes()
    assert "another cluster" in mount()
    assert lun.read_bytes() == before
    until(
        lambda: [(each.state, OTHER in each.reason) for each in answer_to(MOUNTS, socket)] == [("missing", True)],
        "corrald to report the refusal",
    )
    until(lambda: OTHER in local.layout.node(1).log.read_text(), "the refusal in the log")

    images.set_cluster(lun, config.uuid)
    assert all(line.startswith("the mount waits for ") for line in mount(check=True).splitlines())
    with (place / "image").open("wb", buffering=0) as file:
        configure(stopped=True)
        command("node", "restart", "1", local.dir)
        file.write(b"goes on")
        os.fsync(file.fileno())
    command("gfs", "umount", str(place))
    assert "`corral datastore start vms`" in mount()
