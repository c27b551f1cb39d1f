"""Keeps the kernel's caches of names, attributes and pages coherent with the other nodes (docs/design/fuse.md)."""
