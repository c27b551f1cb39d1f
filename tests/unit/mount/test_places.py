"""The mount of a datastore is recognised by its place."""

from pathlib import Path

import pytest

from corral.corrald import fstab
from corral.ipc.control import AttachedDatastore
from corral.mount.places import is_device_of, is_place_of


def test_links_are_followed(tmp_path: Path) -> None:
    (tmp_path / "real" / "vms").mkdir(parents=True)
    for link, target in (("srv", "real"), ("real/last", "vms"), ("loop", "loop")):
        (tmp_path / link).symlink_to(target)
    found = {
        place: is_place_of("/socket", f"{tmp_path}/real/vms", AttachedDatastore("vms", f"{tmp_path}/{place}"))
        for place in ("real/vms", "srv/vms", "srv/last", "srv/other", "loop")
    }
    assert [place for place in found if found[place]] == ["real/vms", "srv/vms", "srv/last"]


def test_a_node_of_a_local_cluster_has_places_of_its_own(tmp_path: Path) -> None:
    (tmp_path / "cluster.toml").touch()
    socket, datastore = f"{tmp_path}/node2/corrald.sock", AttachedDatastore("vms", "/srv/vms")
    places = [f"{tmp_path}/node2/mnt-vms", f"{tmp_path}/node2/mnt", f"{tmp_path}/node1/mnt-vms", "/srv/vms"]
    assert [place for place in places if is_place_of(socket, place, datastore)] == places[:1]


@pytest.mark.parametrize(
    ("line", "accepted"),
    [
        ("/dev/old /srv/vms corral x-corral.datastore=1", "new"),
        ("/dev/new /srv/vms corral x-corral.datastore=2", "new"),
        ("/dev/edited /srv/vms corral x-corral.datastore=2", "new edited"),
        ("/dev/old /srv/vms corral defaults", "old new edited"),
    ],
)
def test_a_line_from_an_earlier_table_does_not_name_the_lun(monkeypatch, line, accepted):
    monkeypatch.setattr(fstab, "read", lambda: line)
    datastore = AttachedDatastore("vms", "/srv/vms", device="/dev/new", checksum="2")
    assert [each for each in ("old", "new", "edited") if is_device_of(f"/dev/{each}", datastore)] == accepted.split()
