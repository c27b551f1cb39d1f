"""The ioctls by which commands reach the process that serves a mount (docs/internals/format/mounts.md)."""
