"""The nodes of another cluster, as the programs for corosync, Heartbeat and TIPC find them in `cluster.toml`."""

import json

import pytest

from corral.corrald.memberships.reporting import Reporter
from corral.corrald.memberships.tipc import is_quorate


def reporter(monkeypatch: pytest.MonkeyPatch, me: int, name: str) -> Reporter:
    monkeypatch.setenv("CORRAL_NODES", "1=alpha 2=beta 3=gamma")
    monkeypatch.setenv("CORRAL_NODE", str(me))
    monkeypatch.setenv("CORRAL_NODE_NAME", name)
    return Reporter()


def test_a_name_in_both_lists_decides_and_otherwise_the_number(monkeypatch: pytest.MonkeyPatch) -> None:
    known = reporter(monkeypatch, 1, "alpha")
    assert [known.node(1, "gamma"), known.node(2, "other"), known.node(3)] == [3, 2, 3]


@pytest.mark.parametrize(
    ("number", "name", "sentence"),
    [
        (1, "beta", "corosync calls this machine node 1 (beta), and cluster.toml node 1 (alpha): use the same names"),
        (2, "", "corosync calls this machine node 2, and cluster.toml node 1 (alpha): use the same names"),
    ],
)
def test_a_machine_that_is_another_node_there_is_refused_with_both_names(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], number: int, name: str, sentence: str
) -> None:
    with pytest.raises(SystemExit):
        reporter(monkeypatch, 1, "alpha").check_own(number, name, "corosync")
    assert sentence in capsys.readouterr().err


def test_only_changes_are_reported(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    known = reporter(monkeypatch, 1, "alpha")
    for members in ([1], [1], [2, 1]):
        known.report(members, True)
    lines = [json.loads(line) for line in capsys.readouterr().out.splitlines()]
    assert [(line["view"], line["members"]) for line in lines] == [(1, [1]), (2, [1, 2])]


@pytest.mark.parametrize(("configured", "needed"), [(1, 1), (2, 1), (3, 2), (4, 3), (5, 3)])
def test_tipc_reports_a_quorum_for_a_majority_and_for_one_of_two(configured: int, needed: int) -> None:
    present = range(configured + 1)
    assert [count for count in present if is_quorate(count, configured)] == list(present[needed:])
