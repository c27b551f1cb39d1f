"""Runs fencing on a node. It begins with `service.py` (docs/internals/design/fencing.md)."""
