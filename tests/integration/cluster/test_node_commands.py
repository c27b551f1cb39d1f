"""`corral node add`, `remove`, `replace`, `standby` and `resume` on a local cluster, and their pages in the guide."""

import json
import re
import subprocess

import pytest
from msgspec.structs import replace

from corral.config.fence import manual_fencing
from corral.deploy import changing
from corral.deploy.commands import nodes
from corral.deploy.nodelist import Wanted
from corral.deploy.steps.requests import Step
from corral.localcluster.cluster import LocalCluster
from corral.localcluster.site import LocalHost, LocalNewcomer, LocalSite
from tests.integration.commands import CORRAL, Local, command, local  # noqa: F401
from tests.integration.pages import run_page
from tests.support.real.stories import give_up

pytestmark = [pytest.mark.slow, pytest.mark.fuse]


def up(count):
    return pytest.mark.parametrize(
        "local", [[f"--nodes={count}", "--detect=2", "--mount", "--size=64M"]], indirect=True
    )


@pytest.mark.parametrize("page", ["add-node.md", "replace-node.md", "maintenance.md", "start-and-stop.md"])
def test_the_page_of_the_guide(page, tmp_path):
    try:
        run_page(page, tmp_path)
    finally:
        give_up(tmp_path / "try")


@up(3)
def test_refusals_change_nothing_and_force_ends_the_mount(local):  # noqa: F811
    def refused(*words):
        done = command("node", *words, local.dir, check=False)
        assert done.returncode in (1, 3), done.stderr
        assert changing.current(local.socket(1)).version == 0
        return done.stderr

    mount = local.layout.node(2).mount
    with subprocess.Popen(["sleep", "600"], cwd=mount) as user:
        try:
            for verb in ("remove", "replace", "standby"):
                assert f"{mount} is in use by sleep ({user.pid})" in refused(verb, "2")
            assert "there is no node" in refused("remove", "7")
            assert "is another machine" in refused("add", "--name=node3")
            assert "there is no node" in refused("replace", "typo", "--name=node3")
            command("node", "stop", "3", local.dir)
            assert "the other members have 1 of 2 votes" in refused("remove", "2", "--force")
            assert "two_node is on now" in command("node", "remove", "3", local.dir).stderr
            (mount / "last").write_text("words")
            assert "two_node is off now" in command("node", "remove", "2", "--force", local.dir).stderr
        finally:
            user.kill()
    assert (local.layout.node(1).mount / "last").read_text() == "words"
    for text in ("2", "node2"):
        assert "removed already" in command("node", "remove", text, local.dir).stdout
    assert "`corral node add` adds" in command("node", "replace", "node2", local.dir, check=False).stderr
    assert "no other node has a vote" in command("node", "remove", "1", local.dir, check=False).stderr
    command("down", local.dir)
    command("up", local.dir)
    assert "node 4 is a member without a vote" in command("node", "add", "--votes=0", local.dir).stdout
    assert list(json.loads(command("status", "--json", local.dir).stdout)["nodes"]) == ["1", "4"]


class Interrupted(BaseException):
    pass


@up(2)
def test_each_command_continues_after_each_step(local, monkeypatch):  # noqa: F811
    """Each run ends after the first step that no earlier run of the command has completed."""
    passed = set()

    def ending(owner, name):
        step = getattr(owner, name)

        def call(*arguments, **options):
            result = step(*arguments, **options)
            key = (name, *(each for each in arguments if isinstance(each, str | Step)))
            if key not in passed:
                passed.add(key)
                raise Interrupted
            return result

        monkeypatch.setattr(owner, name, call)

    for owner, name in ((changing, "change"), (LocalHost, "perform"), (LocalHost, "stop"), (LocalNewcomer, "start")):
        ending(owner, name)

    def repeated(run):
        passed.clear()
        for runs in range(1, 20):
            cluster = LocalCluster(local.layout, local.layout.load(), lambda _: None)
            try:
                run(nodes.Nodes(LocalSite(cluster), lambda _: None), cluster)
            except Interrupted:
                continue
            assert runs > 2
            return {each.id: (each.name, each.votes, each.standby) for each in local.layout.load().nodes}
        raise AssertionError("the command does not come to its end")

    (local.layout.node(1).mount / "file").write_text("kept")
    assert list(repeated(lambda them, cluster: them.add(LocalNewcomer(cluster, Wanted())))) == [1, 2, 3]
    assert repeated(lambda them, _: them.standby("3"))[3] == ("node3", 1, True)
    assert not (local.layout.node(3).mount / "file").exists()
    assert repeated(lambda them, _: them.resume("3"))[3] == ("node3", 1, False)
    assert (local.layout.node(3).mount / "file").read_text() == "kept"
    passed.clear()
    while ("stop",) not in passed:
        cluster = LocalCluster(local.layout, local.layout.load(), lambda _: None)
        with pytest.raises(Interrupted):
            nodes.Nodes(LocalSite(cluster), lambda _: None).remove("3")
    assert "is in service" in command("node", "resume", "3", local.dir).stdout
    assert (local.layout.node(3).mount / "file").read_text() == "kept"
    found = repeated(lambda them, cluster: them.replace("node2", LocalNewcomer(cluster, Wanted())))
    assert found == {node: (f"node{node}", 1, False) for node in (1, 3, 4)}
    assert list(repeated(lambda them, _: them.remove("1"))) == [3, 4]
    assert local.layout.node_directories() == [3, 4]
    assert (local.layout.node(4).mount / "file").read_text() == "kept"


