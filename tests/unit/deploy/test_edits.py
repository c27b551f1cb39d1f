"""The configurations that `corral config` makes from assignments, texts and earlier versions."""

import pytest

from corral.base.errors import ClusterError, ConfigurationError
from corral.base.time import SECOND
from corral.config import edits
from corral.config.schema import parse
from corral.config.secrets import masked
from corral.config.tables import differences, dotted, table_of, unstamped
from corral.config.text import dumps, stamped
from corral.config.toml import parse as parse_toml
from corral.config.tomlwrite import text_of
from corral.config.versions import PastVersion
from tests.support.configurations import CONFIG, TEXT

PASSWORD = "fence.devices.pdu.parameters.password"


def assigned(config, *words):
    return edits.assigned(config, [word.partition("=")[::2] for word in words])


def changed(old, new):
    return {dotted(each.key): each.new for each in differences(table_of(old), table_of(new))}


def history_of(*configs):
    return [PastVersion(at, 0, "", "", text_of(masked(table_of(each)))) for at, each in enumerate(configs)]


@pytest.mark.parametrize(
    ("word", "key", "value"),
    [
        ("detect=1.5", "detect", 1.5),
        ("cluster.poll=false", "poll", False),
        ("node.alpha.address=192.0.2.11:7400", "node.1.address", "192.0.2.11:7400"),
        ("node.beta.example.org.address=[2001:db8::2]:7400", "node.2.address", "[2001:db8::2]:7400"),
        ("node.3.name=007", "node.3.name", "007"),
        ("node.3.name=12", "node.3.name", "12"),
        ('node.3.name="gamma"', "node.3.name", "gamma"),
        ("node.2.votes=2", "node.2.votes", 2),
        ("cman.tie_breaker=2", "cman.tie_breaker", "2"),
        ("fence.post_join_delay=-1", "fence.post_join_delay", -1),
        ("fence.nodes.alpha.delay=5", "fence.nodes.1.delay", 5),
        (f'{PASSWORD}="1e3" # =', PASSWORD, '"1e3" # ='),
    ],
)
def test_an_assignment_changes_one_value(word, key, value):
    assert changed(CONFIG, assigned(CONFIG, word)) == {key: value}


def test_assignments_add_a_device_and_use_it():
    new = assigned(
        CONFIG,
        "fence.devices.bmc.agent=fence_ipmilan",
        'fence.nodes.3.methods=[{name = "power", devices = ["bmc"]}]',
        "fence.nodes.3.methods.power.devices.bmc.parameters.ip=192.0.2.33",
    )
    (use,) = new.fence.nodes[3].methods[0].uses
    assert (new.fence.device(use.device).agent, use.parameters) == ("fence_ipmilan", {"ip": "192.0.2.33"})


@pytest.mark.parametrize(
    ("word", "error"),
    [
        ("detekt=1", "did you mean detect"),
        ("detect=1,5", "expected a number"),
        ("detect=", "expected a number"),
        ("detect=nan", "expected a number"),
        ("detect=1\nrecover=9", "expected a number"),
        ("detect.x=1", "detect is a value"),
        ("version=7", "corrald sets version"),
        ("node..address=x", "is not a key"),
        ("node.delta.address=192.0.2.4:7400", "there is no node 'delta'.*corral node add"),
        ("node.1.address=192.0.2.2:7400", "a different one for each node"),
        ("node=1", "expected an array"),
        ("fence=1", "expected a table"),
        ("fence.devices.pdv.parameters.ip=x", "no element 'pdv'; it has .*pdu.*a new device also needs its `agent`"),
        ("detect=1.5x", r"expected a number \(0.1 to 120\), such as 1.5$"),
        ("link_priorities=1,2", r"from 0 to 255, such as \[0, 10\]$"),
        ("node.3.votes=-1", "^node 3: node.votes: expected 0 to 1000"),
        ("node.3.id=7", "a node keeps its id"),
        ("tie_breaker=lowest", "write cman.tie_breaker"),
        ("retry_delay=1", "write fence.retry_delay"),
        ("fence.nodes.1.methods.power.devices.bmc.parameters.plug=1", "no element 'bmc'; it has pdu"),
        ("node.3.name=\udcff", "not UTF-8"),
        ("certificates.revoked_before=1", "corral cert"),
    ],
)
def test_a_wrong_assignment_names_its_cause(word, error):
    with pytest.raises(ConfigurationError, match=error):
        assigned(CONFIG, word)


def test_an_assignment_within_a_value_that_another_one_has_spoilt_is_refused():
    for first in ("node=[1]", "node={}", "fence.nodes=[]", "fence.devices=[[]]", "cluster=[]"):
        for second in ("node.1.name=a", "fence.nodes.1.delay=1", "fence.devices.0.agent=a", "detect=1"):
            with pytest.raises(ConfigurationError):
                assigned(CONFIG, first, second)


def test_recover_follows_detect_unless_it_was_chosen():
    assert assigned(CONFIG, "detect=0.3", "poll=true").recover_ns == 3 * SECOND // 2
    assert assigned(assigned(CONFIG, "detect=0.3"), "detect=7").recover_ns == 35 * SECOND
    chosen = assigned(CONFIG, "recover=30")
    assert assigned(chosen, "detect=3").recover_ns == 30 * SECOND
    assert edits.without(chosen, ["recover"]) == CONFIG


