"""Keeps a FUSE connection usable across a restart or a failure of its process (docs/internals/design/restart.md)."""
