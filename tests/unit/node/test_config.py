"""The configuration file: valid files in every form in which editors save them, and invalid files, which fail with one
sentence."""

import re
import tomllib
from pathlib import Path
from typing import Any

import msgspec
import msgspec.inspect
import pytest
import tomlkit

from corral.api.fence import Device, DeviceUse, FenceConfig, Method, NodeFencing, process_fencing
from corral.base.errors import ConfigurationError
from corral.base.time import SECOND
from corral.config.datastores import DatastoreConfig
from corral.config.schema import ClusterConfig, ClusterTable, CmanTable, CommTable, NodeConfig, load, parse
from corral.config.text import dumps, write
from tests.support import manual

UUID = "11111111-2222-3333-4444-555555555555"
GOOD = f"""
[cluster]
name = "home"
uuid = "{UUID}"
detect = 0.5
[[node]]
id = 2
address = "127.0.0.1:7402"
[[node]]
id = 1
name = "zoë"
address = "127.0.0.1:7401"
[fence]
devices = [
  {{name = "process", agent = "process"}},
  {{name = "pdu", agent = "fence_apc", parameters = {{passwd = "hunter2"}}}},
]
[fence.nodes.1]
methods = [{{name = "kill", devices = ["process"]}}]
[fence.nodes.2]
methods = [{{name = "kill", devices = ["process"]}}]
"""


def test_recover_defaults_to_five_times_detect_and_nodes_are_sorted() -> None:
    config = parse(GOOD, "test")
    assert config.detect_ns == SECOND // 2
    assert config.recover_ns == 5 * SECOND // 2
    assert config.node_ids == (1, 2)


def test_disk_timeout_has_a_default_that_is_not_written() -> None:
    config = parse(GOOD, "test")
    assert config.disk_limit_ns == 60 * SECOND
    assert "disk_timeout" not in dumps(config)
    assert parse(GOOD.replace("detect = 0.5", "detect = 10"), "test").disk_limit_ns == 100 * SECOND
    chosen = parse(GOOD.replace("detect = 0.5", "detect = 0.5\ndisk_timeout = 5"), "test")
    assert parse(dumps(chosen), "test").disk_limit_ns == 5 * SECOND
    with pytest.raises(ConfigurationError, match=r"disk_timeout: expected 2 x recover \(5\)"):
        parse(GOOD.replace("detect = 0.5", "detect = 0.5\ndisk_timeout = 4"), "test")


def test_a_written_configuration_reads_back_the_same(tmp_path: Path) -> None:
    config = ClusterConfig(
        "home",
        UUID,
        SECOND,
        5 * SECOND,
        (NodeConfig(1, "127.0.0.1:7401", "a"), NodeConfig(2, "[::1]:7402")),
        process_fencing((1, 2)),
    )
    path = tmp_path / "cluster.toml"
    write(config, path)
    assert load(path) == config


# --- every option ----------------------------------------------------------------------------------------------------


def settings_of(kind):
    """Returns the described fields of a table by their keys."""
    fields = msgspec.inspect.type_info(kind).fields
    return {each.encode_name: each.type.extra["setting"] for each in fields if hasattr(each.type, "extra")}


def reference(kind):
    """Returns the table of the manual."""
    rows = ["| key | accepted | default | meaning |", "|---|---|---|---|"]
    fields = {field.encode_name: field for field in msgspec.structs.fields(kind)}
    for key, described in settings_of(kind).items():
        value = fields[key].default
        written = str(value).lower() if isinstance(value, bool) else value  # as in TOML
        default = described.default or ("" if fields[key].required else f"`{written}`")
        rows.append(f"| `{key}` | {described.accepted} | {default} | {described.meaning} |")
    return "\n".join(rows) + "\n"


def examples(kind: type[msgspec.Struct]) -> dict[str, Any]:
    return {key: described.example for key, described in settings_of(kind).items()}


@pytest.mark.parametrize("kind", [ClusterTable, NodeConfig, CmanTable])
def test_every_option_is_described_and_has_an_example_that_is_not_its_default(kind: type[msgspec.Struct]) -> None:
    fields = [field for field in msgspec.structs.fields(kind) if field.name != "settings"]  # It is a provider's table.
    assert list(examples(kind)) == [field.encode_name for field in fields]
    for field in fields:
        assert examples(kind)[field.encode_name] != field.default


@pytest.mark.parametrize("without", [("two_node",), ("witness", "votes", "last_man_standing", "tie_breaker")])
def test_every_option_survives_reading_and_writing(without) -> None:
    """The options of the two cases exclude each other."""
    node, cman = ({k: v for k, v in examples(kind).items() if k not in without} for kind in (NodeConfig, CmanTable))
    other = {"id": 2, "address": "192.0.2.2:7400"}
    fence = msgspec.to_builtins(process_fencing([1, 2]), str_keys=True)
    file = {"cluster": examples(ClusterTable), "node": [node, other], "cman": cman, "fence": fence}
    config = parse(tomlkit.dumps(file), "test")
    assert tomllib.loads(dumps(config)) == file
    assert parse(dumps(config), "test") == config


