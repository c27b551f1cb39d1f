"""Sends a snapshot to a target, or compares a point with it. All methods block, and raise ClusterError and OSError."""

import fcntl
import hashlib
import os
import re
import shlex
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import PurePath
from typing import Final, final

import msgspec

from corral import ClusterError
from corral.snapshots import chains, directories, qcow2
from corral.snapshots.manifest import Item, Manifest
from corral.snapshots.replicas import changes, content, templates
from corral.snapshots.replicas.link import Disconnected, Link, WrongBase
from corral.snapshots.replicas.messages import CHUNK, DISPUTE, Begin, Done, File, Hello, Start, State, Verify
from corral.snapshots.replicas.results import DAMAGED, PARTIAL, Replica
from corral.snapshots.replicas.sites import Origin
from corral.snapshots.subject import Subject

SSH: Final = ("ssh", "-T", "-oBatchMode=yes", "-oConnectTimeout=30", "-oServerAliveInterval=15", "--")
REMOTE: Final = re.compile(r"((?:[^/:@]+@)?(?:\[[^]/]+\]|[^/:\[]+)):(.*)")
MISTAKEN: Final = re.compile(r"^[:-]|://|^[^/:]*@[^/:]*$")  # The last form lacks its colon.
END_S: Final = 5
THREADS: Final = 6
SAME_DATASTORE: Final = "the target lies on the same datastore, so it is no second copy"
OUTDATED: Final = "the receiver is older than 0.5.0; upgrade corral on that machine"
HIDDEN: Final = (
    "a recovery would take an earlier point, because that has a later time; set the clocks, and make a new snapshot"
)


class Sent(msgspec.Struct):
    """The result of a transfer. The snapshot has this name and `time`. `traffic` counts both directions, and
    `warning` has all reasons why the copy is not current. It ends with `partial` if no guest could run from it.
    `read_at` and `doubt` are those of a `Replica`."""

    snapshot: str = ""
    time: float = 0
    point: str = ""
    traffic: int = 0
    remarks: list[str] = []
    warning: str = ""
    read_at: int = 0
    doubt: str = ""
    partial: str = ""

    def warn(self, *texts: str) -> None:
        """Adds each of these texts to the warning, unless it is empty or is there already."""
        for text in (each for each in texts if each not in self.warning):
            self.warning += f"; {text}" if self.warning else text

    def replica(self, target: str, every: int = 0) -> Replica:
        """A partial point is no error, because a schedule would repeat its transfer in vain."""
        error = self.warning.removesuffix(self.partial).removesuffix("; ")
        doubt = PARTIAL if self.partial and self.doubt != DAMAGED else self.doubt
        return Replica(target, int(self.time), error, every, self.read_at, doubt)


class Stopped(ClusterError):
    """A transfer has ended on request, and the next one will continue it."""


class _EarlierFailed(Exception):
    """The interrupted transfer of an earlier snapshot cannot be completed."""


def normalized(target: str) -> str:
    if not (target.isprintable() and 0 < len(target) <= 200) or MISTAKEN.search(target):
        raise ClusterError(f"{target!r} is no target such as backup:/srv/replicas or /srv/replicas")
    match = REMOTE.fullmatch(target)
    return f"{match[1]}:{os.path.normpath(match[2].removeprefix('~/'))}" if match else os.path.abspath(target)


