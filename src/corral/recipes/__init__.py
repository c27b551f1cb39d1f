"""Common building blocks for programs, made from locks or groups: docs/python/recipes.md.

    waiting.py      deadlines, and waiting for the first of several locks        (no recipe of its own)
    losses.py       the errors for content that is lost                          (no recipe of its own)
    register.py     Register       a small value that lives as long as one member does, changed atomically
    mutex.py        Mutex          one at a time
        rwlock.py       ReadWriteLock  many readers or one writer, in the order of their requests
        semaphore.py    Semaphore      n at a time; permits of a dead process become free
        counter.py      Counter        counts every acknowledged addition exactly once  (on Register)
        election.py     Election       one leader with a fencing token, known to all
    barrier.py      DoubleBarrier  all enter together, all leave together          (on Register)
    ratelimit.py    RateLimit      n uses in a period, for all nodes together      (on Register)
    queue.py        Queue          bounded, first in first out, taken exactly once (on Register)
    ledger.py       the shared state of a recipe on a group, as pure code        (no recipe of its own)
    replica.py      one process's copy of it, which outlives its corrald         (no recipe of its own)
    absent.py       the question for members that have lost their corrald        (no recipe of its own)
    log.py          the log of a recipe with `path=`, as blocking code           (no recipe of its own)
    stored.py       the calls of one process to that log                         (no recipe of its own)
    values.py       the encoding of values and jobs                              (no recipe of its own)
    shareddict.py   SharedDict     a dictionary that every member has              (on a replica or a log)
    jobs.py         Jobs           a job queue for up to 32 MiB                    (on a replica or a log)
    blocking.py     the same for `corral.sync`

Every wait takes a timeout in seconds and raises TimedOut, whose message names what it waited for. The recipes on locks
use `api.dlm` only. Their waits have no limit without a timeout, and cancelling one leaves nothing behind. When the
lockspace is lost, they raise LockLost.
"""

from corral.recipes import blocking
from corral.recipes.barrier import DoubleBarrier
from corral.recipes.counter import Counter
from corral.recipes.election import Election, Leadership
from corral.recipes.jobs import Job, Jobs
from corral.recipes.log import LogDamaged
from corral.recipes.losses import ChangesLost, ContentLost, ValueLost
from corral.recipes.mutex import Mutex
from corral.recipes.queue import Element, Queue
from corral.recipes.ratelimit import RateLimit
from corral.recipes.register import Register
from corral.recipes.rwlock import ReadWriteLock
from corral.recipes.semaphore import Permit, Semaphore
from corral.recipes.shareddict import SharedDict
from corral.recipes.stored import StorageError

__all__ = [
    "ChangesLost",
    "ContentLost",
    "Counter",
    "DoubleBarrier",
    "Election",
    "Element",
    "Job",
    "Jobs",
    "Leadership",
    "LogDamaged",
    "Mutex",
    "Permit",
    "Queue",
    "RateLimit",
    "ReadWriteLock",
    "Register",
    "Semaphore",
    "SharedDict",
    "StorageError",
    "ValueLost",
    "blocking",
]
