"""Installs a version of corral on one machine after the other, and restarts each node (docs/operate/upgrade.md).

All machines are checked before the first one changes. On each one, adapters/switch.py does the work and outlives this
command. The same command may be repeated, and leaves out the machines that it has finished.
"""

import json
import re
import shlex
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Final, NamedTuple, final

import msgspec

from corral.base.capabilities import Capability
from corral.base.errors import ClusterError, ConfigurationError
from corral.base.troubles import Troubles, lines_of, refuse
from corral.base.words import count
from corral.corrald.fstab import BEFORE_GUESTS, FORMER_ORDER, REVISION
from corral.deploy.adapters import builds, packages, platforms, switch, units, wheels
from corral.deploy.adapters.shell import Failed, Shell, last_line
from corral.deploy.reach import checks
from corral.deploy.reach.installation import INSTALL_SECONDS
from corral.deploy.reach.login import LoggedIn
from corral.deploy.steps import restarting
from corral.deploy.waiting import Tell, steady_snapshot
from corral.fuse.syncing.program import LOOP_CONTROL
from corral.monitor.health import verdict_of
from corral.monitor.snapshot import Snapshot
from corral.monitor.status import mounts_in
from corral.monitor.verdict import CheckCode, Health
from corral.real.installation import DEFAULT_SOCKET

LOOK_SECONDS: Final = 60.0
SWITCH_SECONDS: Final = 2 * INSTALL_SECONDS + restarting.END_SECONDS  # Each step has a shorter limit of its own.
PACKAGE_KIB: Final = 50 << 10  # The file of a package needs at most this space while it is installed.
WORKERS: Final = 3  # A command starts so many workers on one machine, if they are killed.

# It prints the fields of `Installed`. The prefix is that of the corrald which the machine starts.
FIND: Final = r"""
found= systemd=no kind=whl compiled=no unfinished=no
if [ -d /run/systemd/system ]; then
    systemd=yes
    found=$(systemctl show --value --property=ExecStart corrald | sed -n 's/^{ path=\([^ ]*\) .*/\1/p')
fi
[ -n "$found" ] || ! command -v corral >/dev/null || found=$(readlink -f "$(command -v corral)")d
found=${found:-$usual/bin/corrald}
prefix=${found%/bin/corrald}
if [ "$prefix" = "$packaged" ]; then
    if dpkg-query --search "$found"; then kind=deb; elif rpm --query --file "$found"; then kind=rpm; fi
fi >/dev/null 2>&1
for each in "$prefix"/lib/*/site-packages/corral/dlm/*.so; do [ ! -e "$each" ] || compiled=yes; done
for each in "$prefix".upgrade/busy "$prefix".upgrade/phase.*ing; do [ ! -e "$each" ] || unfinished=yes; done
echo "$found $kind $systemd $compiled $unfinished"
"""

# It fails with the reason why the machine cannot keep its version and take another one. A full disk can end corrald.
ROOM: Final = r"""
[ -w "$prefix" ] || { echo "$prefix cannot be written; dmesg there shows why its disk is read-only" >&2; exit 1; }
[ ! -e "$prefix/pyvenv.cfg" ] || needed=$((needed + $(du -sk "$prefix/" | cut -f 1)))
set -- $(df -Pk "$prefix" | tail -n 1)
[ "$4" -ge $needed ] || { echo "$6 has only $(($4 / 1024)) MiB free; make room for $((needed / 1024))" >&2; exit 1; }
"""

# It runs in the directory of the worker.
ORDER: Final = """\
flock --wait 2 lock true || { echo "another upgrade runs there; wait for its end" >&2; exit 1; }
tar --no-same-owner -xf -
sync order switch.py
: > events
touch fresh busy
"""

# A version without RESTART restarts only if nothing stays mounted. The script prints the places that it has mounted
# again.
UNMOUNT_AND_RESTART: Final = r"""
places=$(findmnt --fstab -ln -t corral,fuse.corral -o TARGET | while read -r place; do
    ! findmnt -t fuse.corral --mountpoint "$place" >/dev/null || echo "$place"
done)
each() { echo "$places" | while read -r place; do [ -z "$place" ] || systemctl "$1" -- "$place" </dev/null; done; }
each stop
left=$(findmnt -ln -t fuse.corral -o TARGET | head -n 1)
if [ -n "$left" ]; then
    each start
    echo "$left is in use, or not in /etc/fstab: end its programs (fuser -vm $left), or unmount it" >&2
    exit 1
fi
systemctl restart corrald && each start && echo "$places"
"""

