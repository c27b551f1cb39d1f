"""The steps that a command can give to a host. Each is a typed request with a typed answer, and may be repeated.

A step reaches another host as the JSON argument of the hidden command `corral node-step`. Its tag and its fields are
therefore a released format (docs/internals/design/deploy.md). A host ignores a field that it does
not know, so a step whose new field must not be ignored gets a new tag.
"""

import asyncio
from collections.abc import Collection
from typing import Any, ClassVar

import msgspec

from corral.base.ids import NodeId
from corral.config.datastores import DatastoreConfig
from corral.deploy.disks import reservations
from corral.deploy.disks.reservations import Action, Report
from corral.deploy.disks.samples import Sample, Text
from corral.deploy.steps import inspection, takeover
from corral.deploy.steps.inspection import Inspection
from corral.deploy.steps.takeover import TakenOver
lazy from corral.deploy import changing
lazy from corral.deploy.shares import Share
lazy from corral.deploy.steps import lun, member, mounts, protection


class Place:
    """The node beside which a step runs, and its way to mount. A local cluster has no /etc/fstab, and overrides it."""

    def __init__(self, socket: str) -> None:
        self.socket = socket

    def mount(self, share: Share) -> None:
        member.mount_again(self.socket, share)

    def follow(self, only: DatastoreConfig | None, *, is_new: bool = False) -> list[str]:
        """Mounts and unmounts one datastore, or all, as the configuration has them."""
        return mounts.follow(self.socket, only, is_new=is_new)

    def remount(self, skip: Collection[str]) -> list[str]:
        """Mounts all that the node should have, except the devices in `skip`."""
        mounts.catch_up(self.socket)
        return member.remount(self.socket, self.mount, skip)


class Step[A](msgspec.Struct, frozen=True, omit_defaults=True, tag_field="name"):
    answer: ClassVar[Any]  # the type A, for the decoder

    def run(self, place: Place) -> A:
        """Does the step on this machine. Raises ClusterError or OSError."""
        raise NotImplementedError


class Said(msgspec.Struct, frozen=True):
    """The answer of most steps: sentences for the operator."""

    lines: list[Text]


class Work(Step[Said], frozen=True):
    """A step whose answer is only for the operator."""

    answer = Said

    def run(self, place: Place) -> Said:
        return Said(self.work(place) or [])

    def work(self, place: Place) -> list[str] | None:
        raise NotImplementedError


# --- a node ----------------------------------------------------------------------------------------------------------


class MountsDatastores(Step[bool], frozen=True, tag="mounts"):
    """Asks whether the host mounts datastores."""

    answer = bool

    def run(self, place: Place) -> bool:
        return inspection.mounts_datastores(place.socket)


class AddJournals(Work, frozen=True, tag="journals"):
    """`nodes` is the number of nodes that need a journal, and `newcomer` is one of them. With `datastore`, the
    other filesystems are left alone."""

    nodes: int = 0
    newcomer: NodeId = 0
    datastore: DatastoreConfig | None = None

    def work(self, place: Place) -> list[str]:
        only = self.datastore.name if self.datastore else ""
        return member.provide_journals(place.socket, self.nodes, self.newcomer, only)


class ListUnits(Work, frozen=True, tag="units"):
    def work(self, place: Place) -> list[str]:
        return member.units(place.socket)


class ListUsers(Work, frozen=True, tag="users"):
    datastore: DatastoreConfig | None = None

    def work(self, place: Place) -> list[str]:
        return member.users(place.socket, self.datastore.name if self.datastore else "")


class MigrateOneGuest(Work, frozen=True, tag="drain"):
    def work(self, place: Place) -> list[str]:
        return protection.operate(place.socket, lambda guests: guests.drain())


class ReturnGuest(Work, frozen=True, tag="return"):
    guest: Text
    stays: bool = False

    def work(self, place: Place) -> list[str]:
        return protection.operate(place.socket, lambda it: (it.let_stay if self.stays else it.bring_back)(self.guest))


class Unmount(Work, frozen=True, tag="unmount"):
    force: bool = False

    def work(self, place: Place) -> list[str]:
        return member.unmount(place.socket, force=self.force)


class Remount(Work, frozen=True, tag="remount"):
    skip: tuple[Text, ...] = ()  # A takeover has not reached these devices.

    def work(self, place: Place) -> list[str]:
        return place.remount(self.skip)


class Leave(Work, frozen=True, tag="leave"):
    def work(self, place: Place) -> None:
        asyncio.run(member.leave(place.socket))


class Restart(Work, frozen=True, tag="restart"):
    force: bool = False
    seconds: float = 0  # The restarted node has this time to become healthy.

    def work(self, place: Place) -> list[str]:
        return member.restart(place.socket, place.mount, force=self.force, seconds=self.seconds)


