"""For how long a node has known a victim as a member, which bounds how old a fencing by Pacemaker may be."""

from corral.base.ids import NodeIncarnation
from corral.node.fencing.service import KnownMembers


def test_each_incarnation_is_known_since_its_own_first_view() -> None:
    first, second = NodeIncarnation(3, 7), NodeIncarnation(3, 8)
    known = KnownMembers()
    assert known.duration(first, 100, 100) == 0
    known.see((first,), 100, 100)
    known.see((first,), 130, 130)
    assert known.duration(first, 150, 150) == 50
    known.see((), 160, 160)
    assert known.duration(first, 170, 170) == 70
    known.see((second,), 200, 200)
    assert (known.duration(first, 210, 210), known.duration(second, 210, 210)) == (0, 10)


def test_a_clock_that_is_set_back_shortens_the_duration() -> None:
    """Otherwise Pacemaker would take the fencing of the first incarnation for one that has just happened."""
    first, second = NodeIncarnation(3, 7), NodeIncarnation(3, 8)
    known = KnownMembers()
    known.see((first,), 100, 5100)
    assert known.duration(first, 150, 5130) == 30
    known.see((second,), 200, 4200)
    assert known.duration(second, 300, 4300) == 0
    assert known.duration(second, 1250, 5250) == 50
