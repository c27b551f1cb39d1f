"""Snapshots in plain files, and a receiver in a thread."""

import os
import socket
import threading
import time
import uuid
from contextlib import contextmanager
from pathlib import PurePath

from msgspec.structs import replace

import corral
from corral.snapshots.manifest import Item, Manifest, Owner, encode, next_order
from corral.snapshots.replicas import points, receiver, sender
from corral.snapshots.replicas.link import Disconnected, Link
from corral.snapshots.replicas.messages import BLOCK
from corral.snapshots.subject import GUEST, Subject

UUID = "11111111-2222-4333-8444-555555555555"


def differing_blocks(old, new):
    """Stands in for the extents. It lists the least that a mount may list."""
    old, new = old.read_bytes(), new.read_bytes()
    for at in range(0, len(new), BLOCK):
        if (block := new[at : at + BLOCK]) != old[at : at + BLOCK]:
            yield corral.ChangedRange(at, len(block), any(block))


class Site:
    """The connection breaks when the sender has written `limit` bytes. `stream` has the bytes of the last one."""

    def __init__(self, place, monkeypatch):
        self.target, self.limit, self.stream = place / "target", None, b""
        self.subject = Subject(GUEST + UUID, {"data": str(place)})
        self.target.mkdir()
        (place / ".snapshots").mkdir(0o700)
        monkeypatch.setattr(os.path, "ismount", lambda path: path == str(place))
        monkeypatch.setattr(corral, "changed_ranges", differing_blocks)
        monkeypatch.setattr(sender, "connected", self.connected)
        monkeypatch.setattr(os, "fsync", lambda _: None)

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

    def sender(self, bandwidth=0):
        return sender.Sender(self.subject, str(self.target), lambda _: None, bandwidth)

    def points(self):
        return points_of(self.target)


def points_of(target):
    return [point for each in points.find(target) or () for point in each]


def files_of(point):
    top = point.path / "files"
    return {str(PurePath(path).relative_to(top)): path.read_bytes() for path in top.rglob("*") if path.is_file()}
