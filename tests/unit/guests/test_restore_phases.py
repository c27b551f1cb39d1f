"""The table of the phases of a restore."""

from itertools import product

from corral.snapshots.restore_phases import NEXT, Next, Phase, phase_of

CLONES = (None, {False}, {True}, {True, False}, {False, None}, {True, None})


def test_each_phase_has_a_step():
    assert NEXT.keys() == {*Phase}


def test_no_step_leaves_files_missing_or_mixed_or_replaces_one_that_a_guest_may_have_written():
    for clones, has_left in product(CLONES, (False, True)):
        guarded, late = NEXT[phase_of(clones, has_left=has_left, results={"begun"})]
        assert guarded is (Next.TURN_BACK if clones is None else Next.COMPLETE), "SNAP-2"
        assert (late is Next.DROP) == (not has_left and clones in (None, {False})), "SNAP-2"
        assert (late is Next.CLOSE) == (clones == {True}), "SNAP-2"
        assert late is not Next.COMPLETE, "SNAP-9"


def test_the_mark_of_a_result_outweighs_files_that_have_changed_since():
    assert phase_of({None}, has_left=True, results={"done"}) is Phase.REPLACED
    assert phase_of({None}, has_left=False, results={"undone"}) is Phase.CLONED