# --- a LUN that is not mounted ---------------------------------------------------------------------------------------


class Inspect(Step[Inspection], frozen=True, tag="inspect"):
    answer = Inspection

    datastore: DatastoreConfig
    disk_timeout: float

    def run(self, place: Place) -> Inspection:
        return inspection.inspect(place.socket, self.datastore, self.disk_timeout)


class Read(Step[Sample], frozen=True, tag="read"):
    answer = Sample

    device: Text

    def run(self, place: Place) -> Sample:
        return lun.read(place.socket, self.device)


class TryReservations(Step[Report], frozen=True, tag="reservations"):
    answer = Report

    device: Text
    actions: tuple[Action, ...]

    def run(self, place: Place) -> Report:
        return reservations.act(self.device, self.actions)


class Mark(Work, frozen=True, tag="mark"):
    datastore: DatastoreConfig
    seen: bytes  # The mark is written only while the LUN has this fingerprint.
    mark: bytes

    def work(self, place: Place) -> None:
        lun.write_mark(place.socket, self.datastore.device, self.seen, self.mark)


class Format(Work, frozen=True, tag="mkfs"):
    """Each node gets a journal, and one more is for a program without a mount."""

    datastore: DatastoreConfig
    nodes: int
    cluster: Text = ""  # Without this name, corrald is asked for it.

    def work(self, place: Place) -> list[str]:
        cluster = self.cluster or changing.current(place.socket).name
        return lun.make_filesystem(place.socket, self.datastore, cluster, self.nodes + 1)


class Own(Work, frozen=True, tag="own"):
    """Lets the LUN name the cluster `uuid`. Only with `adopt` may it have named another one."""

    device: Text
    table: Text
    uuid: Text
    adopt: bool = False
    may_wait: bool = False  # The command repeats this step after the mount.

    def work(self, place: Place) -> list[str]:
        return lun.own(place.socket, self.device, self.table, self.uuid, adopt=self.adopt, may_wait=self.may_wait)


class Disown(Work, frozen=True, tag="disown"):
    device: Text
    table: Text
    uuid: Text

    def work(self, place: Place) -> None:
        lun.disown(place.socket, self.device, self.table, self.uuid)


# --- a datastore -----------------------------------------------------------------------------------------------------


class Follow(Work, frozen=True, tag="datastores"):
    """Makes the host agree with the configuration. Only the errors of `datastore` count, if one is named."""

    datastore: DatastoreConfig | None = None
    is_new: bool = False  # A command is adding this host.

    def work(self, place: Place) -> list[str]:
        return place.follow(self.datastore, is_new=self.is_new)


class Rescan(Work, frozen=True, tag="rescan"):
    datastore: DatastoreConfig

    def work(self, place: Place) -> None:
        device = mounts.device_of(place.socket, self.datastore)
        lun.rescan(device)
        lun.require_full_size(device)


class Grow(Work, frozen=True, tag="grow"):
    datastore: DatastoreConfig

    def work(self, place: Place) -> list[str]:
        return mounts.grow(place.socket, self.datastore.name)


class SwitchTrim(Work, frozen=True, tag="trim"):
    filesystem: Text
    on: bool

    def work(self, place: Place) -> None:
        mounts.switch_trim(place.socket, self.filesystem, on=self.on)


class Drop(Work, frozen=True, tag="drop"):
    datastore: DatastoreConfig
    is_lost: bool = False

    def work(self, place: Place) -> None:
        mounts.drop(place.socket, self.datastore.name, is_lost=self.is_lost)


class Publish(Work, frozen=True, tag="publish"):
    datastore: DatastoreConfig

    def work(self, place: Place) -> list[str]:
        return mounts.publish(place.socket, self.datastore)


class Withdraw(Work, frozen=True, tag="withdraw"):
    datastore: DatastoreConfig
    uuid: Text = ""  # The storage stays if its LUN names another cluster than this one.

    def work(self, place: Place) -> list[str]:
        return mounts.withdraw(place.socket, self.datastore, self.uuid)


# --- all LUNs of a cluster -------------------------------------------------------------------------------------------


class TakeOver(Step[TakenOver], frozen=True, tag="takeover"):
    answer = TakenOver

    def run(self, place: Place) -> TakenOver:
        return takeover.take_over(place.socket)


class Release(Work, frozen=True, tag="release"):
    def work(self, place: Place) -> list[str]:
        return takeover.release(place.socket)


AnyStep = (
    MountsDatastores | AddJournals | ListUnits | ListUsers | MigrateOneGuest | Unmount | Remount | Leave | Restart
    | ReturnGuest | Inspect | Read | TryReservations | Mark | Format | Own | Disown
    | Follow | Rescan | Grow | SwitchTrim | Drop | Publish | Withdraw | TakeOver | Release
)  # fmt: skip
