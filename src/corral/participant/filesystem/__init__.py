"""The cluster side of a mount: its service groups, its messages to other mounts, and its watch on the LUN. It
begins with `mount.py`."""
