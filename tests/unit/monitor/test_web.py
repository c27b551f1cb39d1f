"""The page of `corral web`: the parts that it makes from corrald's answers, its memory of a day, and its token."""

import asyncio
import json
import os
import random
import shlex
import sys
import tracemalloc
import zlib

import msgspec
import pytest
from click.testing import CliRunner
from msgspec.structs import replace

from corral.api.dlm import EX, PR, BlockerInfo, Cause, WaitInfo
from corral.base.causes import FenceAgent, packed
from corral.base.errors import Busy, ClusterError
from corral.base.ids import MemberId
from corral.cli.main import main
from corral.ipc.answers import (
    NO_ANSWER,
    NetworkLink,
    NodeAnswer,
    ParticipantFigures,
    ServiceGroupState,
    ServiceMember,
    plain,
)
from corral.ipc.condition import MountState, PendingDeletions
from corral.localcluster.layout import free_port
from corral.monitor.health import verdict_of
from corral.monitor.observing import Observation
from corral.monitor.sampling import Sampler
from corral.monitor.silent import unreachable
from corral.monitor.snapshot import NotKnown, Snapshot
from corral.monitor.web import access, board, parts, serving
from corral.monitor.web.board import BROWSERS_MAX, Board
from corral.monitor.web.lockgraph import EACH_MAX, LockGraph
from corral.monitor.web.ring import DAY_S, PAUSE_S, VALUE_BYTES, Ring
from tests.support.plants.beside import caught_by
from tests.support.verdicts import MOUNT, snapshot_of, state_of, with_votes


def stored(*values):
    return sum(len(zlib.compress(value)) + VALUE_BYTES for value in values)


def observed(snapshot):
    return Observation(verdict_of(snapshot), snapshot)


# --- the last day ----------------------------------------------------------------------------------------------------


def test_only_changes_are_stored() -> None:
    ring = Ring()
    for second in range(1000):
        ring.add(second, {"cluster": b"1" if second < 500 else b"2", "locks": b"[]"})
    assert ring.size == stored(b"1", b"2", b"[]")
    assert ring.at(499.9) == {"cluster": b"1", "locks": b"[]"}
    assert ring.at(500) == {"cluster": b"2", "locks": b"[]"}
    assert ring.change(999, ("cluster",), later=False) == 500
    assert ring.change(500, ("cluster",), later=False) == 0
    assert ring.change(0, ("cluster", "locks"), later=True) == 500
    assert ring.change(500, ("cluster", "other"), later=True) is None


def test_a_wait_that_lasts_is_no_change() -> None:
    ring = Ring()
    for second in range(100, 110):
        view = {"waits_for": f"a fence, {second} s", "cause": packed(FenceAgent(3, "power", "fence_apc", second + 0.5))}
        key = parts.cluster_key(observed(snapshot_of({1: state_of(1, view=view)})))
        ring.add(second, {"cluster": b'{"waits_for":"a fence, %d.5 s so far"}' % second}, {"cluster": key})
    assert ring.at(109) == {"cluster": b'{"waits_for":"a fence, 100.5 s so far"}'}
    ring.add(110, {"cluster": b'{"waits_for":""}'})
    assert ring.change(110, ("cluster",), later=False) == 100


def test_nothing_is_known_about_a_pause() -> None:
    ring = Ring()
    for second in (100, 105, 110, 200, 205):
        ring.add(second, {"cluster": b"1"})
    assert ring.spans == [(100, 110), (200, 205)]
    assert [ring.at(moment) is not None for moment in (99, 100, 107, 110, 111, 199, 200, 205, 206)] == [
        False, True, True, True, False, False, True, True, False,
    ]  # fmt: skip


