"""Fencing by reservations, built in: the keys of this node on the shared disks
(docs/internals/design/reservations.md)."""
