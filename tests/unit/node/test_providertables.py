"""The tables of providers in cluster.toml: their checks, their secrets, and machines that lack their packages."""

import msgspec
import pytest
from msgspec.structs import replace

from corral.base.errors import ConfigurationError, ProviderError
from corral.config import edits
from corral.config.providers import LOCK_MANAGERS, MEMBERSHIPS, TRANSPORTS
from corral.config.schema import parse
from corral.config.secrets import masked, unmasked
from corral.config.tables import table_of
from corral.config.text import dumps, is_edited, stamped
from corral.config.toml import parse as parse_toml
from corral.node.answers.report import redactor_of, without_secrets
from corral.node.membership.changes import fixed_setting
from corral.node.membership.record import pack, record_of, unpack
from tests.support.packages import install

PLAIN = """\
[cluster]
name = "home"
uuid = "7d0a2f6e-3c41-4b0e-9d3b-6a1f0c5e8b27"
[[node]]
id = 1
address = "192.0.2.1:7400"
[fence]
devices = [{ name = "operator", agent = "manual" }]
nodes.1.methods = [{ name = "by-hand", devices = ["operator"] }]
"""
HEADS = {
    "cman.settings": '[cman]\nprovider = "own"\n[cman.settings]\n',
    "comm.settings": '[comm]\nprovider = "own"\n[comm.settings]\n',
    "lockproto.own": "\n\n[lockproto.own]\n",
}
VALUES = 'port = 7\ntoken = "hunter2"\nspare = ["swordfish"]\n'
each_table = pytest.mark.parametrize("table", HEADS)


class Own:
    class Settings(msgspec.Struct):
        port: int = 1
        token: str = ""
        spare: list[str] = []

        def __post_init__(self):
            if self.token.startswith("bad"):
                raise ValueError(f"{self.token} is no token")
            if self.port == 13:
                raise KeyError("unlucky")
            if self.port == 14:
                raise SystemExit("fatal")


@pytest.fixture
def installed(monkeypatch, tmp_path):
    for kind in (MEMBERSHIPS, TRANSPORTS, LOCK_MANAGERS):
        install(monkeypatch, tmp_path, kind, own=Own, broken="no_such_module:Own")


def test_defaults_are_not_written_because_earlier_versions_refuse_them():
    config = parse(PLAIN + '[comm]\nprovider = "tcp"\n[cman.settings]\n[lockproto.own]\n', "f")
    assert dumps(config) == dumps(parse(PLAIN, "f"))
    assert not {"comm", "cman", "lockproto"} & table_of(config).keys()


@each_table
def test_a_table_survives_the_file_the_record_and_a_change(installed, table):
    config = stamped(parse(PLAIN + HEADS[table] + VALUES, "f"), 1)
    assert not is_edited(parse(dumps(config), "f"))
    assert unpack(replace(record_of(config), configuration=pack(config, ())))[0] == config
    changed = edits.assigned(config, [(f"{table}.port", "8")])
    assert edits.value_at(changed, table_of(changed), table) == {"port": 8, "token": "hunter2", "spare": ["swordfish"]}
    unset = edits.without(changed, [f"{table}.port"])
    assert edits.value_at(unset, table_of(unset), f"{table}.port") is None
    with pytest.raises(ConfigurationError, match="prot is unknown; did you mean port"):
        edits.assigned(config, [(f"{table}.prot", "8")])


@each_table
@pytest.mark.parametrize(
    ("line", "sentence"),
    [
        ("prot = 1", r"^f:13: TABLE.prot is unknown; did you mean port\?"),
        ('port = "x"', "^f:13: TABLE.port: expected a whole number"),
        ("port = 2027-01-01", "^f:13: TABLE.port: expected text, true, false, or a finite number"),
        ("port = nan", "^f:13: TABLE.port: expected text, true, false, or a finite number"),
        ('token = "bad-secret"', r"^f:12: TABLE: \*\*\* is no token$"),
        ("port = 13", r"^f:12: TABLE: the .* own cannot check its settings \(KeyError: 'unlucky'\)$"),
        ("port = 14", r"^f:12: TABLE: the .* own cannot check its settings \(SystemExit: fatal\)$"),
        (f"spare = {['x' * 100] * 100}", r"^f:12: \S+ the settings of all providers have more than 8192 bytes"),
    ],
)
def test_a_wrong_setting_is_refused_with_its_line(installed, table, line, sentence):
    with pytest.raises(ConfigurationError, match=sentence.replace("TABLE", table)):
        edits.from_document(parse_toml(PLAIN + HEADS[table] + line, "f"), parse(PLAIN, "f"))


