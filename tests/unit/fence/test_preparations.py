"""Which changes of fence methods a node with mounts accepts, and when it admits a writer."""

import pytest

from corral.fence.preparations import Fenced, objection_of_writer, why_unprepared
from corral.node.fencing.admission import Admission
from tests.unit.fence.rig import table

POWER = {"name": "power", "agent": "fence_apc"}
KEYS = {"name": "keys", "agent": "reservations"}
WATCHDOG = {"name": "watchdog", "agent": "watchdog"}
SBD = {"name": "sbd", "agent": "fence_sbd", "parameters": {"devices": "/dev/a"}}


def scsi(devices="/dev/a", **more):
    return {"name": "scsi", "agent": "fence_scsi", "parameters": {"devices": devices, **more}}


def fenced(*devices, methods=None):
    return Fenced(table(*devices, methods=methods or [[device["name"]] for device in devices]), 1, "alpha")


@pytest.mark.parametrize(
    ("old", "new", "words"),
    [
        (fenced(WATCHDOG), fenced(POWER), ""),
        (fenced(SBD), fenced(POWER), ""),
        (fenced(POWER), fenced(POWER, KEYS), ""),
        (fenced(KEYS), fenced(POWER, KEYS), ""),
        (fenced(POWER, KEYS), fenced(KEYS), ""),
        (fenced(scsi()), fenced(scsi(aptpl=True)), ""),
        (fenced(POWER), fenced(WATCHDOG), "first add the new method"),
        (fenced(KEYS), fenced(POWER), "keep that method"),
        (fenced(scsi()), fenced(scsi("/dev/a,/dev/b")), "unmount on all nodes"),
        (fenced(POWER), fenced(POWER, scsi()), "unmount on this node"),
        (fenced(POWER), fenced(POWER, SBD), "unmount on this node"),
        (fenced(scsi(), POWER, methods=[["scsi", "power"]]), fenced(scsi()), "unmount on this node"),
    ],
)
def test_a_node_with_mounts(old, new, words):
    objection = objection_of_writer(old, new, old.needs)
    assert words in objection
    assert bool(objection) == bool(words)


def test_the_second_change_waits_for_the_keys():
    assert "repeat the change when" in objection_of_writer(fenced(POWER, KEYS), fenced(KEYS), ())


def test_a_victim_without_writers_is_under_every_method():
    victim = fenced(SBD)
    assert not why_unprepared(victim, victim.methods[0], None)
    assert why_unprepared(victim, victim.methods[0], ())


class Node:
    def __init__(self):
        self.needs, self.changing, self.writers, self.preparing = frozenset(), False, [], []
        self.admission = Admission(
            lambda use, refuse, disk: self.preparing.append(use),
            needs=lambda: self.needs,
            changing=lambda: self.changing,
            has_writers=lambda: bool(self.writers),
            made=tuple,
        )
        self.admission.open()

    def ask(self):
        self.admission.admit(lambda: self.writers.append(self.needs), pytest.fail, None)


def test_no_writer_comes_between_an_empty_report_and_the_end_of_a_change():
    node = Node()
    node.ask()
    assert node.admission.report() is None
    node.preparing.pop()()
    node.changing = True
    node.admission.open()
    assert (node.writers, node.preparing) == ([], [])
    node.needs, node.changing = frozenset("k"), False
    node.admission.open()
    node.preparing.pop()()
    assert node.admission.report() == ("k",)


def test_a_writer_is_prepared_again_after_a_change():
    node = Node()
    node.ask()
    node.needs = frozenset("k")
    node.preparing.pop()()
    assert (node.writers, len(node.preparing)) == ([], 1)


def test_a_later_writer_does_not_hide_an_unprepared_one():
    node = Node()
    for needs in ("", "k"):
        node.needs = frozenset(needs)
        node.ask()
        node.preparing.pop()()
    assert node.admission.report() == ()
