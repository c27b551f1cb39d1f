"""The own host, the completed fences, and the statuses of programs (api/host.py)."""

import asyncio
from collections.abc import AsyncIterator
from typing import Final, Literal

import msgspec

from corral.api.host import STATUS_MAX, Fenced, HostState, Mount, ProgramStatus
from corral.base.arguments import check_name
from corral.base.errors import ClusterError, NotMember, OutOfRange
from corral.base.hostmounts import split_options
from corral.base.ids import NAME_MAX, NodeId
from corral.base.time import Seconds
from corral.ipc.answers import FENCING, HOST, MEMBERSHIP, MOUNTS, NEXT_MOUNTS, NODES_ASK, SET_STATUS, STATUSES, Askable
from corral.ipc.condition import MountCondition, MountState

POLL_SECONDS: Final = 5


async def state(corrald: Askable) -> HostState:
    found = await HOST.ask(corrald)
    return HostState(found.lease, found.isolated, tuple(found.proofs), found.standby)


async def mounts(corrald: Askable) -> tuple[Mount, ...]:
    return tuple(
        Mount(each.filesystem, each.mountpoint, _state_of(each), tuple(split_options(each.options)))
        for each in await MOUNTS.ask(corrald)
        if each.state not in (MountState.MISSING, MountState.DETACHED) and not each.namespace_pid
    )


async def mount_changes(corrald: Askable) -> AsyncIterator[tuple[Mount, ...]]:
    stamp, last = None, None
    while True:
        try:
            stamp = await NEXT_MOUNTS.ask(corrald, seen=stamp)
        except NotMember:  # corrald restarts, and the next question waits for it.
            stamp = None
        except ClusterError:  # An unprivileged user, or a corrald without MOUNT_CHANGES, gets no notification.
            await asyncio.sleep(0 if last is None else POLL_SECONDS)
        if last != (last := await mounts(corrald)):
            yield last


def _state_of(mount: MountCondition) -> Literal["working", "waiting", "failed"]:
    if mount.state in (MountState.DEAD, MountState.WITHDRAWN):
        return "failed"
    return "working" if mount.state is MountState.MOUNTED else "waiting"


async def fences(corrald: Askable) -> tuple[Fenced, ...]:
    history = (await FENCING.ask(corrald)).history
    return tuple(Fenced(each.node, each.incarnation, each.proof, each.at) for each in history)


async def set_status(corrald: Askable, name: str, data: bytes | None, valid: Seconds) -> None:
    check_name(name, "the name of a status", NAME_MAX)
    if data is not None and len(data) > STATUS_MAX:
        raise OutOfRange(f"a status has at most {STATUS_MAX} bytes, not {len(data)}")
    await SET_STATUS.ask(corrald, name=name, data=data, valid=valid)


async def statuses(corrald: Askable, name: str) -> dict[NodeId, ProgramStatus]:
    try:
        answers = await NODES_ASK.ask(corrald, question=STATUSES.what, arguments={"name": name})
    except NotMember:
        raise
    except ClusterError:  # A corrald without RELAY passes no questions on, and has no statuses either.
        if (await MEMBERSHIP.ask(corrald)).votes is not None:
            raise
        return {}
    return {
        answer.node: ProgramStatus(each.data, each.is_fresh)
        for answer in answers
        if not answer.code
        for each in STATUSES.read(msgspec.msgpack.decode(answer.body))
    }
