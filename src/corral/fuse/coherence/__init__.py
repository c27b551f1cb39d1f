"""Invalidates and corrects the kernel's caches of a mount (docs/internals/design/fuse.md)."""
