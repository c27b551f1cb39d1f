"""The former name of `corral.client.groups.group`."""

from corral.client.groups.group import Group

__all__ = ["Group"]
