"""The former name of `corral.localcluster.layout`."""

from corral.localcluster.layout import Layout, NodeFiles, free_port, make

__all__ = ["Layout", "NodeFiles", "free_port", "make"]
