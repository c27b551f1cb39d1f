"""`corral top` without a cluster and a terminal: rates, order, names that fit, and whole screens."""

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace
from rich.cells import cell_len

from corral.api.dlm import EX, PR, ResourceUse, WaitInfo
from corral.api.gfs import FileUse, FileWait
from corral.base.ids import MemberId
from corral.base.time import SECOND
from corral.ipc.answers import NO_ANSWER, ServiceGroupState
from corral.ipc.condition import MountState
from corral.monitor.activity import Activity, Work, activity_of, compare
from corral.monitor.health import verdict_of
from corral.monitor.sampling import Sample
from corral.monitor.silent import unreachable
from corral.monitor.snapshot import NotKnown, Snapshot
from corral.monitor.top import text
from corral.monitor.top.screen import Choices, columns_for, draw, plain
from corral.monitor.top.tables import FILES, LOCKS, MOUNTS, TABLES, WAITS, chosen
from tests.support.verdicts import MOUNT, snapshot_of, state_of

HEALTHY = replace(snapshot_of(), groups=[ServiceGroupState("gfs:home", "gfs", 1, 0, [], [])])
DEAD = replace(
    MOUNT, state=MountState.DEAD, mountpoint="/srv/\x1b[2J", size_bytes=None, free_bytes=None, reason="killed"
)
MASTER = MemberId(1, 1, 1)
Use = tuple[tuple[str, bytes, MemberId], ResourceUse]
EVIL = b"\x1b[2J\x1b]0;title\x07 \xff"
GLOCK = b"%8x%16x" % (2, 9)  # of the contents of file 9
SIZES = [(80, 24), (200, 50), (40, 10)]


def use(name: bytes, count: int, seconds: float, waited: float = 0, waiting: int = 0) -> Use:
    """A lock that was requested `count` times in `seconds`."""
    counted, waited_ns = round(seconds * SECOND), round(waited * SECOND)
    return ("orders", name, MASTER), ResourceUse(name, count, counted, waited_ns, waiting, EX, [1, 2])


def file(node: int, number: int, count: int, path: str):
    return ("home", node, 77, number), FileUse(number, count, 2 * SECOND, 4096 * count, 0, 0, 0, path)


def wait(lock: int, name: bytes, seconds: float) -> WaitInfo:
    return WaitInfo(MemberId(2, 1, 1), lock, 1, name, PR, None, round(seconds * SECOND), False, "42 python")


def sample(at: float, *locks: Use) -> Sample:
    return replace(Sample.of(HEALTHY), at=at, locks=dict(locks))


def shown(snapshot: Snapshot, work: Work | None = None) -> Activity:
    return activity_of(snapshot, verdict_of(snapshot), work or compare(None, Sample.of(snapshot)))


@pytest.fixture
def activity() -> Activity:
    before = sample(100.0, use(b"invoice-42", 100, 50), use(b"old", 70, 50))
    long = "日本語" * 30
    locks = [use(b"invoice-42", 140, 52, 1, 3), use(b"new", 10, 1), use(b"old", 70, 52), use(EVIL, 2, 1)]
    locks += [use(long.encode(), 4, 1), (("home", GLOCK, MASTER), use(GLOCK, 1, 1)[1])]
    locks += [use(b"customer/%d" % number, 1, 1) for number in range(100)]
    after = sample(102.0, *locks)
    after.files.update([file(1, 9, 5, "/data/orders.db"), file(3, 9, 3, ""), file(2, 8, 1, "")])
    after.waits.add_locks("orders", [wait(1, b"invoice-42", 12), wait(2, EVIL, 0.2)])
    after.waits.add_records("home", 3, [FileWait(9, 7, True, SECOND, [2], 0)])
    after.omitted.append("a note")
    return shown(HEALTHY, compare(before, after))


def test_rates_are_those_between_the_samples(activity: Activity) -> None:
    found = {lock.name: lock for lock in activity.locks}
    assert (found["invoice-42"].requests, found["invoice-42"].waited, found["invoice-42"].waiting) == (20, 0.5, 3)
    assert found["new"].requests == 5, "it has counted from 0 since the first sample"
    assert found["old"].requests == 0
    assert found["invoice-42"].holders == ["alpha", "beta"]
    assert "/data/orders.db (contents)" in found, "a lock that the filesystem takes for itself"


@pytest.mark.parametrize(("reads", "threaded", "cell"), [(300, 160, "75%"), (100, 10, ""), (300, None, "")])
def test_the_share_of_the_direct_threads_is_that_between_the_samples(reads, threaded, cell) -> None:
    (place, counted), before, after = file(1, 9, 100, "/disk.raw"), sample(0), sample(2)
    before.files[place] = replace(counted, reads=100, threaded=threaded and 10)
    after.files[place] = replace(counted, counted_ns=4 * SECOND, reads=reads, threaded=threaded)
    (row,) = compare(before, after).files
    assert TABLES["images"].columns[-1].show(row) == cell


