"""Opens the ports and services of one program, and ends them with its connection to the cluster."""

import asyncio
import inspect
import logging
from collections.abc import Callable, Sequence
from typing import Final, final

from corral.api.cman import FILESYSTEM_PREFIX, LOCKSPACE_PREFIX
from corral.api.service import SERVICE_PREFIX, SLOTS_MAX, Handler
from corral.base.arguments import check_name, to_integer
from corral.base.errors import NotMember, OutOfRange, TimedOut
from corral.base.ids import NAME_MAX
from corral.base.text import quoted
from corral.base.time import Instant
from corral.base.world import World
from corral.client.link import CLOSED
from corral.client.ports.connection import Connect, PortConnection
from corral.client.ports.port import Port
from corral.client.ports.service import Rounds, Service
from corral.client.retry import Retry, once
from corral.ipc import ports as wire

Lease = Callable[[wire.Welcome], Callable[[], Instant]]  # It returns the reader of a member's lease.

log = logging.getLogger("corral")


@final
class Ports:
    def __init__(self, world: World, connect: Connect, lease: Lease, retry: Retry = once) -> None:
        self._world: Final = world
        self._connect: Final = connect
        self._lease: Final = lease
        self._retry: Final = retry
        self._open: dict[PortConnection, bool] = {}  # The value is True for a port.
        self._ended = ""

    async def port(self, name: str, *, receive: bool) -> Port:
        _check_name(name, "the name of a port")

        async def attempt() -> Port:
            port = Port(self._world, name, receive=receive)
            await self._attach(port._connection, wire.Open(wire.PORT_PREFIX + name), is_port=True)
            return port

        return await self._retry(f"port {name}", attempt)

    async def service(
        self, name: str, handler: Handler, lockspaces: Sequence[str], filesystems: Sequence[str], slots: int
    ) -> Service:
        _check_name(name, "the name of a service")
        _check_handler(handler)
        below = _groups(LOCKSPACE_PREFIX, lockspaces, "lockspaces") + _groups(
            FILESYSTEM_PREFIX, filesystems, "filesystems"
        )
        if path := next((each for each in filesystems if each.startswith("/")), ""):
            raise OutOfRange(f"{quoted(path)} is a path; give the name of the filesystem, as `corral status` shows it")
        request = wire.Open(SERVICE_PREFIX + name, to_integer(slots, "slots", 1, SLOTS_MAX), below)

        async def attempt() -> Service:
            rounds = Rounds(self._world, name, handler)
            welcome = await self._attach(rounds.connection, request, is_port=False)
            try:
                service = Service(self._world, rounds, self._lease(welcome))
                await service.running()
            except BaseException:
                rounds.connection.end.close()
                raise
            return service

        return await self._retry(f"service {name}", attempt)

    async def close(self) -> None:
        """Closes the ports after their messages. The members of services count as failed."""
        self._ended = self._ended or CLOSED
        opened, self._open = self._open, {}
        try:
            await asyncio.gather(*(connection.close() for connection, is_port in opened.items() if is_port))
        except TimedOut as error:  # The close of the cluster must go on.
            log.warning("%s", error)
        finally:
            for connection in opened:
                connection.end.close(self._ended)

    def disown(self, reason: str) -> None:
        """Runs in the child of a fork."""
        self._ended = reason
        for connection in self._open:
            connection.disown(reason)

    async def _attach(self, connection: PortConnection, request: wire.Open, *, is_port: bool) -> wire.Welcome:
        if self._ended:
            raise NotMember(self._ended)
        self._open = {each: kind for each, kind in self._open.items() if not each.end.reason} | {connection: is_port}
        return await connection.open(self._connect, request)


def _check_name(name: str, argument: str) -> None:
    check_name(name, argument, NAME_MAX)
    if not name.isprintable():
        raise OutOfRange(f"{argument} is printable text, and {quoted(name)} is not")


def _check_handler(handler: object) -> None:
    missing = [name for name in ("stop", "start", "finish") if not callable(getattr(handler, name, None))]
    if missing:
        raise TypeError(f"a handler has the methods stop, start and finish, and this one lacks {missing[0]}")
    for name in ("stop", "finish"):
        if inspect.iscoroutinefunction(getattr(handler, name)):
            raise TypeError(f"the method {name} of a handler must not wait, so define it without `async`")


def _groups(prefix: str, names: Sequence[str], argument: str) -> list[str]:
    if isinstance(names, str | bytes):
        raise TypeError(f"{argument} is a list of names, not one name")
    listed = list(names)
    if len(listed) > wire.BELOW_MAX // 2:
        raise OutOfRange(f"{argument} has at most {wire.BELOW_MAX // 2} names, not {len(listed)}")
    for name in listed:
        check_name(name, f"a name in {argument}", NAME_MAX)
    return [prefix + name for name in listed]
