"""Supervises the participants and the mounts of a node. It begins with `supervisor.py`
(docs/internals/design/processes.md)."""
