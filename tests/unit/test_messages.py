"""The messages keep their released layout."""

import re
from pathlib import Path
from pkgutil import resolve_name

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
