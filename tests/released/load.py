"""A program that works on one node during an upgrade, with the library of any release: load.py NAME MOUNT RECORD

It takes a lock and appends to a file, sends to a group, and publishes events, until its standard input ends. The file
RECORD gets a line of JSON for each result that corral has acknowledged, and for each message and event that arrives.
"""

import itertools
import json
import os
import select
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import corral

PAUSE_SECONDS = 0.6
SECONDS = 120

name, ledger, record = sys.argv[1], Path(sys.argv[2], "ledger"), Path(sys.argv[3])
noting = threading.Lock()


def note(kind: str, number: int, text: str) -> None:
    with noting, record.open("a") as file:
        print(json.dumps([kind, number, text]), file=file)


def turns() -> Iterator[str]:
    for turn in itertools.count():
        if select.select([sys.stdin], [], [], PAUSE_SECONDS)[0]:
            return
        yield f"{name}:{turn}"


def append(cluster) -> None:
    """Each line has its own number, so a stale read or a second holder of the lock repeats a number."""
    space = cluster.lockspace("load")
    for text in turns():
        with space.lock("ledger", timeout=SECONDS) as held, ledger.open("a+") as file:
            file.seek(0)
            number = len(file.readlines())
            line = f"{number} {held.token} {text}"
            print(line, file=file, flush=True)
            os.fsync(file.fileno())
        note("written", number, line)


def send(cluster) -> None:
    with cluster.group("load") as group:
        for text in turns():
            position = group.send(text, safe=True, quorum=True).position
            note("sent", position, text)
            received = 0
            while received < position:
                item = group.receive(timeout=SECONDS)
                if isinstance(item, corral.GroupMessage):
                    received = item.position
                    note("message", received, item.data.decode())


def publish(cluster) -> None:
    channel = cluster.channel("load")
    first = channel.publish("turn", name, retain=3600)
    note("published", first, name)
    with channel.subscribe(after=first) as events:
        for text in turns():
            id = channel.publish("turn", text, retain=3600)
            note("published", id, text)
            received = 0
            while received < id:
                event = events.receive(timeout=SECONDS)
                assert isinstance(event, corral.Event), event
                received = event.id
                note("event", received, event.data.decode())


with corral.sync.connect() as connected, ThreadPoolExecutor() as pool:
    jobs = (append, send, publish) if hasattr(connected, "group") else (append,)
    for job in [pool.submit(job, connected) for job in jobs]:
        job.add_done_callback(lambda ended: ended.exception() and note("failed", 0, repr(ended.exception())))
