"""The comm endpoint of a participant of a native cluster."""

from corral.base.world import World
from corral.comm.actions import Limits
from corral.ipc.control import Attached
from corral.participant.comm import NativeComm


def native_endpoint(world: World, identity: Attached, ticket: bytes) -> NativeComm:
    """Makes the endpoint of a participant. `identity` is corrald's answer to `Attach`; `ticket` is announced with the
    ordered join."""
    return NativeComm(
        world,
        identity.me,
        cluster=identity.cluster,
        cluster_uuid=identity.cluster_uuid,
        limits=Limits.for_detect(identity.detect_ns, identity.recover_ns),
        ticket=ticket,
    )
