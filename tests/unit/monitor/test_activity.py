"""`Reader` with corralds that know less, answer late or go away: the rest of the activity is still there."""

import asyncio
from typing import Any

import pytest

from corral import asking
from corral.base.errors import ClusterError
from corral.monitor import sampling
from corral.monitor.activity import Activity, compare
from corral.monitor.sampling import Reader

MEMBERS = [{"member": "1.1", "incarnation": 5}, {"member": "2.1", "incarnation": 7}]
WAIT = [[2, 7, 1], 5, 1, b"x", 5, None, 10**9, False, "42 python"]
USE = [b"x", 100, 10**10, 0, 1, 5, [1]]
ANSWERS: dict[str, Any] = {
    "cman.status": {
        "cluster": "shop",
        "node": 1,
        "members": [1, 2],
        "quorate": True,
        "active": True,
        "waits_for": "",
        "nodes": [{"id": 1, "name": "alpha", "link": "self"}, {"id": 2, "name": "beta", "link": "up"}],
    },
    "groups": [{"name": name, "members": MEMBERS} for name in ("dlm:orders", "dlm:elsewhere", "gfs:home")],
    "participants": [{"dying": False, "groups": ["dlm:orders", "gfs:home"]}],
    "lock.uses": [USE],
    "lock.waits": [WAIT],
    "file.uses": [{"filesystem": "home", "pid": 7, "files": None}],
    "file.waits": [],
}


class Corrald:
    """Stands in for `CorraldClient`. An answer may be an error, or None of a coroutine that never ends."""

    def __init__(self, answers: dict[str, Any]) -> None:
        self.answers = answers
        self.gone: asyncio.Future[str] = asyncio.get_running_loop().create_future()

    async def open(self) -> None: ...

    def close(self) -> None: ...

    async def ask(self, what: str, **arguments: Any) -> Any:
        answer = self.answers[what]
        if callable(answer):
            answer = answer(self, **arguments)
        if isinstance(answer, Exception):
            raise answer
        return await asyncio.get_running_loop().create_future() if answer is Ellipsis else answer


def read(monkeypatch: pytest.MonkeyPatch, **changed: Any) -> Activity:
    answers = ANSWERS | {what.replace("_", "."): answer for what, answer in changed.items()}
    monkeypatch.setattr(asking, "CorraldClient", lambda _world, _socket: Corrald(answers))
    monkeypatch.setattr(sampling, "ANSWER_S", 0.05)

    async def body() -> Activity:
        reader = Reader("socket")
        try:
            return compare(None, await reader.read())
        finally:
            await reader.close()

    return asyncio.run(body())


def test_everything_is_there_and_missing_parts_have_a_reason(monkeypatch: pytest.MonkeyPatch) -> None:
    found = read(monkeypatch)
    (lock,) = found.locks
    assert (lock.name, lock.requests, lock.waiting, lock.holders) == ("x", 20, 2, ["alpha"])
    assert {(wait.name, wait.node, wait.pid, wait.program, *wait.holders) for wait in found.waits} == {
        ("x", "beta", 42, "python", "alpha")
    }
    assert found.notes == [
        "lockspaces that only other nodes use are not shown: elsewhere",
        "the mount of home does not count uses: it is busy, or runs an earlier version",
    ]


def test_an_earlier_corrald_does_not_know_the_new_questions(monkeypatch: pytest.MonkeyPatch) -> None:
    unknown = ClusterError("corrald does not know 'lock.uses'; use the same version of both")
    found = read(monkeypatch, lock_uses=unknown, file_uses=unknown)
    assert (found.locks, found.files, len(found.waits)) == ([], [], 2)
    assert found.notes[0] == "alpha does not count the uses of locks: it is busy, or runs an earlier version"


def test_one_node_that_does_not_answer_delays_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    def uses(_corrald: Corrald, group: str, member: tuple[int, int, int], limit: int) -> Any:
        return Ellipsis if member[0] == 2 else [USE]

    found = read(monkeypatch, lock_uses=uses)
    assert found.locks[0].requests == 10
    assert "beta does not count the uses of locks: it is busy, or runs an earlier version" in found.notes


def test_a_corrald_that_ends_meanwhile_is_no_earlier_version(monkeypatch: pytest.MonkeyPatch) -> None:
    def ends(corrald: Corrald, **_arguments: Any) -> Any:
        if not corrald.gone.done():
            corrald.gone.set_result("it has ended")
        return ClusterError("it has ended")

    with pytest.raises(ClusterError, match="it has ended"):
        read(monkeypatch, file_uses=ends)
