"""The history of the configuration, and the decisions about a node's cluster.toml."""

import zlib

import pytest
from msgspec.structs import replace

from corral.base.errors import ConfigurationError
from corral.config import edits, history
from corral.config.fence import reservation_fencing
from corral.config.rewrite import rewritten
from corral.config.schema import parse
from corral.config.secrets import masked, secrets_of
from corral.config.tables import table_of
from corral.config.text import dumps, is_edited, stamped
from corral.config.versions import Revision
from corral.ipc import changes
from corral.ipc.condition import FileState
from corral.node.membership import configfile
from corral.node.membership.configfile import Known, plan_for
from tests.support.configurations import CONFIG, TEXT
from tests.support.plants.beside import caught_by

FIRST = history.revision_of(table_of(CONFIG), 0, 0, "", "").text
ONE = stamped(edits.assigned(CONFIG, [("detect", "3")]), 1)
TWO = stamped(edits.assigned(ONE, [("poll", "false")]), 2)


def plan(text, config, started=CONFIG, first=FIRST, **more):
    return plan_for(Known(config, started, first), "cluster.toml", None if text is None else text.encode(), **more)


def test_the_arguments_of_a_membership_program_are_secrets_and_the_deciding_disk_is_none():
    table = {"cman": {"program": ["/bin/members", "--token", "planted"]}}
    assert masked(table) == {"cman": {"program": ["/bin/members", "***", "***"]}}
    assert secrets_of(table_of(replace(CONFIG, fence=reservation_fencing((1, 2, 3), "naa.6001405abcdef")))) == {}


@pytest.mark.parametrize("size", [10, 60_000, 300_000])
def test_the_history_is_bounded_and_keeps_its_newest_entries(size):
    kept = ()
    for version in range(40):
        kept = history.appended(kept, Revision(version, 0, "", "", "x" * size))
    assert [each.version for each in kept] == list(range(40 - len(kept), 40))
    assert len(kept) == {10: history.REVISIONS_MAX, 60_000: 4, 300_000: 1}[size]


def test_a_configuration_travels_only_within_its_limits():
    assert changes.unpack(changes.pack(TEXT)) == TEXT
    with pytest.raises(ConfigurationError, match="accepts at most"):
        changes.pack("#" * (changes.TEXT_MAX + 1))
    for packed in (b"", b"text", changes.pack(TEXT)[:-9], zlib.compress(b"\xff"), zlib.compress(bytes(1 << 24))):
        with pytest.raises(ConfigurationError):
            changes.unpack(packed)


@pytest.mark.parametrize(
    "words",
    [
        ["detect=3"],
        ["recover=30", "node.2.address=192.0.2.22:7400"],
        ["fence.devices.pdu.parameters.password=other", "fence.retry_delay=9"],
        ["fence.devices.bmc.agent=fence_ipmilan", "fence.nodes.3.methods.by-hand.devices.0=bmc"],
        ["cman.last_man_standing=true"],
    ],
    ids=lambda words: words[0],
)
def test_a_rewritten_file_keeps_its_comments_there_and_back(words):
    new = stamped(edits.assigned(CONFIG, [word.partition("=")[::2] for word in words]), 1)
    text = rewritten(TEXT, CONFIG, new)
    back = rewritten(text, new, stamped(CONFIG, 2))
    assert (parse(text, ""), parse(back, "")) == (new, stamped(CONFIG, 2))
    assert not is_edited(parse(text, ""))
    for comment in ("# The cluster in the cellar.", "# the switch is slow", "# the loud one", "# rack 4"):
        assert comment in text
        assert comment in back


def test_a_rewritten_file_loses_and_gains_a_node():
    two = stamped(edits.without(CONFIG, ["fence.nodes.3", "node.3"]), 1)
    text = rewritten(TEXT, CONFIG, two)
    back = rewritten(text, two, stamped(CONFIG, 2))
    assert (parse(text, ""), parse(back, "")) == (two, stamped(CONFIG, 2))
    assert "# the loud one" in back


def test_a_file_that_is_behind_gets_the_present_version():
    for text, started, keep in ((TEXT, CONFIG, True), (TEXT, ONE, True), (dumps(ONE), CONFIG, False)):
        found = plan(text, TWO, started)
        assert (parse(found.text, ""), found.keep, found.condition.state) == (TWO, keep, FileState.CURRENT)


def test_a_file_that_is_current_or_newer_stays():
    assert plan(TEXT + "# a remark\n", CONFIG) == (plan(dumps(CONFIG), CONFIG).condition, None, False, False)
    assert (plan(dumps(TWO), ONE).text, plan(dumps(TWO), ONE).condition.state) == (None, FileState.NEWER)


def test_an_edit_is_reported_and_never_replaced():
    renamed, password = TEXT.replace("alpha", "first"), TEXT.replace("planted-one", "planted-new")
    for found, key in (
        (plan(renamed, CONFIG, first=None), "node.1.name"),
        (plan(renamed, TWO), "node.1.name"),
        (plan(renamed, TWO, first=None), "node.1.name"),
        (plan(renamed, TWO, started=parse(renamed, "")), "node.1.name"),  # The node was away during the first change.
        (plan(password, TWO), "fence.devices.pdu.parameters.password"),
        (plan(password, TWO, started=ONE), "fence.devices.pdu.parameters.password"),
        (plan(dumps(ONE).replace("alpha", "first"), TWO), "node.1.name"),
        (plan(dumps(TWO).replace("alpha", "first"), ONE), "node.1.name"),
    ):
        assert (found.text, found.condition.state) == (None, FileState.EDITED)
        assert key in found.condition.keys
        assert "planted" not in found.condition.phrase()


@caught_by("CONFIG-4", test_an_edit_is_reported_and_never_replaced)
def test_plant_edits_are_overwritten(monkeypatch):
    monkeypatch.setattr(configfile, "_has_edit", lambda known, found: not known.config.version)


def test_an_edit_that_was_applied_gets_its_version():
    text = TEXT.replace("detect = 2", "detect = 3")
    found = plan(text, ONE)
    assert (parse(found.text, ""), found.keep) == (ONE, False)


@pytest.mark.parametrize("text", [None, "", "[cluster", TEXT.replace("detect", "detekt")])
def test_a_wrong_file_is_reported_and_replaced_only_on_request(text):
    assert (plan(text, ONE).text, plan(text, ONE).condition.state) == (None, FileState.INVALID)
    found = plan(text, ONE, reset=True)
    assert (parse(found.text, ""), found.keep) == (ONE, text is not None)
