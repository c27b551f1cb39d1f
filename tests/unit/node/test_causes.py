"""The causes of waits, as tools read them from an answer."""

import msgspec
import pytest

from corral.base import causes
from corral.base.ids import MemberId
from corral.monitor.remedies import remedy_of

KILLED = causes.KilledProcess(77)
SEVERAL = causes.Several((causes.NoSlot("gfs:home", ((0, MemberId(2, 5, 1)),)), KILLED))


@pytest.mark.parametrize(
    "cause", [causes.FirstView(), causes.OtherVote(causes.AbsentNode(2)), causes.RecoveryPending("a", (1, 2), SEVERAL)]
)
def test_a_cause_travels_as_plain_data(cause):
    received = msgspec.json.decode(msgspec.json.encode(causes.packed(cause)))
    assert received["code"] == cause.code
    assert causes.unpacked(received, "any words") == cause


@pytest.mark.parametrize("sent", [None, {"code": "of_a_later_version"}, {"code": "quorum", "present": "one"}, 7])
def test_a_sentence_without_a_known_code_is_shown_and_not_interpreted(sent):
    cause = causes.unpacked(sent, "quorum: 1 of 3 nodes are here")
    assert (cause.code, cause.phrase(), remedy_of(cause)) == ("unknown", "quorum: 1 of 3 nodes are here", "")


def test_a_node_that_runs_has_no_cause():
    assert causes.unpacked(causes.packed(None), causes.phrase(None)) is None


@pytest.mark.parametrize("within", [lambda cause: cause, causes.OtherVote])
def test_causes_are_compared_without_their_seconds(within):
    def delay(node, seconds):
        return within(causes.FenceDelay(node, True, seconds)).timeless()

    assert delay(3, 5.3) == delay(3, 4) != delay(2, 4)


def test_the_next_step_follows_from_the_code():
    assert remedy_of(causes.FenceDelay(3, True, 105.9)).endswith("corral fence ack 3")
    assert remedy_of(causes.RecoveryPending("dlm:home", (2,))) == ""
    assert remedy_of(causes.RecoveryPending("dlm:home", (1,), SEVERAL)) == remedy_of(KILLED) != ""
    assert remedy_of(causes.ProviderTrouble("quorum device: it does not answer")) == ""
