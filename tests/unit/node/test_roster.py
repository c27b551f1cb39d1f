"""The configuration in effect, as it follows the quorum record."""

import pytest
from msgspec.structs import replace

from corral.base.errors import ConfigurationError
from corral.base.ids import NodeIncarnation, ViewId
from corral.base.time import SECOND
from corral.base.view import View
from corral.config.schema import CommTable, NodeConfig
from corral.config.text import stamped
from corral.node.membership.record import pack, record_of
from corral.node.membership.roster import Roster
from tests.unit.node.configs import config_of

VIEW = View(ViewId(9, 1), (NodeIncarnation(1, 1),), True)


def record_with(config):
    return replace(record_of(config), number=config.version, configuration=pack(config, ()))


def test_a_later_file_counts_until_the_record_has_caught_up_unless_it_was_edited():
    file, older = config_of(5, 3), config_of(4)
    for given, expected in ((file, file), (replace(file, poll=False), older)):
        roster = Roster(None, given, 1)
        roster.follow(record_with(older))
        assert roster.config == expected


def test_a_moved_file_replaces_only_the_addresses_of_its_own_version():
    stored = config_of(4)
    moved = stamped(replace(stored, nodes=(NodeConfig(1, "new1:1", links=["x"]), NodeConfig(2, "new2:1"))), 4)
    edited, more = replace(moved, checksum=stored.checksum), stamped(replace(moved, poll=False), 4)
    for file, expected in ((moved, moved), (edited, stored), (more, stored), (stamped(moved, 3), stored)):
        roster = Roster(None, file, 1)
        roster.follow(record_with(stored))
        assert roster.config == expected
        roster.follow(record_with(config_of(5)))
        assert roster.config == config_of(5)


def test_the_transport_of_a_file_counts_after_a_move_and_not_after_an_edit():
    stored = config_of(4)
    edited = replace(stored, comm=CommTable("tipc"))
    for file, expected in ((stamped(edited, 4), "tipc"), (edited, "tcp")):
        roster = Roster(None, file, 1)
        roster.follow(record_with(stored))
        assert roster.config.comm.provider == expected


def test_the_quorum_overrules_a_node_with_a_later_version():
    roster, record = Roster(None, config_of(5, 3), 1), record_with(config_of(1))
    assert not roster.is_overruled(replace(VIEW, quorate=False), record)
    assert roster.is_overruled(VIEW, record)
    roster.follow(record)
    assert roster.config == config_of(1)


def test_the_heartbeats_fit_both_records_also_after_the_next_one_has_taken_effect_here():
    before, after = record_with(config_of(1, 1)), record_with(config_of(2, 60))
    both, roster = replace(before, next=after), Roster(None, config_of(0), 1)
    for record, at_most in ((both, SECOND // 10), (after, 6 * SECOND), (both, SECOND // 10)):
        roster.follow(record)
        assert at_most // 2 < roster.timing.heartbeat_ns <= at_most
        assert roster.timing.detect_ns == 60 * SECOND


def test_a_removed_node_keeps_its_configuration_until_it_has_ended():
    roster = Roster(None, config_of(0), 2)
    with pytest.raises(ConfigurationError, match="node 2 was removed from cluster c"):
        roster.follow(record_with(config_of(1, nodes=(1,))))
    assert roster.config.node_ids == (1, 2)
