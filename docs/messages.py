"""Makes the tables of messages for the site from their classes.

A page of docs/internals/format asks for them with a line that is also a link in a checkout:

    Messages: `HEARTBEATS`, `NODE_STATES` in [cman/wire.py](../../../src/corral/cman/wire.py).

Each name is a codec, a union or a class of that file. The classes inside a message follow it, once on each page. The
meaning of a field is the comment at the end of its line, or the comment directly above that line.
"""

import ast
import json
import re
from collections.abc import Iterator
from functools import cache
from importlib import import_module
from itertools import takewhile
from pathlib import Path
from typing import Any, NamedTuple, get_args

import msgspec
from msgspec import inspect

SOURCES = Path(__file__).parents[1] / "src"
REQUEST = re.compile(r"^Messages: (.+) in \[.+\]\(.*/src/(.+)\.py\)\.$", re.MULTILINE)
PLAIN = {
    inspect.AnyType: "any",
    inspect.BoolType: "bool",
    inspect.BytesType: "bin",
    inspect.FloatType: "float",
    inspect.IntType: "int",
    inspect.NoneType: "nil",
    inspect.StrType: "str",
}


class Field(NamedTuple):
    name: str
    type: str  # A class is written as a link to its table.
    default: str  # This is empty if the field is required.
    meaning: str


class Message(NamedTuple):
    """A message, or a part of one. Each is a MessagePack array."""

    name: str  # with its module
    tag: int | None
    description: str
    fields: list[Field]
    parts: list[type]


@cache
def described(kind: type) -> Message:
    info: Any = inspect.type_info(kind)
    assert getattr(info, "array_like", True), f"{kind.__name__} travels as a map, so its fields have no index"
    lines, classes = source(kind.__module__)
    definition = classes[kind.__name__]
    meanings = {ast.unparse(each.target): comment(lines, each) for each in definition.body if hasattr(each, "target")}
    parts: list[type] = []
    fields = [
        Field(each.name, type_of(each.type, parts), default_of(each), meanings[each.name]) for each in info.fields
    ]
    return Message(full_name(kind), getattr(info, "tag", None), ast.get_docstring(definition) or "", fields, parts)


def full_name(kind: type) -> str:
    return f"{kind.__module__}.{kind.__name__}"


@cache
def source(module: str) -> tuple[list[str], dict[str, ast.ClassDef]]:
    """The lines of a module, and its classes by name."""
    text = (SOURCES / f"{module.replace('.', '/')}.py").read_text()
    return text.splitlines(), {each.name: each for each in ast.parse(text).body if isinstance(each, ast.ClassDef)}


def comment(lines: list[str], field: ast.stmt) -> str:
    above = takewhile(lambda line: line.lstrip().startswith("#"), reversed(lines[: field.lineno - 1]))
    behind = lines[field.end_lineno - 1][field.end_col_offset :]
    return " ".join(line.strip().removeprefix("# ") for line in (*reversed(list(above)), behind)).strip()


def type_of(info: Any, parts: list[type]) -> str:
    """Describes a type in the words of MessagePack, and appends the classes in it to `parts`."""
    match info:
        case inspect.StructType(cls=kind) | inspect.NamedTupleType(cls=kind):
            parts.append(kind)
            return f"[{kind.__name__}](#{full_name(kind)})"
        case inspect.UnionType():
            choices = [type_of(each, parts) for each in info.types]
            return " or ".join(sorted(choices, key=lambda choice: (choice == "nil", choice)))
        case inspect.LiteralType():
            return " or ".join(map(json.dumps, sorted(info.values)))
        case inspect.TupleType():
            return f"({', '.join(type_of(each, parts) for each in info.item_types)})"
        case inspect.DictType():
            return f"map of {type_of(info.key_type, parts)} to {type_of(info.value_type, parts)}"
        case inspect.CollectionType():
            item = type_of(info.item_type, parts)
            return f"array{length_of(info)} of " + (f"({item})" if type(info.item_type) is inspect.UnionType else item)
    return PLAIN[type(info)] + length_of(info)


def length_of(info: Any) -> str:
    longest = getattr(info, "max_length", None)
    return "" if longest is None else f"({info.min_length or 0}..{longest})"


def default_of(field: inspect.Field) -> str:
    if field.required:
        return ""
    value = field.default if field.default_factory is msgspec.NODEFAULT else field.default_factory()
    return "nil" if value is None else msgspec.json.encode(value).decode()


def requested(request: re.Match[str], shown: set[type]) -> Iterator[Message]:
    """Yields the messages that a line names and then their parts, and adds them to `shown`."""
    module = import_module(request[2].replace("/", "."))
    named = [getattr(module, name) for name in re.findall(r"`(\w+)`", request[1])]
    kinds = [kind for each in named for kind in getattr(each, "types", None) or get_args(each) or [each]]
    while kinds:
        if (kind := kinds.pop(0)) not in shown:
            shown.add(kind)
            yield described(kind)
            kinds += described(kind).parts


def with_tables(page: str) -> str:
    shown: set[type] = set()
    return REQUEST.sub(lambda request: "\n\n".join([request[0], *map(table, requested(request, shown))]), page)


def table(message: Message) -> str:
    tag = "It has no tag." if message.tag is None else f"Tag {message.tag}."
    text = f"### {message.name.rpartition('.')[2]} {{#{message.name}}}\n\n{tag} {escaped(message.description)}\n"
    if message.fields:
        text += "\n| index | field | type | default | meaning |\n|---|---|---|---|---|\n"
    for index, field in enumerate(message.fields, 0 if message.tag is None else 1):
        default = field.default and f"`{field.default}`"
        text += f"| {index} | `{field.name}` | {field.type} | {default} | {escaped(field.meaning)} |\n"
    return text


def escaped(text: str) -> str:
    """Comments are plain text, except for code between backticks."""
    return re.sub(r"`[^`]*`|[<&|*\[]", lambda match: match[0] if match[0][0] == "`" else f"&#{ord(match[0])};", text)