def test_a_day_is_kept_and_no_more() -> None:
    ring = Ring(length_s=100)
    for second in range(0, 1000, 5):
        ring.add(second, {"cluster": b"%d" % (second // 50)})
    assert ring.spans == [(895, 995)]
    assert ring.at(894) is None
    assert ring.at(895) == {"cluster": b"17"}
    assert ring.size == stored(b"17", b"18", b"19")


def test_the_limit_holds_for_the_memory_that_python_needs() -> None:
    limit = 1 << 16
    tracemalloc.start()
    ring = Ring(limit)
    for second in range(1_500):
        ring.add(second, {"cluster": b'{"waits_for":"%d"}' % second, "mounts": b"%d" % (second // 3)})
    used = tracemalloc.get_traced_memory()[0]
    tracemalloc.stop()
    assert 0.9 * limit < ring.size <= limit
    assert used < limit
    (span,) = ring.spans
    assert ring.at(span[0] - 1) is None
    assert set(ring.at(span[0]) or ()) == {"cluster", "mounts"}


def test_busy_mounts_of_32_nodes_leave_room_for_a_day() -> None:
    """A hundredth of the day and of the memory stand for the whole."""
    ring, numbers = Ring((16 << 20) // 100, DAY_S / 100, thinned=("mounts",)), random.Random(1)
    four = tuple(replace(MOUNT, mountpoint=f"/srv/{number}") for number in range(4))
    rows = parts.Mounts().part(Snapshot(1, dict.fromkeys(range(1, 33), state_of(1, condition={"mounts": four}))))
    for second in range(0, 860, 4):
        rows[0]["state"] = "dead" if second == 500 else "mounted"
        busy = [row | {key: numbers.randrange(10**9) for key in ("free", "read", "written")} for row in rows]
        ring.add(second, {"mounts": msgspec.json.encode(busy)}, {"mounts": rows[0]["state"]})
    assert ring.spans == [(0, 856)]
    assert ring.at(400) != ring.at(0), "the numbers are stored now and then"
    assert [b"dead" in ring.at(second)["mounts"] for second in (499, 500, 504)] == [False, True, False]


def test_a_clock_that_is_set_back() -> None:
    ring = Ring()
    ring.add(1000, {"cluster": b"1"})
    ring.add(999, {"cluster": b"2"})  # a correction
    assert ring.at(1000) == {"cluster": b"2"}
    ring.add(1000 - 2 * PAUSE_S, {"cluster": b"3"})
    assert ring.spans == [(960, 960)]


# --- the present -----------------------------------------------------------------------------------------------------


def test_a_browser_gets_what_has_changed_since_its_last_state() -> None:
    async def story() -> None:
        board = Board()
        board.put(1, {"cluster": b"1", "locks": b"[]"})
        assert board.since(0) == {"cluster": b"1", "locks": b"[]"}
        waiting = asyncio.create_task(board.next())
        await asyncio.sleep(0)
        assert not waiting.done()
        board.put(2, {"cluster": b"1"})
        await waiting
        assert board.since(1) == {}
        board.put(3, {"cluster": b"3"})
        assert board.since(1) == {"cluster": b"3"}

    asyncio.run(story())


def test_there_are_only_so_many_browsers() -> None:
    async def story() -> None:
        board = Board()
        opened = [board.browser() for _ in range(BROWSERS_MAX)]
        for browser in opened:
            browser.__enter__()
        with pytest.raises(Busy, match="close one"), board.browser():
            pass
        opened[0].__exit__(None, None, None)
        with board.browser():
            assert board.browsers == BROWSERS_MAX

    asyncio.run(story())


def test_a_browser_that_does_not_read_is_dropped(monkeypatch) -> None:
    monkeypatch.setattr(serving, "READER_S", 0.05)
    sent = []

    async def send(message):
        sent.append(message)
        if len(sent) > 2:
            await asyncio.sleep(60)  # the buffers are full

    async def receive():
        await asyncio.sleep(60)

    async def story() -> None:
        board = Board()
        board.put(1, {"cluster": b"1"})
        events = serving.Events(board, lambda: False)
        reading = asyncio.create_task(events({}, receive, send))
        await asyncio.sleep(0.01)
        assert board.browsers == 1
        board.put(2, {"cluster": b"2", "locks": b"[]"})
        await asyncio.wait_for(reading, 60)
        assert board.browsers == 0

    asyncio.run(story())
    assert [message["body"] for message in sent[1:]] == [
        b'data: {"at":1.000,"parts":{"cluster":1}}\n\n',
        b'data: {"at":2.000,"parts":{"cluster":2,"locks":[]}}\n\n',
    ]


def test_a_browser_that_arrives_gets_no_old_verdict(monkeypatch) -> None:
    sent = []

    async def story() -> None:
        shown, read = Board(), asyncio.Event()

        async def send(message):
            sent.append(message.get("body"))
            if len(sent) > 1:
                read.set()

        monkeypatch.setattr(board, "FRESH_S", 0)
        shown.put(1, {"cluster": b'"ok"'})
        reading = asyncio.create_task(serving.Events(shown, read.is_set)({}, asyncio.Event().wait, send))
        await asyncio.sleep(0.01)
        monkeypatch.setattr(board, "FRESH_S", 60)
        shown.put(2, {"cluster": b'"error"'})
        await asyncio.wait_for(reading, 60)

    asyncio.run(story())
    assert sent[1] == b'data: {"at":2.000,"parts":{"cluster":"error"}}\n\n'


# --- mounts and nodes ------------------------------------------------------------------------------------------------


def figures(read, operations, pid=MOUNT.pid):
    fuse = {"mountpoint": "/srv", "read_bytes": read, "write_bytes": 0, "requests": {"READ": operations}, "waiting": 2}
    return [ParticipantFigures("2.2", pid, "", {"gfs:data": {"gate_closed": True}, "fuse": fuse})]


def test_rates_come_from_two_answers_of_the_same_process() -> None:
    mounts = parts.Mounts()

    def count(answer, now):
        mounts.count({2: answer}, now)
        row = mounts.part(snapshot_of())[1]
        return [row[key] for key in ("node", "recovers", "waiting", "read", "written", "operations")]

    assert count(figures(1000, 10), 50.0) == [2, True, 2, None, None, None]
    assert count(figures(5000, 30), 54.0) == [2, True, 2, 1000, 0, 5.0]
    assert count(NotKnown(NO_ANSWER), 55.0) == [2, False, None, None, None, None]
    assert count(figures(10, 1, pid=8), 56.0) == count(figures("many", 1), 57.0) == [2, False, None, None, None, None]


def test_a_dead_mount_and_a_silent_node_come_first() -> None:
    dead = replace(MOUNT, state=MountState.DEAD, free_bytes=None)
    snapshot = snapshot_of({2: state_of(2, condition={"mounts": (dead,)}), 3: NotKnown(NO_ANSWER)})
    assert [(row["node"], row["state"], row["free"]) for row in parts.Mounts().part(snapshot)] == [
        (2, "dead", None), (3, "not known", None), (1, "mounted", MOUNT.free_bytes),
    ]  # fmt: skip
    found = json.loads(msgspec.json.encode(parts.cluster(observed(snapshot))))
    assert [(check["code"], check["node"]) for check in found["health"]["checks"]] == [
        ("MOUNT_DEAD", 2), ("NODE_NOT_KNOWN", 3),
    ]  # fmt: skip
    assert [node["not_known"] for node in found["nodes"]] == ["", "", "it did not answer in time"]
    assert parts.cluster_key(observed(snapshot)) != parts.cluster_key(observed(snapshot_of()))
    assert parts.mounts_key(snapshot) != parts.mounts_key(snapshot_of())


def test_a_mount_shows_the_space_that_it_is_still_freeing() -> None:
    mounts = tuple(replace(MOUNT, deletions=each) for each in (PendingDeletions(2, 5 << 30), PendingDeletions(), None))
    rows = parts.Mounts().part(Snapshot(1, {1: state_of(1, condition={"mounts": mounts})}))
    assert [row["deleting"] for row in rows] == [5 << 30, 0, None]


def test_a_node_with_several_links_shows_each() -> None:
    first = NetworkLink(link=0, source="a", address="b", priority=0, state="down", used=False)
    links = [first, replace(first, link=1, state="up", used=True)]
    snapshot = with_votes(snapshot_of(), beta={"links": links}, gamma={"links": links[1:], "standby": True})
    _, second, third = parts.cluster(observed(snapshot))["nodes"]
    assert second["links"] == [{"link": 0, "state": "down", "used": False}, {"link": 1, "state": "up", "used": True}]
    assert (third["links"], third["standby"]) == ([], True)
    mended = with_votes(snapshot, beta={"links": [replace(first, state="up"), links[1]]})
    assert parts.cluster_key(observed(mended)) != parts.cluster_key(observed(snapshot))


def test_without_corrald_or_its_mounts_nothing_is_ok() -> None:
    found = parts.cluster(Observation(unreachable("socket", "it has ended"), error="it has ended"))
    assert (found["health"]["status"], found["nodes"]) == ("unknown", [])
    snapshot = snapshot_of({1: state_of(1, condition={"mounts": (), "mounts_error": "it runs inside a program"})})
    assert parts.cluster(observed(snapshot))["health"]["status"] == "warning"


# --- locks -----------------------------------------------------------------------------------------------------------

ONE, TWO = MemberId(1, 1, 1), MemberId(2, 1, 1)


def wait(member, lock, name, waited=10**9):
    return WaitInfo(member, lock, 1, name, EX, ONE, waited, False, f"{lock} worker")


def blocker(member, lock, *waits):
    return BlockerInfo(member, lock, PR, False, 5 * 10**9, f"{lock} worker", list(waits))


def graph(waits, causes, now=1000.0, made=None):
    """`waits`: by node. `causes`: by lock."""
    asked = []

    class Corrald:
        async def ask(self, what, **arguments):
            passed = what == "nodes.ask"
            lock = (arguments["arguments"] if passed else arguments)["wait"]
            asked.append(plain(lock)[1])
            body = plain(causes[asked[-1]])
            return plain([NodeAnswer(2, body=msgspec.msgpack.encode(body))]) if passed else body

    members = [ServiceMember(member=f"{node}.1", incarnation=1, slot=node, pid=7) for node in (1, 2)]
    snapshot = snapshot_of({3: NotKnown(NO_ANSWER)})
    sampler = Sampler(Corrald(), replace(snapshot, groups=[ServiceGroupState("dlm:orders", "", 1, 0, members, [])]))
    for listed in waits.values():
        sampler.sample.waits.add_locks("orders", listed)
    made = made or LockGraph()
    asyncio.run(sampler.gathering.complete(lambda: made.look_up(sampler.sample), made.ROUNDS))
    found = made.part(sampler.sample, now)
    msgspec.json.encode(found)
    return found, asked


def test_a_deadlock_is_a_cycle_and_its_waiters_are_outside() -> None:
    a, b, late = wait(ONE, 11, b"b", 3 * 10**9), wait(TWO, 12, b"a"), wait(TWO, 13, b"a", 10**8)
    first = [Cause(a, [blocker(TWO, 22, 12)]), Cause(b, [blocker(ONE, 21, 11)])]
    last = [Cause(late, [blocker(ONE, 21, 11)]), *first]
    found, asked = graph({1: [a], 2: [b, late]}, {11: first, 12: first[::-1], 13: last})
    assert asked == [11, 12, 13]
    assert [(each["name"], each["pid"], each["cycle"]) for each in found["waits"]] == [
        ("b", 11, 1), ("a", 12, 1), ("a", 13, 0),
    ]  # fmt: skip
    assert [each["blockers"][0]["cycle"] for each in found["waits"]] == [1, 1, 0]
    assert found["hidden"] == 0


def test_many_waits_for_one_lock_are_counted() -> None:
    waits = [wait(ONE, number, b"\xff<b>", number * 10**9) for number in range(1, 31)]
    causes = {each.lock: [Cause(each, [blocker(TWO, 99)])] for each in waits}
    found, asked = graph({1: waits}, causes)
    assert asked == [30, 29, 28, 27]  # the longest
    assert len(found["waits"]) == EACH_MAX
    assert found["more"] == [{"space": "orders", "name": "\\xff<b>", "count": 30 - EACH_MAX}]
    assert found["notes"] == ["the locks, files and waits of gamma are not known: it did not answer in time"]


def test_the_beginning_of_a_wait_does_not_vary() -> None:
    made = LockGraph()
    parts_ = []
    for now, waited in ((1000.0, 10.0), (1001.1, 11.3), (1002.0, 11.8)):
        each = wait(ONE, 1, b"a", int(waited * 1e9))
        parts_.append(graph({1: [each], 2: []}, {1: [Cause(each, [])]}, now, made)[0])
    assert parts_[0] == parts_[1] == parts_[2]
    again = wait(ONE, 1, b"a", 10**9)
    assert graph({1: [again], 2: []}, {1: [Cause(again, [])]}, 1003.0, made)[0]["waits"][0]["since"] == 1002.0


# --- the token -------------------------------------------------------------------------------------------------------


def test_a_token_is_made_once_and_is_for_its_owner_only(tmp_path) -> None:
    path = tmp_path / "web-token"
    token = access.token_in(path)
    assert len(token) > 40
    assert path.stat().st_mode & 0o777 == 0o600
    assert access.token_in(path) == token
    assert list(tmp_path.iterdir()) == [path]
    path.chmod(0o640)
    with pytest.raises(ClusterError, match="other users may read"):
        access.token_in(path)
    path.chmod(0o600)
    path.write_text("short")
    with pytest.raises(ClusterError, match="remove this file"):
        access.token_in(path)
    with pytest.raises(ClusterError, match="--token-file"):
        access.token_in(tmp_path / "missing" / "web-token")


def get(app, path, query="", token=""):
    """Status, headers and body of a request."""
    sent = []

    async def send(message):
        sent.append(message)

    async def receive():
        return {"type": "http.request", "body": b"", "more_body": False}

    scope = {
        "type": "http", "method": "GET", "path": path, "raw_path": path.encode(), "root_path": "", "scheme": "http",
        "http_version": "1.1", "query_string": query.encode(), "asgi": {"version": "3.0"},
        "headers": [(b"authorization", f"Bearer {token}".encode())],
    }  # fmt: skip
    asyncio.run(app(scope, receive, send))
    headers = {name.decode(): value.decode() for name, value in sent[0]["headers"]}
    return sent[0]["status"], headers, b"".join(message.get("body", b"") for message in sent[1:])


class Watched:
    """Stands for the `Watcher`, which needs a corrald."""

    def __init__(self) -> None:
        self.ring = Ring()
        self.board = None


TOKEN = "t" * 43


def test_nothing_is_shown_without_the_token() -> None:
    app = serving.application(Watched(), TOKEN, lambda: True)
    for path in ("/events", "/at", "/day", "/missing"):
        for token in ("", f"{TOKEN}x", TOKEN[1:], "\xff"):
            status, _, body = get(app, path, "", token)
            assert (status, body[:4]) == (401, b"This"), "ACCESS-11"
    status, headers, body = get(app, "/", f"token={TOKEN}")
    assert (status, body[:9]) == (200, b"<!doctype")
    assert TOKEN not in str(headers), "ACCESS-11"
    assert "default-src 'none'" in headers["content-security-policy"]


def test_a_service_logs_no_token_and_replaces_one_that_was_logged(tmp_path, monkeypatch, capfd) -> None:
    async def serve(_corrald, _listener, token):
        served.append(token)

    served, path, journal = [], tmp_path / "token", os.fstat(sys.stdout.fileno())
    path.touch(0o600)
    path.write_text(TOKEN)
    monkeypatch.setattr(serving, "serve", serve)
    monkeypatch.setenv("JOURNAL_STREAM", f"{journal.st_dev}:{journal.st_ino}")
    words = ["--socket", str(tmp_path / "socket"), "web", "--listen", f"127.0.0.1:{free_port(set())}"]
    for _ in range(2):
        main([*words, "--token-file", str(path)], standalone_mode=False)
    logged = "".join(capfd.readouterr())
    assert (served[0] == served[1] != TOKEN, served[0] in logged) == (True, False), "ACCESS-11"
    advised = shlex.split(logged.splitlines()[-1].partition(": corral ")[2])
    assert CliRunner().invoke(main, advised).output == f"http://{words[-1]}/?token={served[0]}\n"
    path.unlink()
    assert "start the service corral-web" in CliRunner().invoke(main, advised).output
    assert not path.exists()


@caught_by("ACCESS-11", test_a_service_logs_no_token_and_replaces_one_that_was_logged)
def test_plant_a_service_prints_its_address(monkeypatch) -> None:
    monkeypatch.setattr("corral.cli.monitor.web._prints_to_journal", lambda: False)


def test_a_moment_of_the_past() -> None:
    watched = Watched()
    watched.ring.add(1000.123, {"cluster": b'{"node":1}', "locks": b"null"})
    watched.ring.add(1010.456, {"cluster": b'{"node":2}'})
    app = serving.application(watched, TOKEN, lambda: True)

    def ask(query):
        status, _, body = get(app, "/at", query, TOKEN)
        return json.loads(body) if status == 200 else status

    assert ask("t=1005") == {"at": 1005, "parts": {"cluster": {"node": 1}, "locks": None}}
    assert ask("t=1005&step=later") == {"at": 1010.456, "parts": {"cluster": {"node": 2}, "locks": None}}
    assert ask("t=1010.456&step=earlier")["parts"]["cluster"] == {"node": 1}
    assert [ask(query) for query in ("t=2000", "t=1010.456&step=later", "t=x", "", "t=nan", "t=inf")] == [
        404, 404, 400, 400, 400, 400,
    ]  # fmt: skip
    assert json.loads(get(app, "/day", "", TOKEN)[2]) == {"spans": [[1000.123, 1010.456]]}


# --- the command -----------------------------------------------------------------------------------------------------


def test_an_address_that_is_wrong_or_in_use(tmp_path) -> None:
    def run(*arguments):
        return CliRunner().invoke(main, ["--socket", str(tmp_path / "socket"), "web", *arguments])

    assert "host:port" in run("--listen", "9760").output
    with serving.listen("127.0.0.1", 0) as taken:
        done = run("--listen", f"127.0.0.1:{taken.getsockname()[1]}")
    assert done.exit_code == 1
    assert "choose another address" in done.output
