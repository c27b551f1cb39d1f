"""The error for an inode that is out of date. Compiled code cannot define it."""

from errno import ESTALE


class Reused(OSError):
    """An ESTALE for a file whose block has another use now. `formal` is that of the dinode in it, or 0."""

    def __init__(self, formal: int) -> None:
        super().__init__(ESTALE, "stale file handle")
        self.formal = formal
