"""Invalidates and corrects the kernel's caches of a mount (docs/design/fuse.md)."""
