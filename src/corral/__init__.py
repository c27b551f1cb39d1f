"""corral: cluster services for Linux. This module has the names that an application needs; each is loaded at its first
use."""

import sys
from typing import TYPE_CHECKING, Final

from corral.api.dlm import CR, CW, EX, NL, PR, PW, Lock, Lockspace
from corral.base.errors import (
    Busy,
    Cancelled,
    ClusterError,
    ConfigurationError,
    Deadlock,
    Disconnected,
    FenceError,
    LockLost,
    NoQuorum,
    NotMember,
    OutcomeUnknown,
    OutOfRange,
    ProviderError,
    RoundEnded,
    TimedOut,
    WouldBlock,
)
from corral.base.version import VERSION, compiled
from corral.former import FormerNames

if TYPE_CHECKING:
    from corral import recipes, sync
    from corral.api.event import Event, Lost
    from corral.api.group import GroupChange, GroupMember, GroupMessage
    from corral.api.members import Members, NodeInfo
    from corral.api.port import Peer, PeerJoined, PeerLeft, Port, PortMessage
    from corral.api.service import RoundMessage, Service, ServiceRound
    from corral.cluster import Cluster, connect, local
    from corral.files import File, Files, open_filesystem
    from corral.node.node import Node

__version__ = VERSION

sys.meta_path.insert(0, FormerNames())

__all__ = [
    "CR",
    "CW",
    "EX",
    "NL",
    "PR",
    "PW",
    "Busy",
    "Cancelled",
    "Cluster",
    "ClusterError",
    "ConfigurationError",
    "Deadlock",
    "Disconnected",
    "Event",
    "FenceError",
    "File",
    "Files",
    "GroupChange",
    "GroupMember",
    "GroupMessage",
    "Lock",
    "LockLost",
    "Lockspace",
    "Lost",
    "Members",
    "NoQuorum",
    "Node",
    "NodeInfo",
    "NotMember",
    "OutOfRange",
    "OutcomeUnknown",
    "Peer",
    "PeerJoined",
    "PeerLeft",
    "Port",
    "PortMessage",
    "ProviderError",
    "RoundEnded",
    "RoundMessage",
    "Service",
    "ServiceRound",
    "TimedOut",
    "WouldBlock",
    "compiled",
    "connect",
    "local",
    "open_filesystem",
    "recipes",
    "sync",
]


# A daemon that imports corral.base must not pay for parts that it does not use. "" stands for the module itself.
_LOADED_LATER: Final = {
    "Cluster": ("corral.cluster", "Cluster"),
    "File": ("corral.files", "File"),
    "Files": ("corral.files", "Files"),
    "Event": ("corral.api.event", "Event"),
    "GroupChange": ("corral.api.group", "GroupChange"),
    "GroupMember": ("corral.api.group", "GroupMember"),
    "GroupMessage": ("corral.api.group", "GroupMessage"),
    "Lost": ("corral.api.event", "Lost"),
    "Members": ("corral.api.members", "Members"),
    "NodeInfo": ("corral.api.members", "NodeInfo"),
    "Peer": ("corral.api.port", "Peer"),
    "PeerJoined": ("corral.api.port", "PeerJoined"),
    "PeerLeft": ("corral.api.port", "PeerLeft"),
    "Port": ("corral.api.port", "Port"),
    "PortMessage": ("corral.api.port", "PortMessage"),
    "RoundMessage": ("corral.api.service", "RoundMessage"),
    "Service": ("corral.api.service", "Service"),
    "ServiceRound": ("corral.api.service", "ServiceRound"),
    "Node": ("corral.node.node", "Node"),
    "connect": ("corral.cluster", "connect"),
    "local": ("corral.cluster", "local"),
    "open_filesystem": ("corral.files", "open_filesystem"),
    "recipes": ("corral.recipes", ""),
    "sync": ("corral.sync", ""),
}


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})


if not TYPE_CHECKING:  # a type checker that sees `__getattr__` accepts every misspelt name

    def __getattr__(name: str) -> object:
        import importlib

        if name not in _LOADED_LATER:
            raise AttributeError(f"module 'corral' has no attribute {name!r}", name=name, obj=sys.modules[__name__])
        module, attribute = _LOADED_LATER[name]
        loaded = importlib.import_module(module)
        value = getattr(loaded, attribute) if attribute else loaded
        globals()[name] = value
        return value
