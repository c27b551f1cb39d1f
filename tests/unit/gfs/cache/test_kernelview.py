"""`KernelView` in every order of all steps (explorer.py), and as the only owner of its state."""

import ast
from pathlib import Path

import pytest

import corral
from corral.gfs.cache.kernel.view import KernelView
from tests.support.forms import sized
from tests.unit.gfs.explorer import VIEW_FIELDS, Bound, State, Violation, explore

CHANGES = (
    *(("write", at) for at in (0, 2, 3)),
    *(("truncate", size) for size in (0, 2, 4)),
    *(("direct", 3), ("append", 0), ("fallocate", 4), ("chmod", 0), ("fsync", 0)),
)
REMOTE = (("write", 1), ("write", 2), ("truncate", 0), ("truncate", 1))
READS = tuple((kind, at) for kind in ("read", "locked") for at in range(4))
READ_ONE = (("read", 1), ("locked", 1))


def beside(change, remote=("write", 1), reads=READ_ONE, size=1):
    """One change on this node, one on another, and one read."""
    return Bound(changes=((change,),), reads=((reads,),), remote=((remote,),), sizes=(size,))


def name(operation):
    return f"{operation[0]}{operation[1]}"


@pytest.mark.parametrize("change", CHANGES, ids=name)
def test_a_read_finds_what_another_node_has_added(change):
    assert explore(beside(change)) > 100


@pytest.mark.parametrize("change", [("write", 0), ("append", 0), ("truncate", 2), ("chmod", 0)], ids=name)
def test_a_read_ends_where_another_node_has_cut_the_file(change):
    assert explore(beside(change, ("truncate", 1), (("read", 2), ("locked", 2)), size=3)) > 100


@pytest.mark.slow
@pytest.mark.parametrize("change", CHANGES, ids=name)
def test_any_read_beside_any_change_of_another_node(change):
    remote = sized(REMOTE[CHANGES.index(change) % 2 :: 2], REMOTE)  # The short form has one write and one truncation.
    assert explore(Bound(changes=((change,),), reads=((READS,),), remote=(remote,), sizes=(1, 3))) > 1000


def glimpsed(*remote, reads=READ_ONE):
    """Changes on another node, a glimpse at any moment, and a program that opens the file and reads."""
    return Bound((), (((("glimpse", 0),),), ((("open", 0),), reads)), tuple((each,) for each in remote), sizes=(2,))


def test_a_read_is_right_however_late_a_glimpse_is_applied():
    assert explore(glimpsed(("truncate", 1), ("write", 1))) > 1000


REGROWN = Bound(
    changes=(),
    reads=(((("stat", 0),),), ((("stat", 0), ("read", 0)), (("read", 1),))),
    remote=((("truncate", 1),), (("write", 1),)),
    sizes=(2,),
)
LARGER = {
    "a stat during an invalidation": REGROWN,
    "a glimpse of a file that shrinks": glimpsed(("write", 3), ("truncate", 1), reads=(("read", 2), ("locked", 2))),
    "two changes": Bound(
        changes=((("write", 2), ("truncate", 3), ("append", 0)), (("write", 3), ("fsync", 0), ("truncate", 1))),
        reads=((READ_ONE,),),
        remote=((("write", 1),),),
    ),
    "two changes of the other node, and a stat": Bound(
        changes=(),
        reads=(((("stat", 0),),), ((("read", 1), ("locked", 1), ("locked", 2)),)),
        remote=((("truncate", 1),), (("write", 1),)),
        sizes=(3,),
    ),
    "two reads": Bound(
        changes=((("write", 3), ("truncate", 4), ("append", 0)),),
        reads=(((("read", 0),), READ_ONE),),
        remote=((("write", 1),),),
    ),
    "a stat beside a change": Bound(
        changes=((("write", 3), ("append", 0)),),
        reads=(((("stat", 0),),), ((("read", 1),),)),
        remote=((("write", 1),),),
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize("bound", LARGER.values(), ids=list(LARGER))
def test_more_threads_and_operations(bound):
    assert explore(bound) > 1000


# --- planted faults ---------------------------------------------------------------------------------------------------


class ReadsOnly(State):
    """Judges only what programs get, so a plant counts only if it does harm."""

    def check(self):
        pass


@pytest.mark.interpreted
@pytest.mark.parametrize("kind", ["read", "locked"])
@pytest.mark.parametrize(
    ("event", "change"), [("extension_sent", ("write", 3)), ("truncation_sent", ("truncate", 4))], ids=["write", "cut"]
)
def test_a_size_that_is_believed_before_its_reply_is_applied_is_found(monkeypatch, event, change, kind):
    right = getattr(KernelView, event)

    def believed(view, before, size, *more, **named):
        right(view, before, size, *more, **named)
        view.size_min = view.size_enough = view.size_next = size

    monkeypatch.setattr(KernelView, event, believed)
    bound = beside(change, reads=((kind, 1),))
    with pytest.raises(Violation, match="GFS-25"):
        explore(bound)
    with pytest.raises(Violation, match="GFS-26 a read of cell 1 returns end"):
        explore(bound, ReadsOnly)


def test_a_file_that_leaves_before_a_reply_to_setattr_is_applied_is_found():
    class Hasty(ReadsOnly):
        def setattr_applied(self):
            return True

    with pytest.raises(Violation, match="GFS-26"):
        explore(beside(("chmod", 0)), Hasty)


@pytest.mark.interpreted
def test_a_raise_that_an_earlier_reply_undoes_is_found(monkeypatch):
    monkeypatch.setattr(KernelView, "raise_needs_voiding", lambda *_: False)
    bound = Bound(
        changes=(),
        reads=(((("glimpse", 0),),), ((("stat", 0),),)),
        remote=((("truncate", 1),), (("write", 1),)),
        sizes=(3,),
    )
    with pytest.raises(Violation, match="GFS-25"):
        explore(bound)


def test_a_reply_that_outlives_the_glock_is_found():
    class Hasty(ReadsOnly):
        def void_last_replies(self):
            pass

    with pytest.raises(Violation, match="GFS-26 a read of cell 1"):
        explore(REGROWN, Hasty)


def test_an_open_that_leaves_the_reply_of_a_glimpse_valid_is_found():
    class Hasty(ReadsOnly):
        def serve_open(self, then):
            self.view.glimpsed = False
            return super().serve_open(then)

    with pytest.raises(Violation, match="GFS-26"):
        explore(glimpsed(("truncate", 1), ("write", 1)), Hasty)


# --- the owner --------------------------------------------------------------------------------------------------------


def writes_to_views(source):
    """The lines that assign to a field of `view` or of `x.view`."""
    return [
        node.lineno
        for node in ast.walk(ast.parse(source))
        if isinstance(node, ast.Attribute)
        and not isinstance(node.ctx, ast.Load)
        and node.attr in VIEW_FIELDS
        and ast.unparse(node.value) != "self"
    ]


@pytest.mark.slow
def test_only_the_events_of_the_view_change_its_state():
    assert writes_to_views("inode.view.size_min = 0\nother.caches |= True\nview.lookups\nself.epoch = 1") == [1, 2]
    files = sorted((Path(corral.__file__).parent / "gfs").rglob("*.py"))
    assert len(files) > 20
    sources = {path.name: path.read_text() for path in files}
    assert [name for name, source in sources.items() if "view" in source and writes_to_views(source)] == []
