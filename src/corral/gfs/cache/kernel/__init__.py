"""Keeps the kernel's caches of names, attributes and pages coherent with the other nodes
(docs/internals/design/fuse.md)."""
