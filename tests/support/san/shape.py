"""The choices for a rig, and the names and addresses that follow from them."""

from typing import Final, Literal

import msgspec

TARGET: Final = 0  # the number of the guest that is the array; the nodes count from 1

# Each guest has one interface in each of these networks. No fault touches CONTROL.
CLUSTER, PATH_A, PATH_B, CONTROL = NETWORKS = range(4)
SHELL_PORT: Final = 23
ASKER_PORT: Final = 24

LUN_MIB: Final = 256
LUN_MIB_MAX: Final = 4096
POOL_MIB: Final = 320  # the real space behind a thin LUN

# single: one path, without multipath. Otherwise two paths, and the value of no_path_retry.
Paths = Literal["single", "queue", "fail"]
# thin: dm-thin is below it. bare: it refuses all commands for reservations.
Kind = Literal["plain", "thin", "bare"]


class Shape(msgspec.Struct, frozen=True):
    nodes: int = 3
    paths: Paths = "queue"
    luns: tuple[Kind, ...] = ("plain", "plain")
    memory_mib: int = 512
    lun_mib: int = LUN_MIB

    @property
    def node_numbers(self) -> range:
        return range(1, self.nodes + 1)

    @property
    def guests(self) -> range:
        return range(self.nodes + 1)

    @property
    def lun_numbers(self) -> range:
        return range(1, len(self.luns) + 1)

    @property
    def path_numbers(self) -> tuple[int, ...]:
        return (PATH_A,) if self.paths == "single" else (PATH_A, PATH_B)

    def device(self, lun: int) -> str:
        """The name of a LUN on every node."""
        return f"/dev/disk/by-id/wwn-0x{wwn(lun)}" if self.paths == "single" else f"/dev/mapper/lun{lun}"


def host_name(guest: int) -> str:
    return "array" if guest == TARGET else f"n{guest}"


def address(guest: int, network: int) -> str:
    return f"10.77.{network}.{10 + guest}"


def portal(lun: int, path: int) -> str:
    """Each LUN has its own iSCSI target and portals, so that one node can lose one LUN."""
    return f"10.77.{path}.{100 + lun}"


def interface(guest: int, network: int) -> str:
    return f"guest{guest}net{network}"


def serial(lun: int) -> str:
    return f"c0a1{lun:021x}"


def wwn(lun: int) -> str:
    """LIO makes this identifier from the serial number."""
    return f"6001405{serial(lun)}"
