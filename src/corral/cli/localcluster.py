"""The former name of `corral.localcluster.cluster`."""

from corral.asking import ask
from corral.localcluster.cluster import LocalCluster

__all__ = ["LocalCluster", "ask"]