def test_a_name_that_has_left_the_table_and_returned_counts_from_zero() -> None:
    (lock,) = compare(sample(0, use(b"x", 3, 0.5)), sample(2, use(b"x", 4, 0.51))).locks
    assert lock.requests == 2


def test_a_restarted_participant_counts_from_zero() -> None:
    before = sample(0, use(b"x", 1000, 500))
    (lock,) = compare(before, sample(2, use(b"x", 6, 1.5))).locks
    assert lock.requests == 3


def test_a_node_that_answers_again_shows_no_burst() -> None:
    (lock,) = compare(sample(0), sample(2, use(b"x", 1000, 500))).locks
    assert lock.requests == 2


def test_a_lock_with_another_master_is_shown_once() -> None:
    key, old = use(b"x", 100, 52)
    old.holders = []
    new = ("orders", b"x", MemberId(2, 1, 1)), use(b"x", 8, 1, 1, 2)[1]
    (lock,) = compare(sample(0, use(b"x", 100, 50)), sample(2, (key, old), new)).locks
    assert (lock.requests, lock.waiting, lock.waited, lock.holders) == (4, 2, 0.5, ["alpha", "beta"])


def test_without_an_earlier_sample_rates_are_averages() -> None:
    (lock,) = compare(None, sample(2, use(b"x", 1000, 500))).locks
    assert lock.requests == 2


def test_rows_are_sorted_and_filtered(activity: Activity) -> None:
    assert [row.name for row in chosen(LOCKS, activity, "requests", "")][:2] == ["invoice-42", "new"]
    assert [row.name for row in chosen(LOCKS, activity, "name", "customer/")][:2] == ["customer/0", "customer/1"]
    assert [row.name for row in chosen(LOCKS, activity, "requests", "INVOICE")] == ["invoice-42"]
    assert not chosen(LOCKS, activity, "requests", "old"), "it is not used at present"
    assert [row.waited for row in chosen(WAITS, activity, "waited", "")] == [12, 1, 0.2]
    assert [(row.name, row.node) for row in chosen(FILES, activity, "requests", "")] == [
        ("/data/orders.db", "alpha"), ("/data/orders.db", "gamma"), ("file 8", "beta"),
    ]  # fmt: skip
    (record,) = chosen(WAITS, activity, "waited", "gamma")
    assert (record.name, record.pid, record.holders) == ("/data/orders.db (record lock)", 7, ["beta"])


def lines_of(activity, view: Choices, width: int, height: int) -> list[str]:
    """The screen, checked for everything that could disturb the terminal."""
    lines = [line.plain for line in draw(activity, view, width, height)]
    assert len(lines) == height
    for line in lines:
        assert cell_len(line) <= width
        assert line.isprintable()
    return lines


def troubled() -> Activity:
    return shown(snapshot_of({2: state_of(2, condition={"mounts": (DEAD,)}), 3: NotKnown(NO_ANSWER)}))


@pytest.mark.parametrize("size", SIZES)
@pytest.mark.parametrize("table", TABLES)
def test_every_screen_fits(activity: Activity, size: tuple[int, int], table: str) -> None:
    for keys in ("", "/", "/x\r", "?", "c", "s", "ssss"):
        view = Choices(table=TABLES[table])
        for key in keys:
            view.press(key)
        lines_of(activity, view, *size)
        lines_of(None, view, *size)
        lines_of(unreachable("/x", "no corrald answers\n at /x\x1b"), view, *size)
        lines_of(troubled(), view, *size)


@pytest.mark.slow
@given(st.integers(1, 250), st.integers(1, 60), st.sampled_from(sorted(TABLES)))
def test_no_size_of_a_window_is_too_odd(width: int, height: int, table: str) -> None:
    lines = draw(troubled(), Choices(table=TABLES[table]), width, height)
    assert len(lines) == height
    assert all(cell_len(line.plain) <= width for line in lines)


def test_the_usual_screen(activity: Activity) -> None:
    lines = lines_of(activity, Choices(), 80, 24)
    assert lines[0].startswith("home: 3 of 3 nodes, quorate, active  HEALTH_OK ")
    assert lines[1] == "links to beta, gamma"
    assert lines[2] == " locks  files  waits: 3  mounts: 3  images  datastores   by req/s"
    assert lines[3].split() == ["lock", "space", "req/s", "waiting", "wait/s", "held", "by"]
    assert lines[4].split() == ["invoice-42", "orders", "20", "3", "500", "ms", "EX", "alpha", "beta"]
    assert lines[-2:] == ["a note", "l f w m i d: the tables above  c checks  s sort  / filter  ? help  q quit"]
    assert len(lines[5:-2]) == 17