# This brings the helpers and the plugin of Proxmox VE up to date, and the files of a version without RESTART.
REFRESH: Final = r"""
[ "$prefix" = "$packaged" ] || "$prefix"/bin/corral install-mount-helper >/dev/null
[ -d /run/systemd/system ] || exit 0
if [ -z "$(systemctl show --value --property=ExecReload corrald)" ] && systemctl cat corrald >/dev/null 2>&1; then
    mkdir -p "$(dirname "/$drop_in")"
    printf '[Service]\n%s\n' "$reload" > "/$drop_in"
fi
line='^\s*[^#[:space:]]\S*\s+\S+\s+(fuse\.)?corral\s.*x-systemd\.requires=corrald\.service'
! grep -qsE "$line" /etc/fstab ||
    rewrite /etc/fstab sed -E "/$line/s/x-systemd\.requires=corrald\./x-systemd.after=corrald./"
systemctl daemon-reload
"""

# A version without BOUNDED_BOOT takes the lines of a later one for its own, but lacks the service that they rely on.
REORDER: Final = r"""
version=$("$prefix"/bin/python3 -I -c 'import corral; print(corral.__version__)')
if ! printf '%s\n' "$bounded_boot" "$version" | sort --version-sort --check=quiet; then
    ! grep -qsF "$revision" /etc/fstab || rewrite /etc/fstab sed "s/$order/$former_order/; s/,$revision//"
    rm -f /etc/systemd/system/multi-user.target.wants/corral-datastores.service
    [ ! -d /run/systemd/system ] || systemctl daemon-reload
fi
"""

# After an installation by pip, these services still have the former code.
RENEW: Final = r"""
if [ "$prefix" != "$packaged" ] && [ -d /run/systemd/system ]; then
    for unit in corral-metrics corral-web corral-notify; do systemctl --no-block try-restart $unit || true; done
fi
"""

# Every installer replaces bin/corrald, so an installation by hand makes the record invalid.
RECORD: Final = 'stat --format="$digest %i %Z" "$prefix/bin/corrald"'
FINISH: Final = f"""({REFRESH}){REORDER}{RENEW}
sync --file-system /etc/
{RECORD} > "$prefix.upgrade/finished"
sync "$prefix.upgrade/finished"
"""
IS_FINISHED: Final = f'[ "$({RECORD})" != "$(cat "$prefix.upgrade/finished" || echo none)" ] || echo yes'

# The next mount of a line in /etc/fstab would be refused without a dirty block.
CAN_SYNC: Final = r"""
grep -E '^\s*[^#[:space:]]\S*\s+\S+\s+(fuse\.)?corral\s' "$fstab" |
    grep -qvE '[[:space:],](nosyncfs|sync|ro)([[:space:],]|$)' || exit 0
if [ ! -e "$control" ]; then
    echo "there is no $control, which its next mount needs for sync; run modprobe loop, or mount with nosyncfs"
fi
"""

# Guests are not protected while their service restarts, so the operator chooses that moment.
HAS_GUESTS: Final = "if systemctl is-active --quiet 'corral-guests@*'; then echo yes; fi"


class Installed(NamedTuple):
    """The corral of a machine. `is_unfinished` is set while an upgrade runs there, and after one was killed."""

    prefix: str
    kind: packages.Kind
    has_systemd: bool
    is_compiled: bool
    is_unfinished: bool


class Progress(msgspec.Struct, frozen=True):
    """The answer of `switch.follow`."""

    started: bool
    busy: bool
    events: list[tuple[switch.Kind, str]]


class Target(NamedTuple):
    """A machine before its upgrade."""

    shell: LoggedIn
    installed: Installed
    node: int
    version: str
    keeps_mounts: bool


