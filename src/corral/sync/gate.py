"""Lets other threads write short messages to a Unix socket of the event loop, while the loop has nothing to write.

The mutex is the interpreter's lock. One call into C reads the descriptor, writes without waiting, and queues a note for
the loop. No other thread, signal handler or finalizer runs within that call. So a message has been written exactly if
its note is queued, and none is written after `shut`. An ordinary mutex would not do: a signal handler may make a
blocking call while its thread holds that mutex, and the loop would then wait for it for ever.
"""

import ctypes
import socket
import sys
from collections import deque
from collections.abc import Callable
from itertools import compress, starmap
from operator import eq
from typing import Final, final

from corral.real.net.stream import LENGTH

WHOLE_MAX: Final = 2048  # Linux takes so many bytes whole or not at all, even with the smallest socket buffer.
NOTES_MAX: Final = 256
SHUT: Final = -1
FLAGS: Final = int(socket.MSG_DONTWAIT | socket.MSG_NOSIGNAL)

_send: Final = ctypes.PyDLL(None).send  # Unlike `socket.send`, it keeps the interpreter's lock.
_send.argtypes = ctypes.c_int, ctypes.c_char_p, ctypes.c_size_t, ctypes.c_int
_send.restype = ctypes.c_ssize_t


def has_mutex() -> bool:
    """Returns False in a Python that runs without the interpreter's lock."""
    return bool(getattr(sys, "_is_gil_enabled", lambda: True)())


@final
class Gate:
    """Any thread may call `write`. The other methods belong to the thread of the event loop."""

    def __init__(self) -> None:
        self.descriptor: Final = ctypes.c_int(SHUT)
        self._notes: deque[Callable[[], None]] = deque()

    def write(self, message: bytes, note: Callable[[], None]) -> bool:
        """Returns False, without any effect, if the gate is shut, the socket is full or broken, or a bound is met."""
        data = LENGTH.pack(len(message)) + message
        size = len(data)
        if size > WHOLE_MAX or len(self._notes) >= NOTES_MAX:
            return False
        # After it has read the descriptor, this chain creates no container, which could start the cycle collector.
        written = map(eq, (size,), starmap(_send, ((self.descriptor, data, size, FLAGS),)))
        return bool([*map(self._notes.append, compress((note,), written))])

    def open(self, descriptor: int) -> None:
        self.descriptor.value = descriptor

    def shut(self) -> None:
        self.descriptor.value = SHUT
        self.run_notes()

    def run_notes(self) -> None:
        """Runs the notes of the written messages, in the order of these messages."""
        notes = self._notes
        while notes:
            notes.popleft()()
