"""Reads libvirt's qemu.conf. A file that cannot be read has no settings. These functions block."""

import pwd
import re
from contextlib import suppress
from pathlib import Path
from typing import Final

PATH: Final = Path("/etc/libvirt/qemu.conf")
SETTING: Final = re.compile(r"""^[ \t]*(\w+)[ \t]*=[ \t]*["']?([^"'#\s]*)""", re.MULTILINE)
USERS: Final = ("libvirt-qemu", "qemu")  # These are the defaults of Debian and of RHEL.


def text() -> str:
    with suppress(OSError):
        return PATH.read_text(errors="replace")
    return ""


def values() -> dict[str, str]:
    return dict(SETTING.findall(text()))


def qemu_uid() -> int:
    """Returns the user as which libvirt runs QEMU on this host. It is root if there is no such user."""
    user = values().get("user", "")
    for name in [user] if user else USERS:
        with suppress(KeyError):
            return pwd.getpwnam(name).pw_uid
    return int(user) if re.fullmatch(r"\+?[0-9]+", user) else 0
