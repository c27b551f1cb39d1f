"""Reads libvirt's qemu.conf. A file that cannot be read has no settings. These functions block."""

import pwd
import re
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

PATH: Final = Path("/etc/libvirt/qemu.conf")
SETTING: Final = re.compile(r"""^[ \t]*(\w+)[ \t]*=[ \t]*["']?([^"'#\s]*)""", re.MULTILINE)
USERS: Final = ("libvirt-qemu", "qemu")  # These are the defaults of Debian and of RHEL.
SWTPM_USERS: Final = ("tss", "swtpm")  # These are the defaults of libvirt and of Ubuntu.


def text() -> str:
    with suppress(OSError):
        return PATH.read_text(errors="replace")
    return ""


def values() -> dict[str, str]:
    return dict(SETTING.findall(text()))


def _uids(setting: str, defaults: Iterable[str]) -> Iterator[int]:
    user = values().get(setting, "")
    for name in [user] if user else defaults:
        try:
            yield pwd.getpwnam(name).pw_uid
        except KeyError:
            if re.fullmatch(r"\+?[0-9]+", name):
                yield int(name)


def qemu_uid() -> int:
    """Returns the user as which libvirt runs QEMU on this host. It is root if there is no such user."""
    return next(_uids("user", USERS), 0)


def swtpm_uids() -> set[int]:
    """Returns the users as which libvirt may run swtpm on this host, other than root and that of QEMU."""
    return {*_uids("swtpm_user", SWTPM_USERS)} - {0, qemu_uid()}
