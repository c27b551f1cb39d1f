"""Chooses the port at which a participant listens (docs/install/firewall.md)."""

import errno

from corral.base.errors import ClusterError
from corral.ipc.control import Attached, ParticipantKind
from corral.participant.service import Endpoint


async def listen(comm: Endpoint, identity: Attached, kind: ParticipantKind) -> None:
    """Starts `comm` at the first free port of `identity.ports`, or at any port without them. Raises ClusterError.

    The first port is kept for the lock service, so that it can start again however many mounts there are."""
    ports = identity.ports[kind is not ParticipantKind.LOCK_SERVICE :]
    for port in ports if identity.ports else (0,):
        try:
            await comm.start(f"{identity.host}:{port}", datagrams=False)
        except OSError as error:
            if error.errno != errno.EADDRINUSE or not port:
                raise ClusterError(
                    f"this process cannot listen at {identity.host}:{port} ({error.strerror or error}); check the "
                    "address of this node in the configuration"
                ) from None
        else:
            return
    raise ClusterError(
        f"the {identity.transport.upper()} ports {min(identity.ports)} to {max(identity.ports)} of {identity.host} are "
        "all in use, and each mount or program with a filesystem needs one; end one of them, or open more ports in the "
        "firewalls and raise `ports` with `corral config set`"
    )