def test_unset_tells_a_default_from_a_misspelt_key():
    assert edits.without(CONFIG, ["poll", "cman.two_node"]) == CONFIG
    assert changed(CONFIG, edits.without(CONFIG, [PASSWORD])) == {PASSWORD: None}
    for key, error in (("pol", "did you mean poll"), (f"{PASSWORD}s", "is not set"), ("uuid", "uuid is missing")):
        with pytest.raises(ConfigurationError, match=error):
            edits.without(CONFIG, [key])


def test_a_masked_text_has_no_secret_and_gets_each_one_back():
    text = text_of(masked(table_of(CONFIG)))
    assert "planted" not in text
    assert edits.from_document(parse_toml(text, "edited"), CONFIG) == CONFIG
    typed = edits.from_document(parse_toml(text.replace('password = "***"', 'password = "new"'), "edited"), CONFIG)
    assert changed(CONFIG, typed) == {PASSWORD: "new"}


def test_a_mask_without_a_secret_is_refused_with_its_line():
    text = TEXT.replace("planted-one", "***").replace("pdu", "switch")
    with pytest.raises(ConfigurationError, match=r"edited:24: fence.devices.switch.parameters.password is a secret"):
        edits.from_document(parse_toml(text, "edited"), CONFIG)


def test_a_rollback_takes_the_present_secrets():
    present = assigned(CONFIG, "detect=1", f"{PASSWORD}=newer")
    assert changed(CONFIG, edits.rolled_back(present, history_of(CONFIG, present), 0)) == {PASSWORD: "newer"}


def test_a_rollback_is_refused_without_its_secret_its_version_or_its_nodes():
    with pytest.raises(ClusterError, match=f"version 0 needs the secret {PASSWORD}"):
        edits.rolled_back(edits.without(CONFIG, [PASSWORD]), history_of(CONFIG), 0)
    with pytest.raises(ClusterError, match="version 5 is not in the history; it has versions 0 to 0"):
        edits.rolled_back(CONFIG, history_of(CONFIG), 5)
    two = edits.without(CONFIG, ["fence.nodes.3", "node.3"])
    with pytest.raises(ClusterError, match=r"add node 3.*corral node add"):
        edits.rolled_back(two, history_of(CONFIG), 0)
    with pytest.raises(ClusterError, match=r"remove node 3.*corral node remove"):
        edits.rolled_back(CONFIG, history_of(two), 0)


def test_a_rollback_across_a_change_of_the_nodes_restores_the_other_settings():
    two = assigned(edits.without(CONFIG, ["fence.nodes.3", "node.3"]), "cman.two_node=true")
    present = assigned(two, "poll=false", "node.1.name=first")
    assert edits.rolled_back(present, history_of(CONFIG), 0) == two

    own_device = ("fence.devices.bmc.agent=fence_ipmilan", "fence.devices.bmc.parameters.password=its-own")
    three = assigned(CONFIG, *own_device, 'fence.nodes.3.methods=[{name = "power", devices = ["bmc"]}]')
    present = assigned(three, "poll=false", "fence.devices.unused.agent=manual")
    assert changed(three, edits.rolled_back(present, history_of(two), 0)) == {}


def test_a_file_of_an_older_version_names_what_it_would_undo_and_can_be_merged():
    present = stamped(assigned(CONFIG, "detect=1", "node.1.name=first"), 1)
    history = history_of(CONFIG, present)
    edited = assigned(CONFIG, "node.1.address=192.0.2.11:7400", "detect=1")
    assert edits.newer_changes(present, history, edited) == ["node.1.name"]
    assert changed(present, edits.merged_into(present, history, edited)) == {"node.1.address": "192.0.2.11:7400"}
    assert edits.newer_changes(present, history[1:], edited) == ["node.1.address", "node.1.name"]
    with pytest.raises(ClusterError, match="may have changed detect;"):
        edits.merged_into(present, history, assigned(CONFIG, "detect=3"))


def test_a_file_of_an_older_version_does_not_bring_an_old_password_back():
    present = stamped(assigned(CONFIG, f"{PASSWORD}=newer"), 1)
    history, edited = history_of(CONFIG, present), assigned(CONFIG, "detect=3")
    assert edits.newer_changes(present, history, edited) == [PASSWORD]
    with pytest.raises(ClusterError, match=PASSWORD):
        edits.merged_into(present, history, edited)
    assert edits.combined(CONFIG, edited, present) == unstamped(assigned(present, "detect=3"))


def test_no_earlier_version_or_text_undoes_a_revocation():
    revoked = stamped(parse(TEXT + "[certificates]\nrevoked_before = { 2 = 1800000000 }\n", ""), 1)
    assert revoked.certificates != CONFIG.certificates
    assert edits.rolled_back(revoked, history_of(CONFIG, revoked), 0).certificates == revoked.certificates
    assert edits.from_document(parse_toml(TEXT, "old"), revoked).certificates == revoked.certificates
    with pytest.raises(ConfigurationError, match="corral cert"):
        edits.from_document(parse_toml(dumps(revoked).replace("1800000000", "1700000000"), "edited"), revoked)
