"""The former name of `corral.locks.space`."""

from corral.locks.space import Backend, Blocking, Completed, FastBackend, LockSpace

__all__ = ["Backend", "Blocking", "Completed", "FastBackend", "LockSpace"]
