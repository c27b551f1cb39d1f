"""Common building blocks for programs, made from locks: docs/guide/recipes.md.

    waiting.py      deadlines, and waiting for the first of several locks        (no recipe of its own)
    register.py     Register       a small value that lives as long as one member does, changed atomically
    mutex.py        Mutex          one at a time
        rwlock.py       ReadWriteLock  many readers or one writer, in the order of their requests
        semaphore.py    Semaphore      n at a time; permits of a dead process become free
        counter.py      Counter        counts every acknowledged addition exactly once  (on Register)
        election.py     Election       one leader with a fencing token, known to all
    barrier.py      DoubleBarrier  all enter together, all leave together          (on Register)
    ratelimit.py    RateLimit      n uses in a period, for all nodes together      (on Register)
    queue.py        Queue          bounded, first in first out, taken exactly once (on Register)
    blocking.py     the same for `corral.sync`

All of them use `api.dlm` only. Every wait takes a timeout in seconds (None: for ever) and raises TimedOut, whose
message names what it waited for. Cancelling a task that waits leaves nothing behind. When the lockspace is lost, they
raise LockLost. A recipe on a Register then raises it until it is opened again, and the others work again at once.
"""

from corral.recipes import blocking
from corral.recipes.barrier import DoubleBarrier
from corral.recipes.counter import Counter
from corral.recipes.election import Election, Leadership
from corral.recipes.mutex import Mutex
from corral.recipes.queue import Element, Queue
from corral.recipes.ratelimit import RateLimit
from corral.recipes.register import Register, ValueLost
from corral.recipes.rwlock import ReadWriteLock
from corral.recipes.semaphore import Permit, Semaphore

__all__ = [
    "Counter",
    "DoubleBarrier",
    "Election",
    "Element",
    "Leadership",
    "Mutex",
    "Permit",
    "Queue",
    "RateLimit",
    "ReadWriteLock",
    "Register",
    "Semaphore",
    "ValueLost",
    "blocking",
]
