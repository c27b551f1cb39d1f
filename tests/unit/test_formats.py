"""Compares docs/internals/format/ipc.md, store.md and docs/reference/fence-table.md with the code."""

import re
import tomllib
from pathlib import Path

import msgspec
import pytest

from corral.api.fence import Device, FenceConfig, Method, NodeFencing
from corral.ipc import control as ipc_wire
from corral.ipc import page
from corral.ipc.condition import MountCondition, MountReport
from corral.node.answers.status import Answers
from corral.real import store
from corral.real.net import stream
from tests.support import manual

FORMATS = Path(__file__).parents[2] / "docs/internals/format"
IPC = (FORMATS / "ipc.md").read_text()
STORE = (FORMATS / "store.md").read_text()
FENCING = manual.page("fence-table.md").read_text()


def section(document: str, heading: str) -> str:
    return re.split(r"^#+ ", document.split(f"# {heading}\n", 1)[1], maxsplit=1, flags=re.M)[0]


def table(document: str, heading: str, number: int = 0) -> list[list[str]]:
    """The rows of the n-th table under a heading."""
    tables = re.findall(r"(?:^\|.*\n)+", section(document, heading), flags=re.M)
    return [[cell.strip() for cell in line.strip("|\n").split("|")] for line in tables[number].splitlines()][2:]


def test_the_sockets_have_the_documented_version() -> None:
    assert f"which is {ipc_wire.IPC_VERSION}." in IPC.replace("\n", " ")


def test_every_field_of_the_report_of_a_mount_is_one_of_its_condition() -> None:
    assert set(MountReport.__struct_fields__) <= set(MountCondition.__struct_fields__)


def test_every_question_is_documented() -> None:
    class Nobody: ...

    known = {*Answers(Nobody(), None)._table, "restart"}  # type: ignore[arg-type]  # node/restart.py adds that one.
    assert {row[0] for row in table(IPC, "Questions")} == known


def test_the_page_is_laid_out_as_documented() -> None:
    memory = memoryview(bytearray(page.PAGE_SIZE))
    writer = page.PageWriter(memory)
    writer.publish(5 << 20, 7)
    slots = [writer.add(40), writer.add(41)]
    page.PageReader(memory, slots[1], 41).tick(blocked=True)
    words = memory.cast("Q")

    head = {row[2]: int(row[0]) // 8 for row in table(IPC, "The shared page")}
    line = {row[2]: (64 + 64 * 1 + int(row[0])) // 8 for row in table(IPC, "The shared page", 1)}
    assert bytes(memory[:8]) == b"corralP2"
    assert [words[head[name]] for name in ("round", "progress")] == [7, 1]
    assert [words[line[name]] for name in ("lease", "progress", "serial", "blocked")] == [(4 << 20) + 41, 1, 41, 1]
    for rows, total in ((table(IPC, "The shared page"), 64), (table(IPC, "The shared page", 1), 64)):
        assert [int(row[0]) for row in rows] == [sum(int(r[1]) for r in rows[:n]) for n in range(len(rows))]
        assert sum(int(row[1]) for row in rows) == total
    assert f"there are {page.LINES}." in IPC


def test_stores_and_streams_have_the_documented_numbers() -> None:
    frame = table(STORE, "Frame")
    sizes = [int(row[1]) for row in frame[:-1]]
    assert [int(row[0]) for row in frame] == [sum(sizes[:n]) for n in range(len(frame))]
    assert int(frame[0][3], 16) == store.FRAME_MAGIC
    assert table(STORE, "File")[0][3] == f'b"{store.MAGIC.decode()}"'
    assert f"above {stream.MESSAGE_LIMIT} " in STORE
    assert f"longer than {stream.GREETING_LIMIT} bytes" in STORE.replace("\n", " ")
    assert stream.GREETING == b"corral stream 1\n"


@pytest.mark.parametrize(
    ("heading", "table_type", "elsewhere"),
    [
        ("`[fence]`", FenceConfig, {"devices", "nodes"}),
        ("`[[fence.devices]]`", Device, set()),
        ("`[fence.nodes.N]`", NodeFencing, set()),
        ("`[[fence.nodes.N.methods]]`", Method, set()),
    ],
)
def test_the_fencing_reference_has_every_key_with_its_default(
    heading: str, table_type: type[msgspec.Struct], elsewhere: set[str]
) -> None:
    rows = {row[0]: row[1] for row in table(FENCING, heading)}
    fields = {field.name: field for field in msgspec.structs.fields(table_type) if field.name not in elsewhere}
    assert rows.keys() == fields.keys()
    for name, default in rows.items():
        field = fields[name]
        if field.required:
            assert default == ""
        elif isinstance(field.default, bool | int | float):
            assert tomllib.loads(f"x = {default}")["x"] == field.default
        else:
            assert default, name