@final
class Upgrade:
    """Upgrades machines to `package`, or to the version that runs this code. `unmount` allows the upgrade of nodes that
    cannot keep their mounts. Each node has `seconds` to become healthy."""

    def __init__(self, package: Path | None, tell: Tell, *, prefix: str, unmount: bool, seconds: float) -> None:
        self._package = package
        self._kind = packages.WHEEL if package is None else packages.kind_of(package)
        self._tell = tell
        self._prefix = prefix
        self._unmount = unmount
        self._seconds = seconds

    def run(self, shells: Sequence[LoggedIn]) -> list[str]:
        """Upgrades the machines in their order, and returns a summary for the operator. Raises ClusterError, which
        names the machines that are not upgraded yet."""
        targets, snapshot = self._survey(shells)
        for check in verdict_of(snapshot).checks:
            self._tell(f"warning: {check.cause}")
        with tempfile.TemporaryDirectory(prefix="corral-wheels-") as scratch:
            files = self._files(targets, Path(scratch))
            for index, (target, file) in enumerate(zip(targets, files, strict=True)):
                try:
                    self._upgrade(target, file, Path(scratch))
                except ClusterError as error:
                    raise Troubles([*lines_of(error), _left(targets[index:])]) from None
        others = sorted(set(snapshot.nodes) - {target.node for target in targets})
        return [
            f"{count(len(targets), 'node')} upgraded",
            *(f"node {snapshot.names.label(node)} was not named, and keeps its version" for node in others),
        ]

    # -- before anything changes

    def _survey(self, shells: Sequence[LoggedIn]) -> tuple[list[Target], Snapshot]:
        refuse(problem for shell in shells for problem in checks.root_problems(shell.name, shell.login))
        found = [self._settled(shell) for shell in shells]
        snapshots = [_snapshot(shell) for shell in shells]
        targets: dict[int, Target] = {}
        for shell, installed, snapshot in zip(shells, found, snapshots, strict=True):
            if snapshot.membership.cluster != snapshots[0].membership.cluster:
                raise ConfigurationError(f"{shell.name} and {shells[0].name} belong to different clusters")
            _require_health(snapshot)
            version = snapshot.here.version or "0.1.0 or earlier"
            target = Target(shell, installed, snapshot.asked, version, snapshot.here.restarts)
            targets.setdefault(target.node, target)
        problems = [f"{each.shell.name}: {why}" for each in targets.values() if (why := self._problem(each))]
        problems += filter(None, (lack_of_room(each.shell, each.installed.prefix) for each in targets.values()))
        problems += filter(None, (lack_of_sync(each.shell) for each in targets.values()))
        if problems:
            raise Troubles([*problems, "Nothing has changed"])
        return list(targets.values()), snapshots[0]

    def _settled(self, shell: LoggedIn) -> Installed:
        """Waits for the end of an earlier upgrade of the machine, and returns its installation."""
        installed = find(shell, self._prefix)
        if not installed.is_unfinished:
            return installed
        self._tell(f"{shell.name}: finish its earlier upgrade")
        _run(shell, 'rm -f "$place/fresh"; touch "$place/busy"', place=f"{installed.prefix}.upgrade")
        kind, text = follow(shell, installed.prefix, self._tell)
        if kind == "returned" or (kind == "failed" and text):
            self._tell(f"{shell.name}: {'it has returned to its former version: ' * (kind == 'returned')}{text}")
        deadline = time.monotonic() + self._seconds  # The survey reports a cause that lasts.
        while not _is_healthy(shell) and time.monotonic() < deadline:
            time.sleep(restarting.LOOK_SECONDS)
        return find(shell, self._prefix)

    def _problem(self, target: Target) -> str:
        kind = target.installed.kind
        if kind is not self._kind:
            wanted = f"a file {kind.pattern}" + ", or no file" * (kind is packages.WHEEL)
            return f"its corral is {kind.title}; name {wanted}"
        if target.keeps_mounts:
            return ""
        earlier = f"its version {target.version} cannot keep mounts during a restart"
        if not target.installed.has_systemd:
            return f"{earlier}, and no systemd runs there; upgrade this machine by hand"
        return "" if self._unmount else f"{earlier}. With --unmount, its filesystems and their services stop for that"

    def _files(self, targets: Sequence[Target], scratch: Path) -> list[Path]:
        """Returns the input of the installation for each machine. Raises ClusterError if a machine would lose its
        compiled version, unless the operator has chosen that."""
        if self._package is not None and self._kind is not packages.WHEEL:
            return [self._package] * len(targets)
        if self._package is not None:
            if builds.is_pure(self._package) and any(each.installed.is_compiled for each in targets):
                self._tell(f"warning: {self._package.name} is pure Python, and replaces a compiled version")
            wheels.bundle({self._package.name: self._package}, scratch / "wheel.tar")
            return [scratch / "wheel.tar"] * len(targets)
        hosts = [builds.look(each.shell, f"{each.installed.prefix}/bin/python3") for each in targets]
        corrals = builds.provide(hosts, scratch, self._tell)
        pure = [each for each, host in zip(targets, hosts, strict=True) if builds.is_pure(corrals[host.platform])]
        if names := ", ".join(each.shell.name for each in pure if each.installed.is_compiled):
            loss = f"pure Python replaces the compiled version of {names}"
            if not builds.wants_pure():
                advice = "Install a compiler, name a compiled wheel, or accept that with CORRAL_PURE=1"
                raise Troubles([f"this upgrade is refused, because {loss}. {advice}", "Nothing has changed"])
            self._tell(f"warning: {loss}, because CORRAL_PURE is set")
        archives = packages.archives(corrals, scratch)
        return [archives[host.platform] for host in hosts]

    # -- one machine

    def _upgrade(self, target: Target, file: Path, scratch: Path) -> None:
        shell, prefix = target.shell, target.installed.prefix
        before = _snapshot(shell)
        _require_health(before)
        title = "this version" if self._package is None else self._package.name
        install = packages.script(self._kind, f"{prefix}/bin/python3", prefix)
        digest = packages.digest(self._kind, file, install)
        if _run(shell, IS_FINISHED, prefix=prefix, digest=digest) == "yes":
            self._tell(f"{shell.name}: it runs {title} already")
        else:
            self._tell(f"{shell.name}: install {title}")
            self._switch(target, self._order(target, install, digest), before, file, scratch)
        if target.installed.has_systemd and _run(shell, HAS_GUESTS) == "yes":
            self._tell(
                f"{shell.name}: the service of protected guests keeps its version until you run `systemctl "
                "try-restart 'corral-guests@*'` there, which leaves the guests running"
            )

    def _order(self, target: Target, install: str, digest: str) -> switch.Order:
        prefix = target.installed.prefix
        begin = _script(
            platforms.REWRITE,
            prefix=prefix,
            digest=digest,
            packaged=units.PACKAGE,
            drop_in=units.RELOAD_DROP_IN,
            reload=units.RELOAD.format(prefix=prefix),
            bounded_boot=Capability.BOUNDED_BOOT.since,
            order=BEFORE_GUESTS,
            former_order=",".join(sorted(FORMER_ORDER)),
            revision=REVISION,
        )
        return switch.Order(
            prefix,
            DEFAULT_SOCKET,
            target.version * target.keeps_mounts,
            install,
            self._kind.listing,
            round(self._seconds),
            after_return=begin + REORDER,
            after_restart=begin + FINISH,
            units="/etc/systemd/system" * target.installed.has_systemd,
        )

    def _switch(self, target: Target, order: switch.Order, before: Snapshot, file: Path, scratch: Path) -> None:
        shell = target.shell
        send(shell, order, file, scratch)
        kind, text = follow(shell, order.prefix, self._tell)
        if kind == "returned":
            raise Troubles([f"{shell.name}: the new version has failed to start: {text}", *self._back(target, before)])
        if kind != "done":
            raise Troubles([f"{shell.name}: {text or 'its upgrade was interrupted'}", *self._database(target)])
        for line in text.splitlines() if target.keeps_mounts else self._restart_earlier(target):
            self._tell(f"{shell.name}: {line}")
        if not target.keeps_mounts:
            shell.run(order.after_restart, seconds=INSTALL_SECONDS)

    def _back(self, target: Target, before: Snapshot) -> list[str]:
        """Reads the result of a return, and describes it."""
        places = [each.mountpoint for each in mounts_in(before.here) or () if each.state in restarting.SERVED]
        try:
            state = restarting.wait_healthy(target.shell.socket(), before, places, self._seconds)
            restarting.require_kept(state, places)
            result = f"it has returned to version {state.version}" + ", and its mounts have stayed" * bool(places)
        except ClusterError as error:
            result = f"version {target.version} is installed again, but {error}"
        return [f"{target.shell.name}: {result}", *self._database(target)]

    def _database(self, target: Target) -> list[str]:
        """Returns the next step for a package of the system, whose database no return changes."""
        if self._kind is packages.WHEEL:
            return []
        return [
            f"The system of {target.shell.name} may list the new package. To stay with version {target.version}, "
            f"install its file there with `{self._kind.by_hand}`"
        ]

    def _restart_earlier(self, target: Target) -> list[str]:
        self._tell(f"{target.shell.name}: unmount, and restart corrald")
        before = _snapshot(target.shell)
        places = target.shell.run(UNMOUNT_AND_RESTART, seconds=INSTALL_SECONDS).splitlines()
        places = [place for place in places if place.startswith("/")]
        try:
            state = restarting.wait_healthy(target.shell.socket(), before, places, self._seconds)
        except ClusterError as error:
            back = "To go back, install the earlier version there, unmount, and run `systemctl restart corrald`"
            raise Troubles([f"{target.shell.name}: {error}", back]) from None
        return [
            f"corrald runs again with version {state.version} (before: {target.version})",
            *(f"{place} is mounted" for place in places),
        ]


