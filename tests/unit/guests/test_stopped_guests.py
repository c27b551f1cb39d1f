"""The comparison of the files of a stopped guest with its last snapshot."""

import os
import time
from functools import partial
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from corral.guests.serving.snapshots import Work
from corral.snapshots.draft import Source
from corral.snapshots.manifest import Owner, encode
from tests.support.guests.replicas import Site, rewrite
from tests.unit.guests.domains import xml_with

# Each change gets the directory of the guest and the list of its files, and has the result of the comparison.
CHANGES = {
    "nothing": (lambda *_: None, True),
    "a write": (lambda top, _: (top / "disk").write_bytes(b"new"), False),
    "a write that keeps the time": (lambda top, _: rewrite(top / "disk", b"new"), False),
    "a write by a host with a slow clock": (lambda top, _: os.utime(top / "template", (1, 1)), False),
    "a missing image": (lambda top, _: (top / "disk").unlink(), False),
    "a further file": (lambda _, sources: sources.append(Source("data/nvram", "data")), False),
    "another guest starts from the template": (lambda top, _: (top / "template").chmod(0o444), True),
    "a write to a shared disk": (lambda top, _: (top / "shared").write_bytes(b"new"), False),
    "a write to a read-only disk": (lambda top, _: (top / "template").write_bytes(b"new"), False),
    "a deleted snapshot": (lambda top, _: next(top.glob(".snapshots/*/*.manifest")).unlink(), False),
}


@pytest.fixture
def guest(tmp_path, monkeypatch):
    site, sources = Site(tmp_path, monkeypatch), [Source("data/disk", "data"), Source("data/template", "data", False)]
    sources.append(Source("data/shared", "data"))
    for name in ("disk", "template", "nvram", "shared"):
        (tmp_path / name).write_bytes(b"old")
    items = (it.item(Owner(0, 0, 0), 3, site.subject.original(it.path).stat().st_mtime_ns) for it in sources)
    manifest = replace(site.snapshot({"a": b""}), items=tuple(items))
    site.subject.manifests()[manifest.id].write_bytes(encode(manifest))
    time.sleep(0.02)  # The clock of files is coarse.
    work = SimpleNamespace(
        subject=site.subject, files=SimpleNamespace(sources=lambda _: sources, item_path=lambda it: it[1:])
    )
    xml = xml_with(
        "<disk type='file'><source file='/data/shared'/><target dev='vdb'/><shareable/></disk>"
        "<disk type='file'><source file='/data/template'/><target dev='vdc'/><readonly/></disk>"
    )
    record = SimpleNamespace(captured_at=int(manifest.time), definition=SimpleNamespace(xml=xml))
    other = SimpleNamespace(definition=record.definition, runners=())
    is_unchanged = partial(Work.is_unchanged, work, record, [other])
    return SimpleNamespace(sources=sources, time=manifest.time, other=other, is_unchanged=is_unchanged)


@pytest.mark.parametrize(("change", "is_unchanged"), CHANGES.values(), ids=CHANGES)
def test_a_change_is_noticed(guest, tmp_path, change, is_unchanged):
    change(tmp_path, guest.sources)
    assert guest.is_unchanged(time.time()) == is_unchanged, "REPL-4"


@pytest.mark.parametrize("name", ["shared", "template"])
def test_only_a_disk_that_a_running_guest_writes_is_left_out(guest, tmp_path, name):
    guest.other.runners = ("a host",)
    (tmp_path / name).write_bytes(b"new")
    assert guest.is_unchanged(time.time()) == (name == "shared"), "REPL-4"


def test_a_change_time_in_the_future_causes_no_series_of_snapshots(guest, tmp_path):
    (tmp_path / "disk").chmod(0o600)
    assert (guest.is_unchanged(guest.time), guest.is_unchanged(time.time())) == (True, False)
