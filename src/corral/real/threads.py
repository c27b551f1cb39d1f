"""The class of corral's own threads. It has a module of its own, because compiled code cannot derive from `Thread`."""

import threading
from typing import final


@final
class OwnThread(threading.Thread):
    """A thread that corral has started, for which other threads may wait."""