def _script(script: str, **variables: str) -> str:
    return "".join(["set -e\n", *(f"{name}={shlex.quote(value)}\n" for name, value in variables.items()), script])


def _run(shell: Shell, script: str, given: Path | None = None, **variables: str) -> str:
    """Runs a script with these variables of the shell, and returns its last line."""
    seconds = LOOK_SECONDS if given is None else INSTALL_SECONDS
    return last_line(shell.run(_script(script, **variables), given=given, seconds=seconds))


def find(shell: Shell, usual: str) -> Installed:
    """Returns the installation of a machine. `usual` is its prefix if neither a unit nor a command shows it."""
    answer = _run(shell, FIND, usual=usual, packaged=units.PACKAGE)
    found = re.fullmatch(r"(/[\w./+-]+)/bin/corrald (whl|deb|rpm) (\w+) (\w+) (\w+)", answer, re.ASCII)
    if found is None:
        raise ClusterError(f"{shell.name}: its corrald is not in a directory bin; upgrade this machine by hand")
    return Installed(found[1], packages.KINDS[found[2]], *(word == "yes" for word in found.groups()[2:]))


def lack_of_room(shell: Shell, prefix: str) -> str:
    """Returns why the disk of a machine cannot take an upgrade, or ""."""
    try:
        _run(shell, ROOM, prefix=prefix, needed=str(packages.NEEDED + PACKAGE_KIB))
    except Failed as error:
        return str(error)
    return ""