@each_table
def test_secrets_stay_out_of_reports_and_of_the_history(table):
    config = parse(PLAIN + HEADS[table] + VALUES, "f", for_node=False)
    for shown in (dumps(without_secrets(config)), str(masked(table_of(config)))):
        assert "hunter2" not in shown
        assert "swordfish" not in shown
    assert redactor_of(config).text("hunter2, swordfish, 7") == "***, ***, 7"
    assert unmasked(masked(table_of(config)), table_of(config)) == table_of(config)
    assert "hunter2" in dumps(config)


@pytest.mark.parametrize("table", ["cman.settings", "comm.settings"])
def test_a_node_needs_its_membership_and_transport_and_a_tool_does_not(installed, table):
    for name, sentence in (("absent", "or that of an installed package, got 'absent'"), ("broken", "cannot be loaded")):
        text = PLAIN + HEADS[table].replace("own", name) + VALUES
        with pytest.raises(ConfigurationError, match=f"^f:11: .*{sentence}"):
            parse(text, "f")
        assert "hunter2" in dumps(parse(text, "f", for_node=False))


def test_a_node_starts_without_the_package_of_a_lock_manager():
    assert parse(PLAIN + "[lockproto.absent]\nport = 7", "f").lockproto == {"absent": {"port": 7}}


def test_a_built_in_membership_has_no_settings():
    with pytest.raises(ConfigurationError, match=r"^f:10: cman\.settings: only the membership of a package"):
        parse(PLAIN + "[cman.settings]\nport = 7", "f")


def test_a_running_cluster_keeps_its_transport(installed):
    old = parse(PLAIN, "f")
    assert "`corral config move`" in fixed_setting(old, edits.assigned(old, [("comm.provider", "own")]))


def test_outdated_settings_stop_neither_a_tool_nor_a_node_that_can_run(installed):
    for table in HEADS:
        parse(PLAIN + HEADS[table] + "former = 1\n", "f", for_node=False)
    outdated = parse(PLAIN + HEADS["lockproto.own"] + "former = 1\n", "f")
    with pytest.raises(ConfigurationError, match="former is unknown"):
        edits.assigned(outdated, [("detect", "3")])
    assert edits.without(outdated, ["lockproto.own.former"]).lockproto == {}


def test_other_packages_do_not_decide_which_provider_is_loaded(installed, monkeypatch, tmp_path, capsys):
    def package(name, entries):
        (tmp_path / f"{name}-1.dist-info").mkdir()
        (tmp_path / f"{name}-1.dist-info/METADATA").write_text(f"Name: {name}\n")
        (tmp_path / f"{name}-1.dist-info/entry_points.txt").write_text(entries)

    package("damaged", "[console_scripts]\nno equals sign\n")
    package("rival", "[corral.transport]\nown = rival:Own\nloud = loud_provider:Loud\n")
    (tmp_path / "loud_provider.py").write_text("print('a banner')\nLoud = 7\n")
    monkeypatch.syspath_prepend(tmp_path)
    assert (MEMBERSHIPS.load("own"), TRANSPORTS.load("loud"), capsys.readouterr().out) == (Own, 7, "")
    with pytest.raises(ProviderError, match=r"rival:Own and .*:Own both provide"):
        TRANSPORTS.load("own")


def test_a_fault_of_a_provider_shows_none_of_its_secrets():
    table = {"port": "7400", "login": {"keys": ["swordfish"]}}
    with (
        pytest.raises(ProviderError, match=r"\(SystemExit: \*\*\* at 7400\)"),
        TRANSPORTS.blaming("own", "start", table),
    ):
        raise SystemExit("swordfish at 7400")
