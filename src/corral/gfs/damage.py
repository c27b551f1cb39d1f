"""The error of an operation that needs a damaged block."""


class Damaged(OSError):
    """An EIO that will last until a repair, unlike that of a disk which does not answer."""
