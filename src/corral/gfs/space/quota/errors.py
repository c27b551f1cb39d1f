"""The errors of quotas. Compiled code cannot define them."""

from errno import ENOSPC


class DirectoryFull(OSError):
    """The EDQUOT of a directory quota."""

    def as_full_disk(self) -> OSError:
        """Returns the error for a write with O_DIRECT. QEMU pauses a guest for ENOSPC, and passes EDQUOT on to it."""
        return OSError(ENOSPC, self.strerror)
