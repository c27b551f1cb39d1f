"""Snapshots in plain files, and a receiver in a thread."""

import copy
import os
import shutil
import socket
import threading
import time
import uuid
from contextlib import contextmanager
from pathlib import PurePath
from random import Random

import pytest
from msgspec.structs import replace

import corral
from corral.snapshots.manifest import Item, Manifest, Owner, encode, next_order
from corral.snapshots.replicas import binding, content, points, receiver, sender
from corral.snapshots.replicas.link import Disconnected, Link
from corral.snapshots.replicas.messages import BLOCK, CHUNK
from corral.snapshots.subject import GUEST, Subject

UUID = "11111111-2222-4333-8444-555555555555"
HOUR = 3600
NOISE = Random(1).randbytes(16 * CHUNK)


def differing_blocks(old, new):
    """Stands in for the extents. It lists the least that a mount may list."""
    old, new = old.read_bytes(), new.read_bytes()
    for at in range(0, len(new), BLOCK):
        if (block := new[at : at + BLOCK]) != old[at : at + BLOCK]:
            yield corral.ChangedRange(at, len(block), any(block))


def new_site():
    return binding.site(uuid.uuid4().bytes, uuid.uuid4().bytes)


class Site:
    """The connection breaks when the sender has written `limit` bytes. `stream` has the bytes of the last one.
    `mounted` has the site that each mount point shows. It is empty for a mount of version 0.5.0."""

    def __init__(self, place, monkeypatch):
        self.target, self.limit, self.stream = place / "target", None, b""
        self.mounted = {str(place): new_site()}
        self.subject = Subject(GUEST + UUID, {"data": str(place)})
        self.target.mkdir()
        (place / ".snapshots").mkdir(0o700)
        monkeypatch.setattr(os.path, "ismount", self.mounted.__contains__)
        monkeypatch.setattr(os, "getxattr", self._getxattr)
        monkeypatch.setattr(corral, "changed_ranges", differing_blocks)
        monkeypatch.setattr(sender, "connected", self.connected)
        monkeypatch.setattr(os, "fsync", lambda _: None)

    def another(self, name):
        """Returns a second cluster with the same guest, the same target, and a datastore of its own."""
        other, place = copy.copy(self), self.target.with_name(name)
        (place / ".snapshots").mkdir(0o700, parents=True)
        self.mounted[str(place)] = new_site()
        other.subject = Subject(self.subject.key, {"data": str(place)})
        return other

    def copied(self, name):
        """Returns a second cluster with a copy of the datastore of this one."""
        other = self.another(name)
        shutil.copytree(self.subject.place("data").parent, other.subject.place("data").parent, dirs_exist_ok=True)
        return other

    def _getxattr(self, path, name, real=os.getxattr, **options):
        return (name == binding.ATTRIBUTE and self.mounted.get(path)) or real(path, name, **options)

    @contextmanager
    def connected(self, _target="", bandwidth=0):
        def serve():
            with theirs, theirs.dup() as output:
                receiver.serve(self.target, Link(theirs.fileno(), output.fileno()))

        def write(data):
            part = data if self.limit is None else data[: self.limit - len(self.stream)]
            self.stream += part
            is_open = Link.write(link, part)
            if part != data:
                raise Disconnected("the test has cut the connection")
            return is_open

        (ours, theirs), self.stream = socket.socketpair(), b""
        (thread := threading.Thread(target=serve)).start()
        link = Link(ours.fileno(), (writer := ours.dup()).fileno(), bandwidth=bandwidth)
        link.write = write
        try:
            yield link
        finally:
            ours.close()
            writer.close()
            thread.join()

    def snapshot(self, files, definition=None, backing=None, shown=""):
        """`files` has the content of each path."""
        identity, owner = str(uuid.uuid4()), Owner(os.getuid(), os.getgid(), 0o4666)
        items = tuple(
            Item(path, "data", owner, len(data), 0, backing=(backing or {}).get(path, ""), named=f"/{path}")
            for path, data in files.items()
        )
        name = f"20270101T000000Z-{identity[:8]}"
        manifest = Manifest(name, identity, name, "web", "data", time.time(), "crash", True, items, {}, definition)
        order = next_order(self.subject.listing().snapshots, manifest.time)
        manifest = replace(manifest, name=shown or name, order=order)
        for item in items:
            (path := self.subject.path_of(manifest, item)).parent.mkdir(parents=True, exist_ok=True)
            with path.open("wb") as file:
                file.truncate(item.size)
                for at in range(0, item.size, BLOCK):
                    if (block := files[item.path][at : at + BLOCK]).strip(b"\0"):
                        os.pwrite(file.fileno(), block, at)
        (self.subject.place("data") / f"{name}.manifest").write_bytes(encode(manifest))
        return manifest

    def sender(self, bandwidth=0, **options):
        return sender.Sender(self.subject, str(self.target), lambda _: None, bandwidth, **options)

    def points(self):
        return points_of(self.target)

    def newest(self):
        return files_of(points.newest(self.points()))


def changed(data, at, new=b"new"):
    return data[:at].ljust(at, b"\0") + new + data[at + len(new) :]


def rewrite(path, data):
    before = path.stat()
    path.chmod(0o600)
    path.write_bytes(data)
    os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))


def punch(path, first, end):
    path.chmod(0o600)
    with path.open("r+b") as opened:
        content.punch(opened.fileno(), first, end)


def shift_clock(monkeypatch, hours, real=time.time):
    monkeypatch.setattr(time, "time", lambda: real() + hours * HOUR)


def interrupt(site, limit):
    site.limit = limit
    with pytest.raises(Disconnected):
        site.sender().send()
    site.limit = None


def try_to_send(site):
    """Returns the error, or the warning without the part that every target of these tests gets."""
    try:
        return site.sender().send().warning.replace(sender.SAME_DATASTORE, "").strip("; ")
    except corral.ClusterError as error:
        return str(error)


def check_last(site, files):
    assert files_of(point := site.points()[-1]) == files, "REPL-1"
    assert site.sender().verify() == str(point.path)


def points_of(target):
    return [point for each in points.find(target) or () for point in each]


def files_of(point):
    top = point.path / "files"
    return {str(PurePath(path).relative_to(top)): path.read_bytes() for path in top.rglob("*") if path.is_file()}
