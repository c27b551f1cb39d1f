"""The edits of `corral link`, and the checks of links in cluster.toml."""

import pytest

from corral.api.fence import process_fencing
from corral.base.errors import ConfigurationError
from corral.base.time import SECOND
from corral.config.linkedits import hosts_in, with_changed_link, with_link, without_link
from corral.config.schema import ClusterConfig, NodeConfig
from corral.config.text import checked, dumps

NODES = tuple(NodeConfig(number, f"a{number}:7400", f"n{number}") for number in (1, 2, 3))
ONE = ClusterConfig(
    "home", "00000000-1111-2222-3333-444444444444", SECOND, 5 * SECOND, NODES, process_fencing([1, 2, 3])
)


def added(config, words, priority=0):
    return checked(with_link(config, hosts_in(config, words.split()), priority))


TWO = added(ONE, "n1=b1 2=fd00::2", 7)


def test_a_link_is_added_and_removed_without_a_trace() -> None:
    assert [node.addresses for node in TWO.nodes] == [
        ("a1:7400", "b1:7400"),
        ("a2:7400", "[fd00::2]:7400"),
        ("a3:7400",),
    ]
    assert TWO.link_priorities == [0, 7]
    assert dumps(without_link(TWO, 1)) == dumps(ONE)
    assert "link" not in dumps(ONE)


def test_later_links_move_up_with_their_priorities() -> None:
    config = without_link(with_changed_link(TWO, 1, {3: "b3"}, None), 0)
    assert [node.addresses for node in config.nodes] == [("b1:7400",), ("[fd00::2]:7400",), ("b3:7400",)]
    assert config.link_priorities == [7]


@pytest.mark.parametrize(
    ("edit", "words"),
    [
        (lambda: added(ONE, "n1"), "is not NODE=HOST"),
        (lambda: added(ONE, "n9=b"), "there is no node"),
        (lambda: added(ONE, "n1=b 1=c"), "named twice"),
        (lambda: added(ONE, "n1=b:7400"), "without a port"),
        (lambda: added(ONE, "n1=b1"), "at least two nodes"),
        (lambda: added(ONE, "n1=b1 n2=A3"), "a different address for each link and node"),
        (lambda: added(added(added(TWO, "1=c1 2=c2"), "1=d1 2=d2"), "1=e1 2=e2"), "the maximum"),
        (lambda: without_link(ONE, 0), "the only link"),
        (lambda: without_link(TWO, 0), "corral link set 1 n3=HOST"),
        (lambda: without_link(TWO, 2), "there is no link 2"),
        (lambda: with_changed_link(TWO, 0, {1: ""}, None), "every node must be on link 0"),
    ],
)
def test_a_wrong_edit_is_refused(edit, words: str) -> None:
    with pytest.raises(ConfigurationError, match=words):
        edit()