def test_a_dead_mount_and_a_silent_node_are_on_every_screen() -> None:
    for table in TABLES.values():
        screen = " ".join(lines_of(troubled(), Choices(table=table), 80, 24))
        assert "HEALTH_ERROR" in screen
        assert r"MOUNT_DEAD: the mount /srv/\x1b[2J on node 2 (beta) is dead" in screen
        assert "what to do: on node 2 (beta), mount it again: corral gfs mount /dev/sdb" in screen
        assert "the locks, files and waits of gamma are not known: it did not answer in time" in screen
        assert table.name in ("mounts", "datastores") or "as far as is known" in screen
    rows = [(row.node, row.state, row.free) for row in chosen(MOUNTS, troubled(), "state", "")]
    assert rows == [("beta", "dead", None), ("gamma", "not known", None), ("alpha", "mounted", 500 << 20)]


def test_many_checks_leave_room_for_the_table() -> None:
    mounts = tuple(replace(DEAD, mountpoint=f"/srv/{number}") for number in range(40))
    activity = shown(snapshot_of({2: state_of(2, condition={"mounts": mounts})}))
    view = Choices(table=MOUNTS)
    lines = lines_of(activity, view, 100, 24)
    assert "and 36 more checks; the key c shows them" in lines
    assert sum(line.startswith("/srv/") for line in lines) >= 10
    view.press("c")
    assert sum(line.startswith("MOUNT_DEAD") for line in lines_of(activity, view, 100, 100)) == 40
    assert sum(line.plain.startswith("what to do") for line in plain(activity, view, 80, 3)) == 40


def test_a_narrow_screen_keeps_the_name_and_the_rate(activity: Activity) -> None:
    assert [column.title for column, _ in columns_for(LOCKS, 40)] == ["lock", "req/s", "wait/s"]
    assert lines_of(activity, Choices(), 40, 10)[4].split() == ["invoice-42", "20", "500", "ms"]


def test_the_plain_table_has_no_more_than_its_rows(activity: Activity) -> None:
    lines = [line.plain for line in plain(activity, Choices(), 80, 3)]
    assert [line.split()[0] for line in lines] == [
        "home:",
        "links",
        "lock",
        "invoice-42",
        "new",
        "日本語日本語日…語日本語日本語",
        "a",
    ]
    assert not any(line.endswith(" ") for line in lines)


def test_keys_choose_what_is_shown() -> None:
    view = Choices()
    for key in "fs":
        view.press(key)
    assert (view.table, view.sort) == (FILES, "read")
    for key in ("S", "S", "/", "q", "ü", "w", "\x7f", "\r"):
        view.press(key)
    assert (view.sort, view.filter, view.typing, view.table) == ("space", "qü", False, FILES)
    view.press("\x1b")
    assert view.filter == ""
    view.press("?")
    view.press("w")
    assert (view.help, view.table) == (False, FILES), "any key leaves the help"


@pytest.mark.slow
@given(st.text(), st.integers(0, 30))
def test_a_text_is_cut_to_its_width(value: str, width: int) -> None:
    value = text.measurable(value)
    assert value.isprintable()
    assert cell_len(text.fit(value, width)) == width
    short = text.cut(value, width)
    assert short == value if cell_len(value) <= width else cell_len(short) <= width


def test_the_middle_of_a_long_name_is_missing() -> None:
    assert text.cut("/srv/data/2026/orders.db", 14) == "/srv/da…ers.db"
    assert text.cut("日本語日本語", 6) == "日…語"
    assert text.measurable("a\x1b[2J\u202eb\ufe0f") == "a\\x1b[2J\\u202eb"


@pytest.mark.parametrize(
    ("show", "cases"),
    [
        (text.rate, {0: "0", 0.04: "0", 0.4: "0.4", 9.96: "10", 9999: "9999", 12345: "12.3k", 4.5e6: "4.5M"}),
        (text.size, {0: "0", 200: "200", 1023.9: "1.0K", 4096: "4.0K", 1.5 * (1 << 20): "1.5M", 200 << 30: "200G"}),
        (text.span, {0: "0", 0.0004: "0.4 ms", 0.012: "12 ms", 0.9999: "1.0 s", 45: "45 s", 720: "12 min"}),
    ],
)
def test_numbers_are_short(show, cases) -> None:
    assert {value: show(value) for value in cases} == cases