@contextmanager
def connected(target: str, bandwidth: int) -> Iterator[Link]:
    command = [sys.executable, "-P", "-m", "corral.snapshots.replicas.receiver", target]
    if match := REMOTE.fullmatch(target):
        command = [*SSH, re.sub(r"[][]", "", match[1]), f"corral snapshot receive -- {shlex.quote(match[2])}"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as child:
        writer, reader, errors = pipes = [each for each in (child.stdin, child.stdout, child.stderr) if each]
        try:
            with suppress(OSError):
                fcntl.fcntl(writer, fcntl.F_SETPIPE_SZ, 1 << 20)
            yield Link(reader.fileno(), writer.fileno(), errors.fileno(), bandwidth)
        finally:
            for pipe in pipes:
                pipe.close()
            with suppress(subprocess.TimeoutExpired):
                child.wait(END_S)
            child.kill()


@final
class Sender:
    """`target` is a result of `normalized`. Any thread may set `should_stop`. With `takes_over`, it also sends after
    another cluster has followed this one, and from a copy of a datastore. `was_sent` is that of `Origin.refusal`."""

    def __init__(
        self, subject: Subject, target: str, tell: content.Tell, bandwidth: int = 0, *, takes_over: bool = False,
        was_sent: bool = False,
    ) -> None:  # fmt: skip
        self._subject: Final = subject
        self._target: Final = target
        self._tell: Final = content.seldom(tell)
        self._bandwidth: Final = bandwidth
        self._takes_over: Final = takes_over
        self._was_sent: Final = was_sent
        self.sent: Final = Sent()
        self.should_stop = False
        self.is_healing = False  # The last point of the target has failed a check, and has no successor yet.

    def _chosen(self, name: str) -> Manifest:
        """Without a name, this is the newest snapshot, except those that a restore has made."""
        if name:
            return self._subject.find(name)
        snapshots, damaged = self._subject.listing()
        own = (each for each in snapshots if not (each.is_discarded or each.is_imported))
        newest = max(own, key=lambda each: each.order, default=None)
        if newest is None:
            raise ClusterError("it has no snapshot on the mounted datastores; make one with `corral snapshot create`")
        if self._takes_over and any(each.is_imported and each.time > newest.time for each in snapshots):
            raise ClusterError(
                "its newest snapshot is from before its restore from a point, and would hide the later state in the "
                "target; make a new one with `corral snapshot create`, or name this one with --snapshot"
            )
        if (last := max(damaged, default="")) > newest.id:
            self.sent.warn(f"the later snapshot {last} cannot be sent: {damaged[last]}")
        return newest

    def _by_uuid(self, uuid: str) -> Manifest | None:
        """Returns a snapshot if all its files are there."""
        for each in (each for each in self._subject.listing().snapshots if each.uuid == uuid):
            with suppress(ClusterError, OSError):
                if all(self._subject.path_of(each, item).stat().st_size == item.size for item in each.items):
                    return each
        return None

    def _tell_or_stop(self, text: str) -> None:
        """The receiver may check its point for a long time, and goes on with that in the next session."""
        if self.should_stop:
            raise Stopped("the transfer was stopped")
        self._tell(text)

    @contextmanager
    def _session(self, manifest: Manifest, *, locks: bool = True) -> Iterator[tuple[Link, State]]:
        key = self._subject.key
        if manifest.definition is None:  # The same directory on two datastores is two subjects.
            key = f"directory-{hashlib.sha256(f'{manifest.datastore}/{manifest.subject}'.encode()).hexdigest()[:32]}"
        with connected(self._target, self._bandwidth) as link:
            link.tell = self._tell_or_stop
            try:
                link.greet()
                link.send(Hello(key, locks, time.time(), self._subject.was_used(self._target), knows_doubts=True))
                state, link.tell = link.expect(State), self._tell
                if state.cluster is None:  # REPL-9
                    raise ClusterError(OUTDATED)
                yield link, state
            finally:
                self.sent.traffic += link.traffic

    @contextmanager
    def _opened(self, manifest: Manifest, item: Item) -> Iterator[tuple[content.Image, str]]:
        """Yields a file as its point has it, and its version. A repair of the file changes that version."""
        with closing(content.Image(path := self._subject.path_of(manifest, item))) as image:
            if image.size != item.size:
                raise ClusterError(f"{path} has {image.size} bytes, but had {item.size}; make a new snapshot")
            if item.backing:
                header = bytes(image.read([(0, CHUNK)])[: image.size])
                image.patches = qcow2.backing_patches(header, chains.relative_name(item.path, item.backing))
            found, index = image.status, manifest.items.index(item)
            yield image, f"{manifest.uuid} {index} {found.st_ino} {found.st_blocks} {found.st_mtime_ns}"

    def send(self, name: str = "") -> Sent:
        """An interrupted transfer of an earlier snapshot is completed first, so that a slow one ends at last. If
        that fails, or if the base cannot be used, the wanted snapshot goes without them."""
        try:
            with suppress(_EarlierFailed):
                if self._send_one(name, continues=not name):
                    return self.sent
            self._send_one(name)
        except WrongBase, OSError:
            self._send_one(name, uses_base=False)
        return self.sent

    def _send_one(self, name: str, *, continues: bool = False, uses_base: bool = True) -> bool:
        """Returns whether the target has the wanted snapshot now."""
        wanted, sent = self._chosen(name), self.sent
        if not name and directories.of_earlier(self._subject, [wanted]):
            raise ClusterError(
                "its newest snapshot belongs to an earlier directory with this path; make a new one with `corral "
                "snapshot create`, or name this one with --snapshot"
            )
        devices = {self._subject.mountpoint(each).stat().st_dev for each in wanted.datastores}
        if os.path.isdir(self._target) and os.stat(self._target).st_dev in devices:
            sent.warn(SAME_DATASTORE)
        with self._session(wanted) as (link, state):
            origin = Origin(self._subject, self._target, state)
            if (refusal := origin.refusal(wanted.datastores, was_sent=self._was_sent)) and not self._takes_over:
                raise ClusterError(refusal)
            if not name and not origin.is_foreign and wanted.order < state.order <= time.time():
                raise ClusterError("the target has a later snapshot; make a new one, or name this one with --snapshot")
            if not name and state.is_disputed and state.last == wanted.uuid:
                raise ClusterError(DISPUTE)
            sent.warn(state.warning)
            sent.read_at, sent.doubt = state.read_at, state.doubt
            done = Done(state.point, ["the target had this snapshot already"], state.newest in ("", state.last))
            manifest, self.is_healing = wanted, bool(state.point) and not state.is_intact
            if state.last != wanted.uuid or not state.is_intact or refusal:
                base = self._by_uuid(state.last) if uses_base else None
                manifest = (self._by_uuid(state.partial) if continues else None) or wanted
                try:
                    done = self._send_files(link, origin.offer(manifest), base)
                except ClusterError as error:
                    if manifest == wanted or isinstance(error, Disconnected | Stopped):
                        raise
                    raise _EarlierFailed from error
            self._subject.hold(self._target, [manifest])
        sent.snapshot, sent.time, sent.point = manifest.name, manifest.time, done.point
        self._remark(*done.remarks[:10])
        self.is_healing = False
        sent.partial = templates.warning(whole := templates.at_target(self._subject, manifest, self._last_sent))
        if manifest == wanted:
            self._remark(*whole.remarks)
            sent.warn(HIDDEN if not name and not done.is_newest else "", sent.partial)
        return manifest == wanted

    def _last_sent(self, manifest: Manifest) -> str:
        """Returns the UUID of the snapshot in the last point of a template, or "" if that point is damaged. A template
        is sent only once, so its clones have its point checked here. Without the lock, there is no check."""
        with suppress(ClusterError), self._session(manifest) as (_, state):
            return state.last if state.is_intact else ""
        with self._session(manifest, locks=False) as (_, state):
            return state.last

    def _remark(self, *texts: str) -> None:
        self.sent.remarks += [text for text in texts if text not in self.sent.remarks]

    def _send_files(self, link: Link, manifest: Manifest, base: Manifest | None) -> Done:
        self._subject.hold(self._target, [*filter(None, (base, manifest))])
        link.send(Begin(manifest))
        for item in manifest.items:
            self._send_file(link, manifest, item, base)
        return link.expect(Done)

    def _send_file(self, link: Link, manifest: Manifest, item: Item, base: Manifest | None) -> None:
        with ExitStack() as stack:
            (new, version), old, base_version = stack.enter_context(self._opened(manifest, item)), None, ""
            if base and (earlier := next((each for each in base.items if each.path == item.path), None)):
                with suppress(ClusterError, OSError):
                    old, base_version = stack.enter_context(self._opened(base, earlier))
            link.send(File(version, base_version))
            steps = changes.send(link, link.expect(Start), new, old, 1 if self._bandwidth else THREADS)
            for done, is_compared in stack.enter_context(closing(steps)):
                if self.should_stop and done < new.size:
                    raise Stopped("the transfer was stopped")
                if is_compared:
                    self._remark(f"{item.path} had no usable base, so all its data was compared")
                self._tell(f"{PurePath(item.path).name}: {done / new.size:.0%}, {link.traffic >> 20:,} MiB sent")

    def verify(self, name: str = "") -> str:
        """Reads a snapshot and its point, and returns the path of that point if they are equal. Without a name, it
        takes the snapshot of the newest point."""
        manifest = self._chosen(name)
        with self._session(manifest, locks=False) as (_, state), ExitStack() as stack:  # This keeps the newest point.
            self.sent.warn(state.warning)
            if not (newest := state.newest or state.last):
                raise ClusterError("the target has no usable newest point of it; see `corral snapshot send`")
            if (found := manifest if name else self._by_uuid(newest)) is None:
                raise ClusterError(
                    "the snapshot of the newest point is gone; run `corral snapshot verify` on the target"
                )
            # All files are opened first, because the snapshot may expire too.
            images = {item.path: stack.enter_context(self._opened(found, item))[0] for item in found.items}
            digests = [it.digest(path, lambda text: self._tell(f"this host {text}")) for path, it in images.items()]
            with self._session(found, locks=False) as (link, _):  # A receiver of 0.5.0 may have ended the first one.
                link.send(Verify(found.uuid, digests))
                return link.expect(Done).point
