"""The errors of corrald for wrong command lines."""

import subprocess
import sys

import pytest

from corral.localcluster.layout import Layout, make


def corrald(*arguments):
    command = [sys.executable, "-m", "corral.corrald", *arguments]
    return subprocess.run([str(word) for word in command], capture_output=True, text=True, check=False)


def test_a_misspelt_option_is_named_before_those_that_are_missing():
    done = corrald("--noed=1")
    assert (done.returncode, "there is no option --noed; did you mean --node?" in done.stderr) == (2, True)


@pytest.fixture(scope="module")
def made(tmp_path_factory):
    found = Layout(tmp_path_factory.mktemp("made") / "c")
    make(found, 2)
    return found


@pytest.mark.parametrize("node", ["3", "gamma"])
def test_the_error_for_an_unknown_node_lists_the_configured_nodes(made, tmp_path, node):
    done = corrald("--config", made.config, "--node", node, "--state", tmp_path)
    assert done.returncode == 3
    assert f"there is no node '{node}' in this cluster; its nodes are 1 (node1), 2 (node2)" in done.stderr


def test_a_node_is_found_by_its_name(made, tmp_path):
    """corrald looks for its certificate under the node's number."""
    done = corrald("--config", made.config, "--node", "node2", "--state", tmp_path, "--certificates", tmp_path)
    assert done.returncode == 3
    assert str(tmp_path) in done.stderr
    assert "there is no node" not in done.stderr