def lack_of_sync(shell: Shell, fstab: str = "/etc/fstab", control: str = LOOP_CONTROL) -> str:
    """Returns why this version would refuse the next mount of a machine, or ""."""
    lack = _run(shell, CAN_SYNC, fstab=fstab, control=control)
    return lack and f"{shell.name}: {lack}"


def send(shell: Shell, order: switch.Order, package: Path, scratch: Path) -> None:
    """Gives a machine its order, which `follow` starts."""
    (scratch / "order").write_text(json.dumps(order._asdict()))
    files = {"package": package, "switch.py": Path(switch.__file__), "order": scratch / "order"}
    wheels.bundle(files, scratch / "order.tar")
    enter = 'mkdir -p -m 700 "$place"\ncd "$place"\n'
    _run(shell, enter + ORDER, scratch / "order.tar", place=f"{order.prefix}.upgrade")


def follow(shell: Shell, prefix: str, tell: Tell) -> tuple[switch.Kind, str]:
    """Reports the progress of the worker on a machine, and returns its result. One that was killed has no text."""
    result: tuple[switch.Kind, str] = ("failed", "")
    deadline, seen, workers = time.monotonic() + SWITCH_SECONDS, 0, 0
    while workers <= WORKERS and time.monotonic() < deadline:
        command = shlex.join([shell.python, "-I", f"{prefix}.upgrade/switch.py", "follow", str(seen)])
        try:
            progress = msgspec.json.decode(_run(shell, command), type=Progress)
        except (Failed, msgspec.DecodeError) as error:
            raise Troubles([*lines_of(error), f"{shell.name} finishes the steps that it has begun by itself"]) from None
        for kind, text in progress.events:
            if kind == "note":
                tell(f"{shell.name}: {text}")
            else:
                result = kind, text
        if not progress.busy:
            return result
        seen, workers = seen + len(progress.events), workers + progress.started
    raise ClusterError(f"{shell.name}: its upgrade does not end; its journal or {prefix}.upgrade/errors shows why")


def _is_healthy(shell: LoggedIn) -> bool:
    try:
        _require_health(_snapshot(shell))
    except ClusterError:
        return False
    return True


def _snapshot(shell: LoggedIn) -> Snapshot:
    socket = shell.socket()
    try:
        return steady_snapshot(socket)
    except ClusterError:
        raise ClusterError(
            f"{shell.name}: its corrald does not answer; `systemctl status corrald` there shows why"
        ) from None


def _require_health(snapshot: Snapshot) -> None:
    """A guest that is down hinders no restart, and those of a node that has just restarted may not be reported yet."""
    errors = [check for check in verdict_of(snapshot).checks if check.severity is Health.ERROR]
    errors = [check for check in errors if check.code is not CheckCode.GUEST_DOWN]
    if errors:
        raise Troubles(["the cluster is not healthy:", *(f"{check.cause}; {check.next_step}" for check in errors)])
    if not snapshot.membership.active:
        raise ClusterError(f"the cluster is not healthy: it waits for {snapshot.membership.waits_for}")


def _left(targets: Sequence[Target]) -> str:
    names = ", ".join(target.shell.name for target in targets)
    return f"The upgrade has stopped, and is not complete on {names}. When the cause is removed, run it again"
