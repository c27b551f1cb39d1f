"""The messages keep their released layout, the source has the meaning of each field, and the site shows them all."""

import os
import re
from functools import cache
from importlib import import_module
from pathlib import Path
from pkgutil import resolve_name

import msgspec
from docs import messages

ROOT = Path(__file__).parents[2]
GOLDEN = ROOT / "tests/golden/messages.txt"


def layout(message: messages.Message) -> str:
    """The name and the tag of a message, and the name, type and default of each field."""
    head = message.name if message.tag is None else f"{message.name} {message.tag}"
    fields = (f"{field.name} {field.type} = {field.default}".removesuffix(" = ") for field in message.fields)
    return re.sub(r"\[(\w+)\]\(#[\w.]+\)", r"\1", "; ".join((head, *fields)))


def test_a_released_message_only_gains_fields_with_defaults_at_its_end() -> None:
    """Any other change breaks the nodes and programs of earlier versions."""
    for line in GOLDEN.read_text().splitlines():
        released = line.split("; ")
        present = layout(messages.described(resolve_name(released[0].split()[0]))).split("; ")
        assert present[: len(released)] == released
        assert all(" = " in field for field in present[len(released) :]), (
            f"a new field of {released[0]} needs a default"
        )


@cache
def pages() -> list[str]:
    return [path.read_text() for path in sorted((ROOT / "docs" / "internals/format").glob("*.md"))]


@cache
def on_the_site() -> list[messages.Message]:
    shown: set[type] = set()
    requests = [request for page in pages() for request in messages.REQUEST.finditer(page)]
    return [message for request in requests for message in messages.requested(request, shown)]


def test_the_golden_file_has_each_message_and_field() -> None:
    present = sorted(map(layout, on_the_site()))
    released = GOLDEN.read_text().splitlines()
    grown = all(any(f"{line}; ".startswith(f"{old}; ") for line in present) for old in set(released) - set(present))
    if os.environ.get("CORRAL_REWRITE") and grown:
        GOLDEN.write_text("".join(f"{line}\n" for line in present))
    assert GOLDEN.read_text().splitlines() == present, "CORRAL_REWRITE=1 records new messages and fields"


def test_the_site_has_the_messages_of_every_codec() -> None:
    definition = re.compile(r"^([A-Z]\w*)\b.* = Codec\b", re.MULTILINE)
    codecs = [
        getattr(import_module(".".join(path.relative_to(ROOT / "src").with_suffix("").parts)), name)
        for path in (ROOT / "src").rglob("*.py")
        if "Codec" in (text := path.read_text())
        for name in definition.findall(text)
    ]
    assert len(codecs) > 20
    kinds = {kind for codec in codecs for kind in codec.types if isinstance(kind, type(msgspec.Struct))}
    missing = set(map(messages.full_name, kinds)) - {message.name for message in on_the_site()}
    assert not missing, "name their codec in a line `Messages: ...` of a page in docs/internals/format"


# These names need no explanation, wherever they stand.
PLAIN_NAMES = {
    *("node", "incarnation", "serial", "member", "members", "epoch", "coordinator", "view", "id", "round", "slot"),
    *("pid", "boot_id", "process", "uid", "gid", "address", "ticket", "device", "mountpoint"),
    *("name", "group", "space", "resource", "channel", "topic", "subscription", "session", "position"),
    *("sender", "receiver", "donor", "victim", "entries", "items", "data", "reason", "waited_ns"),
}


def test_each_message_and_field_has_its_meaning() -> None:
    """A docstring that names a field counts too, because a public class explains its fields for `help`."""
    missing = [message.name for message in on_the_site() if message.tag is not None and not message.description]
    missing += [
        f"{message.name}.{field.name}"
        for message in on_the_site()
        for field in message.fields
        if not (field.meaning or field.name in PLAIN_NAMES or f"`{field.name}`" in message.description)
    ]
    assert not missing, "give each message a docstring, and each field a comment"


def test_a_table_has_the_index_type_default_and_meaning_of_each_field() -> None:
    page = messages.with_tables("Messages: `Purge`, `Blockers` in [wire.py](../src/corral/dlm/wire.py).")
    assert "### Purge {#corral.dlm.wire.Purge}\n\nTag 15. Unlocks the orphans" in page
    assert "| 3 | `unprivileged` | int | `-1` | only the orphans of this uid are unlocked;" in page
    assert "| 2 | `blockers` | array of [Blocker](#corral.dlm.wire.Blocker) |  | at most 256;" in page
    assert "| 0 | `member` | [MemberId](#corral.base.ids.MemberId) |  | of the holder |" in page
    assert "| nil | the lock whose earlier operation" in page.replace("`", "")  # This comment stands above its field.
