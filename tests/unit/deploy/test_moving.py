"""`corral config move` writes only addresses and the transport, and only into a file that is in effect."""

import pytest

from corral.base.errors import ConfigurationError
from corral.config.schema import CommTable, load
from corral.config.text import dumps, is_edited
from corral.deploy.moving import move
from tests.unit.node.configs import config_of


@pytest.mark.parametrize("version", [0, 4])
def test_the_file_keeps_its_version_comments_and_mode(tmp_path, version):
    path = tmp_path / "cluster.toml"
    path.write_text(f"# mine\n{dumps(config_of(version))}")
    path.chmod(0o640)
    move(path, [("node.2.address", "new:2")], str(tmp_path / "none"))
    found = load(path)
    assert (found.version, found.node(2).address, is_edited(found)) == (version, "new:2", False)
    assert (path.read_text().startswith("# mine"), path.stat().st_mode & 0o777) == (True, 0o640)


def test_the_transport_changes_and_takes_its_settings_with_it(tmp_path):
    path, socket = tmp_path / "cluster.toml", str(tmp_path / "none")
    path.write_text(dumps(config_of(4)))
    move(path, [("comm.provider", "tipc"), ("comm.settings.realm", "blue")], socket)
    assert (load(path).comm, is_edited(load(path))) == (CommTable("tipc", {"realm": "blue"}), False)
    with pytest.raises(ConfigurationError, match="installed package"):
        move(path, [("comm.provider", "absent")], socket)
    move(path, [("comm.provider", "tcp")], socket)
    assert load(path) == config_of(4)
    assert "comm" not in path.read_text(), "earlier versions refuse that table"


@pytest.mark.parametrize(
    ("host", "assignment", "reason"),
    [("n1", ("detect", "3"), "only `address` and `links`"), ("x", ("node.2.address", "new:2"), "has an edit")],
)
def test_other_changes_are_refused(tmp_path, host, assignment, reason):
    path, text = tmp_path / "cluster.toml", dumps(config_of(4)).replace("n1:1", f"{host}:1")
    path.write_text(text)
    with pytest.raises(ConfigurationError, match=reason):
        move(path, [assignment], str(tmp_path / "none"))
    assert path.read_text() == text
