"""The searches before a start, beside images that a host without paths holds."""

import asyncio
import os
import threading

import pytest
from msgspec.structs import replace

from corral.guests.adapters import images, searches
from corral.guests.adapters.store import Store
from corral.guests.pure.records import Guest, ImageList
from corral.snapshots.definition import Definition
from tests.unit.guests.domains import UUID


class Datastore:
    """`web` is the disk of the guest, and `overlay` lies on it. A look at the files in `held` waits for `freed`."""

    def __init__(self, path):
        self.path, self.store, self.freed, self.looks = path, Store(), threading.Event(), []
        self.held = {str(path / "a"), str(path / "b")}
        for name in ("web", "a", "b"):
            (path / name).touch()
        self.definition = Definition(UUID, "web", "<domain/>", 0, {"vda": str(path / "web")}, ("data",))
        self.store.use(str(path), ("data",))

    def backing_file(self, path):
        if path in self.held:
            self.looks.append(path)
            self.freed.wait(20)
        return str(self.path / "web") if path.endswith("overlay") else ""

    def search(self, kind):
        if kind == "beside":
            return self.store.doubt(self.definition, ())
        return self.store.late_overlay(Guest(self.definition, 1), ImageList(), {str(self.path): "data"}, ())

    async def announce(self, unprotected):
        await self.store.write_image_list(3, ImageList(unprotected=frozenset(unprotected)))
        await self.store.read()


@pytest.fixture
def datastore(tmp_path, monkeypatch):
    made = Datastore(tmp_path)
    monkeypatch.setattr(os.path, "ismount", lambda _: True)
    monkeypatch.setattr(images, "backing_file", made.backing_file)
    monkeypatch.setattr(searches, "HUNG_S", 0.05)
    monkeypatch.setattr(searches, "LOOK_S", 0.01)
    yield made
    made.freed.set()


@pytest.mark.parametrize("kind", ["beside", "late"])
def test_more_starts_than_threads_pass_the_unprotected_images_that_hang_and_still_find_an_overlay(datastore, kind):
    async def run():
        await datastore.announce(datastore.held)
        async with asyncio.timeout(10):
            assert await asyncio.gather(*(datastore.search(kind) for _ in range(6))) == [""] * 6
            looks = len(datastore.looks)
            (datastore.path / "overlay").touch()
            assert str(datastore.path / "overlay") in await datastore.search(kind)
            assert len(datastore.looks) == looks
            datastore.freed.set()
            while len(datastore.looks) < looks + 6:  # The images count again when their host has given them up.
                await datastore.search(kind)

    asyncio.run(run())


def test_searches_that_were_given_up_take_no_thread_from_a_guest_that_needs_the_datastore(datastore, monkeypatch):
    monkeypatch.setattr("corral.guests.adapters.store.SEARCH_S", 0.02)
    elsewhere = Guest(replace(datastore.definition, datastores=("other",)), 1)

    async def run():
        await datastore.announce(datastore.held)
        async with asyncio.timeout(10):
            for _ in range(6):
                await datastore.store.late_overlay(elsewhere, ImageList(), {str(datastore.path): "data"}, ())
            assert await datastore.search("late") == ""

    asyncio.run(run())


def test_unprotected_guests_whose_images_hang_take_no_thread_from_a_protected_one(datastore, monkeypatch):
    monkeypatch.setattr(images, "all_files", lambda _: datastore.freed.wait(20))
    arguments, datastore.held = (datastore.definition, {str(datastore.path): "data"}), set()

    async def run():
        await asyncio.wait([asyncio.ensure_future(datastore.store.all_files(*arguments)) for _ in range(6)], timeout=0)
        async with asyncio.timeout(10):
            assert (await datastore.store.examine(*arguments, ())).name == "web"

    asyncio.run(run())


@pytest.mark.parametrize("kind", ["beside", "late"])
def test_a_search_waits_for_a_file_that_no_image_list_names(datastore, kind):
    async def run():
        (datastore.path / "overlay").touch()
        datastore.held = {str(datastore.path / "overlay")}
        await datastore.announce({str(datastore.path / "a")})
        search = asyncio.ensure_future(datastore.search(kind))
        assert not (await asyncio.wait([search], timeout=0.2))[0]
        datastore.freed.set()
        assert str(datastore.path / "overlay") in await search

    asyncio.run(run())
