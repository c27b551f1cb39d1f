"""The keeper's watch over the process of the service."""

import asyncio
import sys
from types import SimpleNamespace

from corral.guests import main
from corral.guests.ledger import Promise

# The first run hangs after its first sign of life, and the second one ends well.
SERVICE = """#!/bin/sh
trap '' TERM
sleep 1
echo started >> "$0.log"
[ "$(wc -l < "$0.log")" = 2 ] || { echo; exec sleep 60; }
"""


def test_a_slow_start_is_awaited_and_a_later_silence_is_not(tmp_path, monkeypatch):
    (service := tmp_path / "service").write_text(SERVICE)
    service.chmod(0o700)
    monkeypatch.setattr(sys, "executable", str(service))
    monkeypatch.setattr(main, "SILENT_S", 0.2)
    (stopped := asyncio.Event()).set()
    asyncio.run(asyncio.wait_for(main._supervise({}, stopped, SimpleNamespace(promise=Promise())), 30))
    assert (tmp_path / "service.log").read_text() == "started\n" * 2
