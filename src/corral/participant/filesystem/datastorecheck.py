"""The check that the mount of a datastore has the right LUN, and may begin (docs/internals/design/disk.md).

HOST-9  A mount of a datastore does not begin on a LUN that names another cluster, has another name or was replaced, nor
        while the datastore is stopped. If that is so when its node becomes active, it writes nothing and causes no key.
"""

from collections.abc import Callable
from typing import Final, final

from corral.base.errors import ClusterError
from corral.base.text import printable
from corral.gfs.disk.device import Device
from corral.gfs.disk.format import IDENTITY_AT
from corral.gfs.disk.hold import refuse_held
from corral.gfs.disk.identity import cluster_in
from corral.gfs.disk.superblock import MountRefused, Superblock
from corral.ipc.control import AttachedDatastore
from corral.participant.participant import Participant


@final
class DatastoreCheck:
    """`is_here(datastore)` returns whether the mount is at the place of that datastore, and `is_its_device` whether it
    has the device of that datastore. A mount that `continues` one that was handed over has programs already, so only
    another cluster is a reason to refuse it. `is_automatic(name)` returns whether no operator has started this mount of
    that filesystem. It then respects the hold after a repair at any place."""

    def __init__(
        self,
        participant: Participant,
        is_here: Callable[[AttachedDatastore], bool],
        is_its_device: Callable[[AttachedDatastore], bool] = lambda _: True,
        *,
        continues: bool = False,
        is_automatic: Callable[[str], bool] = lambda _: False,
    ) -> None:
        self._participant: Final = participant
        self._is_here: Final = is_here
        self._is_its_device: Final = is_its_device
        self._continues: Final = continues
        self._is_automatic: Final = is_automatic
        self._name = ""  # This is the datastore that was at this place last, if there was one.

    async def before_join(self, device: Device, superblock: Superblock) -> None:
        """Returns when the mount may ask to join, for which corrald registers a key. It waits for an active view as the
        join would, because until then this node may have an old configuration, and a takeover may change the LUN.
        Raises as `verify` does, and ClusterError if corrald is lost."""
        participant, world = self._participant, device.world
        await self._verify_lun(device, superblock)
        while self._name and not self._continues and not participant.active:
            if participant.lost.done():
                raise ClusterError(participant.lost.result())
            await world.sleep_until(world.now() + participant.identity.detect_ns // 20)
        await self.verify(device, superblock)

    async def verify(self, device: Device, superblock: Superblock) -> None:
        """Compares the LUN with the present configuration. Raises MountRefused, and OSError if the disk fails."""
        datastore = await self._verify_lun(device, superblock)
        if self._is_automatic(superblock.name) and not self._continues:
            await refuse_held(device, superblock)
        if not (name := self._name) or self._continues:
            return
        if datastore is None:
            raise MountRefused(
                f"the datastore {name} was removed or has another place now; `corral datastore list` shows the others"
            )
        if datastore.stopped:
            raise MountRefused(f"the datastore {name} is stopped; `corral datastore start {name}` mounts it again")
        if not self._is_its_device(datastore):
            raise MountRefused(
                f"the datastore {name} is on {datastore.device} now; `corral datastore start {name}` mounts that LUN"
            )

    async def _verify_lun(self, device: Device, superblock: Superblock) -> AttachedDatastore | None:
        """Checks the name and the cluster of the LUN, and returns the datastore that is at this place now."""
        identity = self._participant.identity
        datastore = next(filter(self._is_here, identity.datastores), None)
        self._name = name = self._name if datastore is None else datastore.name
        if not name:
            return None
        if superblock.name != name and not self._continues:
            raise MountRefused(
                f"it holds the filesystem {printable(superblock.name)}, and this is the place of the datastore {name}; "
                "if the devices of this host have changed their names, give the datastore a path in /dev/disk/by-id"
            )
        named = cluster_in(await device.read_readable(0, IDENTITY_AT + 1), superblock.uuid)
        if named and named.replace("-", "") != identity.cluster_uuid.hex():
            raise MountRefused(
                f"it is a datastore of another cluster, which has the uuid {named}. If that cluster has taken over "
                "from this one, add this host to it with `corral node add`. If it has given the LUN up, adopt it with "
                f"`corral datastore add DEVICE --name {name}`. If this is a copy, make it a filesystem of its own with "
                "`corral gfs tune --new-identity DEVICE`"
            )
        return datastore
