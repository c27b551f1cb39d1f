"""The options of mount(8) and /etc/fstab, as the argument of `corral gfs mount -o`."""

import re
from collections.abc import Iterable
from typing import Final, NamedTuple

from corral.api.lockproto import DEFAULT, NAME_MAX, gives_of
from corral.base.errors import ClusterError
from corral.base.hostmounts import NO_RETURN, split_options
from corral.base.units import ambiguity_of_time, read_seconds

GRACE: Final = 120  # These two are seconds.
GRACE_MAX: Final = 3600
CONTEXT_MAX: Final = 100

SWITCHES: Final = {
    "ro": ("read_only", True),
    "rw": ("read_only", False),
    "suid": ("suid", True),
    "nosuid": ("suid", False),
    "dev": ("devices", True),
    "nodev": ("devices", False),
    "exec": ("executable", True),
    "noexec": ("executable", False),
    "remount": ("remount", True),
    "norecovery": ("recovery", False),
    "keepnames": ("keep_names", True),
    "nokeepnames": ("keep_names", False),
    "discard": ("discard", True),
    "nodiscard": ("discard", False),
    "dirsync": ("dirsync", True),
    "sync": ("sync", True),
    "async": ("sync", False),
    "syncfs": ("syncfs", True),
    "nosyncfs": ("syncfs", False),
    "idlecommit": ("idle_commit", True),
    "noidlecommit": ("idle_commit", False),
    "directthreads": ("direct_threads", True),
    "nodirectthreads": ("direct_threads", False),
    "relatime": ("relatime", True),
    "norelatime": ("relatime", False),
    "noatime": ("relatime", False),
    "autoremount": ("returns", True),
    NO_RETURN: ("returns", False),
    "allow_other": ("allow_other", True),
    "lost=error": ("kills", False),
    "lost=kill": ("kills", True),
}
WITH_VALUES: Final = ("lockproto", "grace", "context")
FLAGS: Final = frozenset({"read_only", "suid", "devices", "executable", "remount"})  # These are for the kernel.
# Only `relatime` makes reading change access times.
ACCESS_TIMES: Final = frozenset({"strictatime", "diratime", "lazytime"})
WITHOUT_EFFECT: Final = frozenset(
    {"defaults", "auto", "noauto", "nofail", "_netdev"}  # for mount(8) and systemd
    | {"user", "nouser", "users", "owner", "group", "loud", "silent", "seclabel"}
    | {"default_permissions", "acl", "user_xattr"}  # corral always behaves like this
    | {"atime", *ACCESS_TIMES}
    | {f"no{option}" for option in ACCESS_TIMES}
)
PREFIXES_WITHOUT_EFFECT: Final = (
    *("x-", "X-", "comment=", "user=", "helper=", "uhelper="),
    # The kernel shows these for a mount, and mount(8) repeats them to remount it.
    *("user_id=", "group_id=", "max_read=", "blksize="),
)


class MountOptions(NamedTuple):
    read_only: bool = False
    suid: bool = False
    devices: bool = False
    executable: bool = True
    remount: bool = False
    socket: str = ""  # of the corrald to use; empty: not given
    lockproto: str = DEFAULT  # the lock manager
    recovery: bool = True  # False: nothing is written, and the journals are replayed in memory
    keep_names: bool = True  # the kernel may keep the names of much used directories for a moment
    returns: bool = True  # corrald mounts it again after the cluster has removed it
    discard: bool = False  # freed blocks are discarded on the device
    kills: bool = False  # after a failure, the programs that may have lost data or a lock are killed
    grace: int = GRACE  # for so many seconds, the other mounts keep its locks during a restart
    relatime: bool = False  # an open for reading sets the access time after a change, and once a day
    dirsync: bool = False  # changes of names and attributes are durable when their calls return
    sync: bool = False  # every change is durable when its call returns
    idle_commit: bool = True  # changes become durable as soon as they pause or are finished
    context: str = ""  # SELinux gives all files this label. It is between double quotes, because it may have commas.
    direct_threads: bool = True  # threads in C serve most requests with O_DIRECT
    allow_other: bool = False  # Other users may enter the mount of an ordinary user, as they may every mount of root.
    syncfs: bool = True  # A mount of root makes syncfs(2) commit at any price, or is refused.

    def __str__(self) -> str:
        """The text from which `parse` reads the same options."""
        defaults = MountOptions()
        words = [
            word
            for word, (field, value) in SWITCHES.items()
            if field not in FLAGS and getattr(self, field) == value != getattr(defaults, field)
        ]
        words += [
            f"{field}={getattr(self, field)}"
            for field in WITH_VALUES
            if getattr(self, field) != getattr(defaults, field)
        ]
        return ",".join([self.flags, *words])

    @property
    def flags(self) -> str:
        """The options that the kernel knows."""
        chosen = [
            "ro" if self.read_only else "rw",
            "suid" if self.suid else "nosuid",
            "dev" if self.devices else "nodev",
            "exec" if self.executable else "noexec",
        ]
        return ",".join(chosen)


