"""Runs fencing on a node. It begins with `service.py` (docs/design/fencing.md)."""
