"""The former name of `corral.locks.space`."""

from corral.api.lockbackend import Backend, Blocking, Completed, FastBackend
from corral.locks.space import LockSpace

__all__ = ["Backend", "Blocking", "Completed", "FastBackend", "LockSpace"]
