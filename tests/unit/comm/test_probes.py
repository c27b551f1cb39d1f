"""The probes for a link that drops large packets."""

from random import Random

import pytest

from corral.base.errors import PeerError
from corral.base.packets import LOST, PASS, UNKNOWN
from corral.base.time import SECOND
from corral.comm import seal
from corral.comm.probes import PHASES, ROUND_NS, SizeProbe


class Probed:
    def __init__(self):
        self.probe, self.rng, self.received, self.padded = SizeProbe(0, 3), Random(1), 0, 0

    def run(self, seconds, *, carries=9000, loss=0.0, size=1472, overtakes=0.0):
        """Returns the states in this time, each once for as long as it lasts."""
        probe, states = self.probe, [self.probe.state]
        end = probe.deadline + seconds * SECOND
        while (now := probe.deadline) < end:
            number, before = probe.begin(now), self.received
            self.padded += probe.size > 0
            if 0 < probe.size <= carries and self.rng.random() >= loss:
                self.received = number
            if self.rng.random() >= loss and self.rng.random() >= loss:
                probe.answered(now, number, before if self.rng.random() < overtakes else self.received, size, False)
            states += [probe.state] * (probe.state != states[-1])
        return states


@pytest.mark.parametrize("loss", [0, 0.1])
def test_a_narrow_link_is_found_and_so_is_its_repair(loss):
    link = Probed()
    assert link.run(30) == [UNKNOWN, PASS]
    assert link.run(45, carries=1400, loss=loss) == [PASS, LOST]
    assert link.run(3600, carries=1400, loss=loss) == [LOST]
    assert link.run(20) == [LOST, PASS]


@pytest.mark.parametrize("loss", [0.1, 0.3, 0.5, 0.8, 1])
def test_plain_loss_is_no_narrow_link(loss):
    link = Probed()
    link.run(30)
    assert LOST not in link.run(7200, loss=loss)


def test_a_good_link_costs_one_padded_probe_in_a_round_also_with_reordering():
    link = Probed()
    link.run(30)
    link.padded = 0
    link.run(1000, overtakes=0.5)
    assert link.padded == 1000 * SECOND // ROUND_NS


def test_without_a_size_or_an_answer_nothing_is_known():
    link = Probed()
    assert (link.run(100, size=0), link.padded) == ([UNKNOWN], 0)
    assert link.run(40, carries=0) + link.run(140, loss=1) == [UNKNOWN, LOST, LOST, UNKNOWN]


def test_the_links_of_a_node_take_turns():
    assert len({SizeProbe(0, phase).deadline for phase in range(PHASES)}) == PHASES


def test_only_a_probe_may_be_padded():
    padded = seal.Sealer(bytes(32), 1, 1, 0).seal(bytes(seal.PROBE_MAX - seal.OVERHEAD), seal.PROBE)
    assert seal.parse(padded).kind == seal.PROBE
    for datagram in (padded + b"\0", padded[:3] + bytes([seal.PING]) + padded[4:]):
        with pytest.raises(PeerError, match="too long"):
            seal.parse(datagram)
