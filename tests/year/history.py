"""What the programs and the troubles of a run have done. Each process appends lines of JSON to a file of its own.

A *cell* is anything that has one value: a block of an image, a file, an attribute, a counter. The kinds of events:

  write      A change of the cell `key` to `value` begins.
  confirmed  The last write of this process is durable.
  read       The cell has had this value at some time after `since`.
  counted    The process has raised a counter to this value under its lock, and the value is durable.
  used       The directory `key` has this many bytes.
  put, taken, done   These concern the job `key`. Each follows the call that has succeeded.
  failed     The program on node `key`, which has run since `since`, has got the error `value`.
  ended      The program `key` has ended, with all its children.
  hurt       A trouble that may give errors to the programs `key` has lasted since `since`.
"""

import json
import time
from pathlib import Path
from typing import NamedTuple

ABSENT = "absent"  # This is the value of a hole, and of a file or attribute that does not exist.
TORN = "torn"  # This is the value of bytes that no single write has produced.
LIMIT = 2 << 20  # This is the quota of the limited directory.


class Event(NamedTuple):
    process: str
    at: float
    kind: str
    key: str
    value: str
    since: float


class Recorder:
    def __init__(self, path: Path) -> None:
        self.name = path.stem
        self._path = path

    def note(self, kind: str, key: object = "", value: object = "", since: float = 0) -> None:
        with self._path.open("a") as file:
            file.write(json.dumps([time.time(), kind, str(key), str(value), since]) + "\n")


def load(directory: Path) -> list[Event]:
    """Returns all events in the order of their times."""
    events = [
        Event(path.stem, *json.loads(line))
        for path in directory.glob("*.jsonl")
        for line in path.read_text().splitlines()
    ]
    return sorted(events, key=lambda event: event.at)
