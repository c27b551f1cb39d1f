"""The results of a search for users that cannot read the mappings of a process."""

import os
import threading
from contextlib import closing

import pytest

from corral.fuse import users
from corral.fuse.restart import victims
from corral.fuse.restart.ledger import Ledger
from corral.fuse.users import Use, Way

pytestmark = pytest.mark.interpreted


@pytest.fixture(autouse=True)
def hanging_mappings(monkeypatch):
    """This process has inode 7 open."""
    released = threading.Event()
    monkeypatch.setattr(users.procfs, "pids", lambda: [os.getpid()])
    monkeypatch.setattr(users, "_descriptors", lambda pid, _: [Use(pid, 7, Way.READS)])
    monkeypatch.setattr(users, "_mappings", lambda *_: released.wait() and [])
    yield
    released.set()


def test_an_opener_that_was_found_is_named_and_no_file_is_called_unused():
    assert users.openers(0, [7, 8], limit_s=1) == {7: [os.getpid()]}


def test_each_file_that_may_be_mapped_counts_as_changed(monkeypatch):
    monkeypatch.setattr(victims, "PATIENCE_S", 0.01)
    with closing(Ledger()) as ledger:
        for number, flags in enumerate((os.O_RDWR, os.O_RDWR | os.O_DIRECT, os.O_WRONLY, os.O_RDONLY), 10):
            ledger.handles.put(number, number, flags)
        assert victims.find_victims(0, victims.mark_losses(ledger), behind_loops=False).mapped == {10}
