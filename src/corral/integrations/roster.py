"""Groups with members and their capabilities, the same at every program of a cluster.

All programs are members of one corral group and apply its messages in their common order, so they need no server and no
lock. A program that joins gets the groups from another one. The groups exist as long as one program does. A member
leaves when the program that joined it ends, because every other program then receives the same change.

A call returns what its own message found at its place in the order. So the answer includes every call that returned
before, on any node. The nodes here must be a quorum; otherwise the call fails.
"""

import itertools
import threading
from collections.abc import Mapping
from concurrent.futures import Future
from contextlib import suppress
from enum import IntEnum
from typing import Final, NamedTuple, final

import msgspec

from corral.api.group import GroupChange, GroupMember, GroupMessage
from corral.base.errors import ClusterError, NoQuorum, NotMember, OutcomeUnknown, TimedOut
from corral.base.time import Seconds
from corral.real.threads import OwnThread
from corral.sync import Cluster


class Kind(IntEnum):
    READ = 0
    CREATE = 1
    DELETE = 2
    JOIN = 3
    LEAVE = 4
    UPDATE = 5


class Outcome(IntEnum):
    DONE = 0
    GROUP_MISSING = 1
    GROUP_EXISTS = 2
    GROUP_NOT_EMPTY = 3
    MEMBER_EXISTS = 4
    MEMBER_MISSING = 5


class Program(NamedTuple):
    """Identifies a program for as long as the cluster runs."""

    node: int
    incarnation: int
    number: int


class Member(NamedTuple):
    program: Program
    capabilities: bytes


Groups = Mapping[bytes, Mapping[bytes, Member]]  # never changed in place, so that readers need no lock


class Change(msgspec.Struct, frozen=True, array_like=True):
    """A message. `number` lets the sender recognise its own."""

    number: int
    kind: Kind
    group: bytes = b""
    member: bytes = b""
    capabilities: bytes = b""


class Answer(NamedTuple):
    outcome: Outcome
    groups: Groups


def apply(groups: Groups, change: Change, program: Program) -> Answer:
    """The groups after the change. Every program computes the same from the same messages."""
    members = groups.get(change.group)
    if change.kind == Kind.READ:
        return Answer(Outcome.DONE, groups)
    if change.kind == Kind.CREATE:
        if members is not None:
            return Answer(Outcome.GROUP_EXISTS, groups)
        return Answer(Outcome.DONE, {**groups, change.group: {}})
    if members is None:
        return Answer(Outcome.GROUP_MISSING, groups)
    if change.kind == Kind.DELETE:
        if members:
            return Answer(Outcome.GROUP_NOT_EMPTY, groups)
        return Answer(Outcome.DONE, {name: others for name, others in groups.items() if name != change.group})
    present = members.get(change.member)
    if change.kind == Kind.JOIN:
        if present is not None:
            return Answer(Outcome.MEMBER_EXISTS, groups)
        present = Member(program, change.capabilities)
    elif present is None:
        return Answer(Outcome.MEMBER_MISSING, groups)
    others = {name: member for name, member in members.items() if name != change.member}
    if change.kind != Kind.LEAVE:
        others[change.member] = present._replace(capabilities=change.capabilities)
    return Answer(Outcome.DONE, {**groups, change.group: others})


def without(groups: Groups, gone: set[Program]) -> Groups:
    """The groups after these programs have ended."""
    return {
        group: {name: member for name, member in members.items() if member.program not in gone}
        for group, members in groups.items()
    }


def program_of(member: GroupMember) -> Program:
    return Program(member.node, member.incarnation, member.number)


_changes: Final = msgspec.msgpack.Decoder(Change)
_states: Final = msgspec.msgpack.Decoder(dict[bytes, dict[bytes, Member]])


@final
class Roster:
    """The groups, at one program. Any thread may call `change` and `read`."""

    def __init__(self, cluster: Cluster, name: str, timeout: Seconds) -> None:
        self.ended = ""  # why this program is no longer part of it
        self._timeout = timeout
        self._groups: Groups = {}
        self._numbers = itertools.count(1)
        self._waiting: dict[int, Future[Answer]] = {}
        self._turn = threading.RLock()  # a signal handler may use the coordinator too
        self._group = cluster.group(name, snapshot=self._snapshot, restore=self._restore)
        self._me = program_of(self._group.me)
        self._follower = OwnThread(target=self._follow, name=f"corral {name}", daemon=True)
        self._follower.start()

    def read(self) -> Groups:
        return self.change(Kind.READ).groups

    def change(self, kind: Kind, group: bytes = b"", member: bytes = b"", capabilities: bytes = b"") -> Answer:
        """Raises NoQuorum, NotMember, and TimedOut, after which the change may still come into effect."""
        change = Change(next(self._numbers), kind, group, member, capabilities)
        answer: Future[Answer] = Future()
        self._group._loop.check_caller()  # a thread that does not run any more may have the turn
        with self._turn:
            if self.ended:
                raise NotMember(self.ended)
            self._waiting[change.number] = answer
        try:
            if not self._group.quorate:
                raise NoQuorum(f"the nodes that this one reaches are no quorum, so {self._group.name} cannot change")
            only = self._group.me if kind == Kind.READ else None
            self._group.post(msgspec.msgpack.encode(change), safe=True, quorum=True, to=only)
            return answer.result(self._timeout)
        except TimeoutError:
            raise TimedOut(f"{self._group.name}: the cluster did not answer in {self._timeout} seconds") from None
        finally:
            self._waiting.pop(change.number, None)

    def wait_ended(self) -> None:
        """Waits for the end of its thread, after the connection was closed."""
        if self._follower is not threading.current_thread():
            self._follower.join()

    def leave(self) -> None:
        with suppress(OutcomeUnknown):  # `change` has reported it
            self._group.leave()

    # --- the thread that follows the messages ------------------------------------------------------------------------

    def _follow(self) -> None:
        try:
            for item in self._group:
                if isinstance(item, GroupChange):
                    self._groups = without(self._groups, {program_of(departure.member) for departure in item.left})
                else:
                    self._receive(item)
            self._end("this program has left")
        except ClusterError as error:
            self._end(str(error))

    def _receive(self, message: GroupMessage) -> None:
        try:
            change = _changes.decode(message.data)
        except msgspec.MsgspecError:
            return  # of a program that uses the group for something else
        program = program_of(message.sender)
        answer = apply(self._groups, change, program)
        self._groups = answer.groups
        if program == self._me and (waiting := self._waiting.get(change.number)) is not None:
            waiting.set_result(answer)

    def _end(self, reason: str) -> None:
        with self._turn:
            self.ended = reason
            waiting = list(self._waiting.values())
        for answer in waiting:
            if not answer.done():
                answer.set_exception(NotMember(reason))

    def _snapshot(self) -> bytes:
        return msgspec.msgpack.encode(self._groups)

    def _restore(self, state: bytes) -> None:
        self._groups = _states.decode(state)
