"""Lets Ctrl-C end a command that waits for an ioctl of a mount."""

import signal
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def killed_by_ctrl_c() -> Iterator[None]:
    """Gives SIGINT its default action, because a mount ends an ioctl early only for a signal that kills its caller."""
    handler = signal.getsignal(signal.SIGINT)
    if handler is not signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.SIG_DFL)
    try:
        yield
    finally:
        signal.signal(signal.SIGINT, handler)