FENCING = FenceConfig(
    devices=[
        Device("pdu", "fence_apc", {"ip": "192.0.2.9"}, proof="powered", timeout=9.0, limit=2),
        Device("operator", "manual"),
    ],
    nodes={1: NodeFencing([Method("power", [DeviceUse("pdu", {"plug": "1"})], action="reboot")], delay=3.0)},
    post_join_delay=7.0,
    post_fail_delay=1.0,
    retry_delay=2.0,
    concurrent=3,
    startup=False,
)


def test_every_option_of_fencing_survives_reading_and_writing() -> None:
    fencing = FENCING.nodes[1]
    for struct in (FENCING, FENCING.devices[0], fencing, fencing.methods[0], fencing.methods[0].groups[0][0]):
        for field in msgspec.structs.fields(struct):
            assert getattr(struct, field.name) != field.default, f"give {field.name} another value in FENCING"
    config = ClusterConfig("home", UUID, SECOND, 5 * SECOND, (NodeConfig(1, "[::1]:7402"),), FENCING)
    assert parse(dumps(config), "test") == config


@pytest.mark.parametrize("kind", [ClusterTable, NodeConfig, DatastoreConfig, CmanTable, CommTable])
def test_the_manual_has_every_option(kind: type[msgspec.Struct]) -> None:
    table = reference(kind)
    assert table in manual.page("configuration.md").read_text(), (
        f"docs/reference/configuration.md should have:\n{table}"
    )


@pytest.mark.parametrize("kind", [FenceConfig, Device, NodeFencing, Method])
def test_the_manual_has_every_option_of_fencing_with_its_default(kind: type[msgspec.Struct]) -> None:
    rows = re.findall(r"^\| `?(\w+)`? \| (.*?) ?\|", manual.page("fence-table.md").read_text(), flags=re.M)
    for field in msgspec.structs.fields(kind):
        defaults = {default for key, default in rows if key == field.encode_name}
        assert defaults or field.encode_name in ("devices", "nodes"), f"fence-table.md lacks {field.encode_name}"
        if isinstance(field.default, str | int | float) and field.default != "":
            written = str(field.default).lower() if isinstance(field.default, bool) else str(field.default)
            assert written in defaults, f"fence-table.md: {field.encode_name} is {written} by default"


# --- as editors save it
# ------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-32", "utf-16-be with a mark"])
@pytest.mark.parametrize("end", ["\n", "\r\n", "\r"])
def test_every_encoding_with_a_byte_order_mark_is_read(tmp_path: Path, encoding: str, end: str) -> None:
    text = GOOD.replace("\n", end)
    path = tmp_path / "cluster.toml"
    path.write_bytes(f"\ufeff{text}".encode("utf-16-be") if " " in encoding else text.encode(encoding))
    assert load(path) == parse(GOOD, "test")


@pytest.mark.parametrize(
    ("data", "expected"),
    [
        (GOOD.encode("latin-1"), "cluster.toml:11: byte 0xeb is not UTF-8"),
        (GOOD.encode("utf-16-le"), "UTF-16 without a byte-order mark does: save it as UTF-8"),
        (b"\xff\xfe\x00", "is not UTF-16-LE"),
        (f"```toml{GOOD}```\n".encode(), "cluster.toml:1: is a Markdown fence"),
        (GOOD.replace("name =", "name\u00a0=", 1).encode(), r"cluster.toml:3: .*U\+00A0 \(NO-BREAK SPACE\)"),
        (GOOD.replace('"home"', "\u201chome\u201d", 1).encode(), "cluster.toml:3: .*LEFT DOUBLE QUOTATION MARK"),
        (GOOD.replace('"home"', "home", 1).encode(), "cluster.toml:3: .* text stands in double quotes"),
        (GOOD.replace("[cluster]", "[cluster]\npoll = False").encode(), "cluster.toml:3: .* write true or false"),
        (GOOD.replace("[cluster]", "[cluster").encode(), "cluster.toml:2: is not TOML"),
        (GOOD.encode() + b'x = """', "is not TOML: .* at the end of the file"),
        (b"#" * (1 << 20) + b"\n", "has more than 1048576 bytes"),
        (b"", r"\[cluster\] is missing"),
        (GOOD[: GOOD.index("[[node]]")].encode(), r"\[\[node\]\] is missing"),
    ],
)
def test_the_error_for_a_file_that_is_not_toml_names_its_line(tmp_path: Path, data: bytes, expected: str) -> None:
    path = tmp_path / "cluster.toml"
    path.write_bytes(data)
    with pytest.raises(ConfigurationError, match=expected) as caught:
        load(path)
    assert "\n" not in str(caught.value)