@up(1)
def test_a_node_that_does_not_join_is_taken_out_again(local):  # noqa: F811
    done = command("node", "add", f"--address={local.layout.load().nodes[0].address}", local.dir, check=False)
    assert done.returncode == 3
    assert "a different one for each node" in done.stderr
    cluster = LocalCluster(local.layout, local.layout.load(), lambda _: None, enter=lambda _node: ["false"])
    with pytest.raises(nodes.ClusterError, match=r"(?s)waits for node 2 to join.*The addition is undone"):
        nodes.Nodes(LocalSite(cluster), lambda _: None, seconds=2).add(LocalNewcomer(cluster, Wanted()))
    config = local.layout.load()
    assert (config.node_ids, config.cman.two_node) == ((1,), False)
    (local.layout.node(1).mount / "file").write_text("it goes on")


@pytest.mark.parametrize("local", [["--nodes=2", "--detect=2"]], indirect=True)
def test_a_replacement_that_does_not_join_is_continued(local):  # noqa: F811
    cluster = LocalCluster(local.layout, local.layout.load(), lambda _: None, enter=lambda _node: ["false"])
    with pytest.raises(nodes.ClusterError, match=r"(?s)node 3 to join.*Node 2 is removed. Node 3 stays"):
        nodes.Nodes(LocalSite(cluster), lambda _: None, seconds=3).replace("2", LocalNewcomer(cluster, Wanted()))
    local.wait(1, [1])
    assert "node 3 is a member" in command("node", "replace", "2", local.dir).stdout


@pytest.mark.parametrize("local", [["--nodes=3", "--detect=2"]], indirect=True)
def test_a_command_continues_when_another_operator_removes_its_member(local):  # noqa: F811
    def other_operator(sentence):
        if sentence.endswith("stop corrald") and 1 in local.layout.load().node_ids:
            command("node", "remove", "1", local.dir)

    site = LocalSite(LocalCluster(local.layout, local.layout.load(), lambda _: None))
    assert "node 2 is removed" in nodes.Nodes(site, other_operator).remove("2")
    assert local.layout.load().node_ids == (3,)


@pytest.mark.parametrize("local", [["--nodes=3", "--detect=2"]], indirect=True)
def test_a_dead_node_is_removed_only_after_its_fence(local):  # noqa: F811
    by_hand = manual_fencing([1, 2, 3])
    changing.change(local.socket(1), lambda config: replace(config, fence=by_hand), "fence by hand")
    command("node", "kill", "3", local.dir)
    done = command("node", "remove", "3", "--timeout=10", local.dir, check=False)
    assert (done.returncode, local.layout.load().node_ids) == (1, (1, 2, 3))
    assert "corral fence ack 3" in done.stderr
    command("--socket", local.socket(1), "fence", "ack", "3")
    command("node", "remove", "3", local.dir)
    assert local.layout.load().node_ids == (1, 2)


@pytest.mark.rare
def test_the_demo_of_changes():
    done = subprocess.run(
        [*CORRAL, "demo", "--change", "--quick", "--json"], capture_output=True, text=True, timeout=400
    )
    assert done.returncode == 0, done.stderr
    rows = {row["what"]: row["result"] for row in json.loads(done.stdout)["results"]}
    assert re.fullmatch(r"[1-9]\d+ increments, [1-9]\d+ records", rows["acknowledged and found"])
    assert "nodes 2,4 with two_node" in rows["corral node remove 3"]
    assert rows["fsck"].startswith("clean")
