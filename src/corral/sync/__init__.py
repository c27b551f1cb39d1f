"""corral without asyncio: the same calls, blocking, from any thread.

    with corral.sync.connect() as cluster:
        space = cluster.lockspace("orders")
        with space.lock("invoice-42", corral.EX, timeout=5) as held:
            held.token, held.value

    with corral.sync.open_filesystem("/dev/sdb") as files, files.open("log", "a") as file:
        file.write("one more\n")

One event loop runs in its own thread. A call passes a coroutine to it and waits, so any number of threads may share
one object. An interrupted wait (KeyboardInterrupt) cancels its request, and undoes a result that arrived in the
meantime; an interrupted unlock or close continues. The close of a filesystem raises the interrupt only when all data is
durable, or at a second interrupt. A call from within a callback (`on_block`) would wait for itself, so it is refused
with RuntimeError.

A body in a plain thread cannot be cancelled from outside.
So a lost lock raises LockLost at the end of the body, while `held.valid` reports the loss at once.

loop.py        the thread of the event loop, and calls into it
eventloop.py   that event loop
finalizers.py  calls from finalizers in corral's own threads
ending.py      the end of a program that has left something open
owners.py      the wrappers and owners of open files, which are finished before their filesystem
locks.py       `Cluster`, `Space`, `Held`: `connect`, `local`
direct.py      lock and unlock requests that the calling thread writes itself, without a coroutine
gate.py        the socket that these threads share with the event loop
kept.py        locks that threads keep and take again
groups.py      `Group`
ports.py       `Port`
events.py      `Channel`, `Subscription`
files.py       `Files`, `File`: `open_filesystem`
"""

from corral.sync.events import Channel, Subscription
from corral.sync.files import File, Files, open_filesystem
from corral.sync.groups import Group
from corral.sync.locks import Cluster, Held, Space, connect, local
from corral.sync.ports import Port

__all__ = [
    "Channel",
    "Cluster",
    "File",
    "Files",
    "Group",
    "Held",
    "Port",
    "Space",
    "Subscription",
    "connect",
    "local",
    "open_filesystem",
]