def parse(texts: Iterable[str], *, sloppy: bool = False) -> MountOptions:
    """Parses mount options. If options contradict each other, the last one applies, as with mount(8). `sloppy`: unknown
    options are ignored. Raises ClusterError."""
    chosen: dict[str, bool | str | int] = {}
    for option in (option for text in texts for option in split_options(text)):
        if option in SWITCHES:
            field, value = SWITCHES[option]
            chosen[field] = value
        elif option.startswith("socket="):
            chosen["socket"] = option.removeprefix("socket=")
        elif option.startswith("lockproto="):
            chosen["lockproto"] = _lockproto(option.removeprefix("lockproto="))
        elif option.startswith("grace="):
            chosen["grace"] = _seconds(option.removeprefix("grace="))
        elif option.startswith("context="):
            chosen["context"] = _context(option.removeprefix("context="))
        elif option not in WITHOUT_EFFECT and not option.startswith(PREFIXES_WITHOUT_EFFECT) and not sloppy:
            raise ClusterError(
                f"corral has no mount option {option!r}; use {', '.join(SWITCHES)}, socket=PATH, grace=SECONDS, "
                "lockproto=NAME, context=LABEL, or an option of mount(8) and systemd"
            )
    return MountOptions(**chosen)  # type: ignore[arg-type]


def ambiguities(texts: Iterable[str]) -> list[str]:
    """Returns a sentence for each option with an ambiguous unit."""
    times = (each.removeprefix("grace=") for text in texts for each in split_options(text) if each.startswith("grace="))
    return [f"the mount option grace={each}" for each in map(ambiguity_of_time, times) if each]


def check_for_datastore(text: str, stored: str = "") -> None:
    """Raises ClusterError unless all hosts can mount with these options. Those that are among the `stored` ones pass,
    because a later version or a package of the hosts may know them."""
    added = [each for each in split_options(text) if each not in split_options(stored)]
    options = parse(added)
    if ambiguous := ambiguities(added):
        raise ClusterError(ambiguous[0])
    if options.remount or not options.recovery:
        raise ClusterError("no host can join the other mounts with `remount` or `norecovery`; leave that option out")
    if options.lockproto != DEFAULT and not gives_of(options.lockproto).shared:
        raise ClusterError(f"all hosts mount a datastore, and {options.lockproto} allows one mount; leave it out")


def _lockproto(text: str) -> str:
    if not re.fullmatch(rf"[\w.-]{{1,{NAME_MAX}}}", text, re.ASCII):
        raise ClusterError(f"the mount option lockproto= takes a name that `corral providers` lists, not {text!r}")
    return text


def _context(text: str) -> str:
    label = text.removeprefix('"').removesuffix('"')
    if not re.fullmatch(r"\w+:\w+:\w+(:[\w.,:-]+)?", label, re.ASCII) or len(label) > CONTEXT_MAX:
        raise ClusterError(
            f"the mount option context= takes a label such as system_u:object_r:virt_image_t:s0, not {text!r}"
        )
    return f'"{label}"'


def _seconds(text: str) -> int:
    seconds = read_seconds(text) or 0.0
    if not (seconds.is_integer() and 1 <= seconds <= GRACE_MAX):
        raise ClusterError(f"the mount option grace= takes a number of seconds from 1 to {GRACE_MAX}, not {text!r}")
    return int(seconds)
