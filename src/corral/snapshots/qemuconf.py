"""Reads and edits libvirt's qemu.conf, with the syntax of libvirt's own parser.

Of several settings with one name, libvirt uses the first. A list has no comments, and a string has no escapes.
"""

import os
import pwd
import re
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

PATH: Final = Path("/etc/libvirt/qemu.conf")
USERS: Final = ("libvirt-qemu", "qemu")  # These are the defaults of Debian and of RHEL.
SWTPM_USERS: Final = ("tss", "swtpm")  # These are the defaults of libvirt and of Ubuntu.

_SPACE: Final = r"[ \t\r\n]*+"
_SCALAR: Final = r'''(?>"""[^\0]*?"""|"[^"\r\n]*"|'[^'\r\n]*'|[-+]?[0-9]{1,19})'''
_LIST: Final = rf"\[{_SPACE}(?:{_SCALAR}{_SPACE}(?:,{_SPACE}|(?=\])))*+\]"
_SETTING: Final = rf"(?P<name>[A-Za-z]\w*+)[ \t]*=[ \t]*(?P<value>{_SCALAR}|{_LIST})[ \t]*(?:;|(?=[#\r\n]|\Z))"
_STATEMENT: Final = re.compile(rf"#[^\r\n]*|{_SETTING}|(?P<unknown>[^ \t\r\n][^\r\n]*)", re.ASCII)

type Value = int | str | tuple[int | str, ...]


class Setting(NamedTuple):
    """The value stands between `start` and `end` of the text."""

    value: Value
    line: int
    start: int
    end: int


class Parsed(NamedTuple):
    settings: dict[str, Setting]
    unknown: list[int]  # These lines begin with no setting and no comment.

    @property
    def values(self) -> dict[str, Value]:
        return {name: each.value for name, each in self.settings.items()}


def parse(text: str) -> Parsed:
    parsed, line, counted = Parsed({}, []), 1, 0
    for found in _STATEMENT.finditer(text):
        line, counted = line + text.count("\n", counted, found.start()), found.start()
        if found["unknown"]:
            parsed.unknown.append(line)
        elif written := found["value"]:
            value = tuple(map(_scalar, re.findall(_SCALAR, written))) if written[0] == "[" else _scalar(written)
            parsed.settings.setdefault(found["name"], Setting(value, line, *found.span("value")))
    return parsed


def _scalar(written: str) -> int | str:
    quotes = 3 if written.startswith('"""') else 1
    return written[quotes:-quotes] if written[0] in "'\"" else int(written)


def spelled(value: Value) -> str:
    if isinstance(value, tuple):
        return f"[ {', '.join(map(spelled, value))} ]"
    return f'"{value}"' if isinstance(value, str) else str(value)


def with_value(text: str, name: str, value: Value) -> str:
    """Returns the text with this setting, and keeps all its other bytes. A new list must begin with the old one."""
    if (old := parse(text).settings.get(name)) is None:
        newline = "\r\n" if "\r\n" in text else "\n"
        gap = "" if text[-1:] in ("", newline[-1]) else newline
        return f"{text}{gap}{name} = {spelled(value)}{newline}"
    if isinstance(old.value, tuple) and old.value:
        assert isinstance(value, tuple), "a list stays a list"
        assert value[: len(old.value)] == old.value, "a list loses no entry"
        end = len(text[: old.end - 1].rstrip(" \t\r\n,"))
        return text[:end] + "".join(f", {spelled(each)}" for each in value[len(old.value) :]) + text[end:]
    return text[: old.start] + spelled(value) + text[old.end :]


def numeric_uid(user: str) -> int | None:
    return int(user) if re.fullmatch(r"\+?[0-9]{1,10}", user) else None


# --- this host; these functions block --------------------------------------------------------------------------------


def values() -> dict[str, Value]:
    """A file that cannot be read has no settings, because only root may read it."""
    with suppress(OSError):
        return parse(os.fsdecode(PATH.read_bytes())).values
    return {}


def _uids(setting: str, defaults: Iterable[str]) -> Iterator[int]:
    user = str(values().get(setting, ""))
    for name in [user] if user else defaults:
        try:
            yield pwd.getpwnam(name).pw_uid
        except KeyError:
            if (uid := numeric_uid(name)) is not None:
                yield uid


def qemu_uid() -> int:
    """Returns the user as which libvirt runs QEMU on this host. It is root if there is no such user."""
    return next(_uids("user", USERS), 0)


def swtpm_uids() -> set[int]:
    """Returns the users as which libvirt may run swtpm on this host, other than root and that of QEMU."""
    return {*_uids("swtpm_user", SWTPM_USERS)} - {0, qemu_uid()}
