"""Errors of a mount. They are not compiled: mypyc gives an exception class one place for two pointers, and the garbage
collector then crashes."""

from corral.base.errors import ClusterError


class Withdrawn(ClusterError):
    """The mount was given up because this node can no longer guarantee that its replies are right."""


class LedgerError(ClusterError):
    """A ledger cannot be read."""
