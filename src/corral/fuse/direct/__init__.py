"""Serves O_DIRECT requests between /dev/fuse and the disk, without the filesystem (docs/internals/design/direct.md)."""
