"""Every way to a configuration checks what it changes, and a stored value stops neither a node nor another change."""

import pytest
from msgspec.structs import replace

from corral.base.errors import ConfigurationError
from corral.config import edits
from corral.config.datastores import DatastoreConfig
from corral.config.schema import parse
from corral.config.text import dumps
from corral.deploy.changing import check_proposal
from corral.localcluster.layout import Layout, make
from tests.support.configurations import CONFIG

OLD = replace(CONFIG, datastores=(DatastoreConfig("vms", "/dev/sdb"),))
OPTIONS, NAME = "datastore.vms.options", "node.3.name"


@pytest.mark.parametrize(
    ("key", "value", "words"),
    [
        (OPTIONS, "Discard", "datastore vms: corral has no mount option 'Discard'"),
        (OPTIONS, "grace=0", "grace= takes a number of seconds"),
        (OPTIONS, "grace=1M", "minutes or months"),
        (OPTIONS, "lockproto=lock_nolock", "allows one mount"),
        (OPTIONS, "lockproto=lock_dml", "lock_dml"),
        (OPTIONS, "remount", "no host can join"),
        (OPTIONS, "ro,norecovery", "no host can join"),
        *((NAME, name, "a node cannot be named") for name in ("2", "-f", "a b", "../x")),
    ],
)
def test_a_wrong_value_is_refused_when_it_is_new_and_loads_when_it_is_stored(key, value, words):
    new = edits.assigned(OLD, [(key, value)])
    for old in (OLD, None):
        with pytest.raises(ConfigurationError, match=words):
            check_proposal(old, new)
    stored = parse(dumps(new), "cluster.toml")
    assert stored == new
    check_proposal(stored, edits.assigned(stored, [(OPTIONS, f"{stored.datastores[0].options},discard")]))


@pytest.mark.parametrize(
    ("key", "value"),
    [
        (OPTIONS, 'discard,grace=5min,lockproto=lock_dlm,context="u:r:t:s0:c1,c2",nofail'),
        ("datastore.vms.guests", "yes"),
        *((NAME, name) for name in ("3", '""', "host-3.example.org")),
    ],
)
def test_a_right_value_passes(key, value):
    new = edits.assigned(OLD, [(key, value)])
    check_proposal(OLD, new)
    assert new.datastores != OLD.datastores or key == NAME


@pytest.mark.parametrize(
    ("key", "value", "words"),
    [("node.1.name", "2", "a node cannot be named"), ("fence.devices.process.agent", "proces", "did you mean process")],
)
def test_a_local_cluster_has_the_checks_of_a_real_one(tmp_path, key, value, words):
    with pytest.raises(ConfigurationError, match=words):
        make(Layout(tmp_path), 3, assignments=[(key, value)])
    assert not Layout(tmp_path).config.exists()
