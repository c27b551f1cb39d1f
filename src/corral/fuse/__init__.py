"""Serves a `corral.api.gfs.Filesystem` to the Linux kernel over /dev/fuse (docs/internals/design/fuse.md).

It begins with `mount.py`, which mounts, and `session.py`, which reads requests and replies. This module imports none of
the others, so that a guardian does not load the session.
"""