@pytest.mark.parametrize(
    ("old", "new", "expected"),
    [
        (
            'name = "home"',
            'name = "ho me"',
            "3: cluster.name: expected 1 to 32 letters, digits, `-` and `_`, got ",
        ),
        ('name = "home"', 'nam = "home"', "3: cluster.nam is unknown; did you mean name?"),
        ("detect = 0.5", "detekt = 0.5", "5: cluster.detekt is unknown; did you mean detect? Accepted: name, uuid, "),
        ("detect = 0.5", "Detect = 0.5", "5: cluster.Detect is unknown; did you mean detect?"),
        ("[cluster]", "[clutser]", "2: clutser is unknown; did you mean cluster? Accepted: cluster, node, cman, fence"),
        ("[[node]]\nid = 2", "[[nodes]]\nid = 2", "6: nodes is unknown; did you mean node?"),
        ("[[node]]\nid = 2", "[node.a]\nid = 2", "not TOML"),
        ("detect = 0.5", "detect = 0.01", "5: cluster.detect: expected 0.1 to 120, got 0.01"),
        ("detect = 0.5", "detect = nan", "5: cluster.detect: expected 0.1 to 120, got nan"),
        ("detect = 0.5", "detect = 0.5\nrecover = 0.6", "6: cluster.recover: expected 2 x detect (1) to 3600 seconds"),
        ("detect = 0.5", 'detect = "0.5"', "5: cluster.detect: expected a number (0.1 to 120), got text in quotes"),
        ("detect = 0.5", "detect = true", "5: cluster.detect: expected a number (0.1 to 120), got true or false"),
        (f'uuid = "{UUID}"\n', "", "2: cluster.uuid is missing: copy it from the file of another node; for a new"),
        (UUID, "1234", "4: cluster.uuid: expected a UUID, got '1234'"),
        ("id = 2", "id = 1", "10: node.id: expected a different one for each node, got 1 twice"),
        ("id = 2", 'id = 2\nname = "zoë"', "12: node.name: expected a different one for each node, got 'zoë' twice"),
        ("id = 2", "id = 5000", "7: node.id: expected 1 to 4095"),
        ("127.0.0.1:7402", "127.0.0.1:7401", "12: node.address: expected a different one for each node"),
        ("127.0.0.1:7402", "127.0.0.1:07401", "12: node.address: expected a different one for each node"),
        ("127.0.0.1:7402", "127.0.0.1", "8: node.address: expected `HOST:PORT`"),
        ("127.0.0.1:7402", "127.0.0.1:7402\u00a0", r"got '127.0.0.1:7402\xa0'"),
        ("127.0.0.1:7402", "127.0.0.1:99999", "8: node.address: expected `HOST:PORT`"),
        ("[fence.nodes.2]", "[fence.nodes.3]", "20: fence.nodes.3: expected one of the configured nodes [1, 2], got 3"),
        ("[fence.nodes.2]", "[fence.nodes.beta]", "20: fence.nodes.beta: expected a number in place of 'beta'"),
        ('"fence_apc"', '"../apc"', "14: fence.devices.pdu.agent: expected process, manual, dummy, pacemaker"),
        ("parameters", "paramters", "16: fence.devices.paramters is unknown; did you mean parameters?"),
        (
            "parameters = {passwd = ",
            "limit = {passwd = ",
            "16: fence.devices.limit: expected a whole number, got a tab",
        ),
        ("[[node]]", '[cman]\ntwo_node = "yes"\n[[node]]', "7: cman.two_node: expected true or false"),
    ],
)
def test_the_error_for_a_wrong_setting_names_its_line_and_key(old: str, new: str, expected: str) -> None:
    with pytest.raises(ConfigurationError) as caught:
        parse(GOOD.replace(old, new, 1), "cluster.toml")
    sentence = str(caught.value)
    assert sentence.startswith("cluster.toml:")
    assert expected in sentence
    assert "\n" not in sentence
    assert "hunter2" not in sentence


def test_one_table_of_nodes_needs_double_brackets() -> None:
    text = f'[cluster]\nname = "a"\nuuid = "{UUID}"\n[node]\nid = 1\naddress = "a:1"\n'
    with pytest.raises(ConfigurationError, match=r"test:4: node: expected \[\[node\]\] above each"):
        parse(text, "test")


def test_the_error_for_a_missing_file_names_the_next_step(tmp_path: Path) -> None:
    with pytest.raises(ConfigurationError, match="corral up"):
        load(tmp_path / "none.toml")
