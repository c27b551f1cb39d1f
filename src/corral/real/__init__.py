"""The real World: asyncio on uvloop, TLS 1.3, UDP, Unix sockets, O_DIRECT, pidfds (docs/internals/design/engines.md).

`world.RealWorld` implements base/world.py, and `run.run` starts a process on it.
"""
