"""The stories of `corral cman what-if`, its answers, and the examples of its guide page. tests/sim/nodes/test_whatif.py
compares the answers with whole nodes."""

import json
import re
import shlex
from itertools import combinations
from pathlib import Path
from random import Random

import pytest
from click.testing import CliRunner
from msgspec.structs import replace

from corral.base.errors import ClusterError
from corral.cli.main import main
from corral.cman.quorum import first_record
from corral.ipc.votes import VotingRules
from corral.monitor.whatif.forecast import forecasts
from corral.monitor.whatif.story import parse_story
from corral.node.answers.votes import may_fail

NAMES = [(1, "alpha"), (2, "web-1"), (3, "web-2"), (4, "")]
PAGE = Path(__file__).parents[3] / "docs/operate/votes.md"


def rules(*votes, record=None, **fields):
    found = replace(first_record(dict(enumerate(votes, 1)), 1), **(record or {}))
    return VotingRules(record=found, names=[(node, "") for node in found.nodes], **fields)


def after(story, cluster):
    return forecasts(cluster, parse_story(story, cluster.names))[-1]


@pytest.mark.parametrize(
    ("story", "links"),
    [
        ("cut alpha-4", ["14"]),
        ("cut web-1-web-2 4-web-1", ["23", "24"]),
        ("isolate web-2", ["13", "23", "34"]),
        ("split 1 2", ["13", "14", "23", "24"]),
        ("split alpha / 2|3 4", ["12", "13", "14", "23", "24"]),
        (" heal ;", ["12", "13", "14", "23", "24", "34"]),
    ],
)
def test_a_step_names_its_links(story, links):
    (step,) = parse_story(story, NAMES)
    assert sorted("".join(map(str, sorted(link))) for link in step.links) == links


@pytest.mark.parametrize(
    ("story", "words"),
    [
        ("", "1 to 100 steps"),
        ("wait," * 101, "1 to 100 steps"),
        ("kill " + "1 " * 9000, "at most 16384 characters"),
        ("kill 1, explode 2", "explode 2.*expected one of `kill"),
        ("kill", "expected one of"),
        ("wait 3", "expected one of"),
        ("kill 9", "there is no node '9'"),
        ("cut 1-9", "there is no node '9'"),
        ("cut 1-1", "two different nodes"),
        ("cut 1 2", "two different nodes"),
        ("split 1 / 1", "on one side only"),
        ("split 1 /", "each side needs a node"),
        ("kill 1, leave 1", "leave 1.*node 1 is off already"),
        ("start 2", "node 2 runs already"),
    ],
    ids=lambda text: text[:20],
)
def test_a_wrong_story_is_refused_with_its_step(story, words):
    with pytest.raises(ClusterError, match=words):
        after(story, rules(1, 1, 1))


LAST = {"last_man_standing": True}


@pytest.mark.parametrize(
    ("cluster", "story", "go_on", "fenced", "words"),
    [
        (rules(1, 1, 1), "kill 3", [1, 2], [3], "lost without a clean leave"),
        (rules(1, 1, 1), "cut 1-2", [1, 3], [2], "a race decides: nodes 2, 3 may go on instead"),
        (rules(1, 1, 1), "cut 2-3, heal, start 3", [1, 2], [], "joins after a `wait`"),
        (rules(1, 1, 1), "cut 2-3, heal, start 3, wait", [1, 2, 3], [], "3 of 3 votes"),
        (rules(1, 1, 1, witnesses=[3]), "isolate 3", [1, 2], [], "node 3 cannot join"),
        (rules(1, 1, 1), "leave 3", [1, 2], [], "2 of 3 votes"),
        (rules(1, 1, 1), "kill 3, cut 1-2", [], [], "no connected nodes are a quorum"),
        (rules(1, 1, 1), "kill 2 3, start 2", [1, 2], [3], "node 3 is fenced"),
        (rules(1, 1, 1, by_operator=[3]), "kill 3", [1, 2], [3], "corral fence ack 3"),
        (rules(1, 1, 1, returning=[3]), "isolate 3, heal", [1, 2, 3], [], "3 of 3 votes"),
        (rules(1, 1, 1), "isolate 3, start 3", [1, 2], [], "cannot join, because it has no link to nodes 1, 2"),
        (rules(1, 0, 0), "kill 2 3", [1], [2, 3], "1 of 1 votes"),
        (rules(1, 1, 1, 1), "split 1 2", [], [], "2 of 4 votes, and 3 are needed"),
        (rules(1, 1, 1, 1, record={"tie_breaker": (4,)}), "split 1 2", [3, 4], [1, 2], "with the tie breaker, node 4"),
        (rules(1, 1, 1, 1, record=LAST), "kill 4, kill 3", [], [], "2 of 4 votes"),
        (rules(1, 1, 1, 1, record=LAST), "kill 4, wait, kill 3", [1, 2], [3], "2 of 3 votes"),
        (rules(1, 1, 1, 1, record=LAST), "kill 4, wait, start 4", [1, 2, 3, 4], [], "grants the withheld votes"),
        (rules(1, 1, pair=(1, 2)), "cut 1-2", [1], [2], "lower id wins"),
        (rules(1, 1, pair=(1, 2), delays=[(2, 1.0)]), "cut 1-2", [2], [1], "longer `delay`"),
        (rules(1, 1, pair=(1, 2), record={"disk": "lun"}), "cut 1-2", [1], [2], "a race on the deciding disk"),
        (rules(1, 1, pair=(1, 2)), "wait", [1, 2], [], "either may go on alone"),
        (rules(1, 1, pair=(1, 2)), "kill 1 2, start 1", [], [], "waits for the other node"),
        (rules(1, 1, pair=(1, 2), record={"disk": "lun"}), "kill 1 2, start 1", [1], [2], "vote of the other node"),
        (rules(1, 1, pair=(1, 2), record={"disk": "lun"}), "kill 1, kill 2, start 1", [], [], "waits for the other"),
    ],
)
def test_the_answer_has_the_nodes_and_the_reason(cluster, story, go_on, fenced, words):
    forecast = after(story, cluster)
    assert (forecast.go_on, forecast.fenced) == (go_on, fenced)
    assert words in "; ".join(forecast.why)
    assert forecast.certain == ("race" not in words)
    assert sorted(forecast.go_on + forecast.pause + forecast.off) == list(cluster.record.nodes)


def test_the_number_of_nodes_that_may_fail_is_that_of_trying_every_set():
    rng = Random(1)

    def drawn():
        votes = [1, *(rng.randrange(4) for _ in range(5))]
        return rules(*votes, record={"tie_breaker": tuple(rng.sample(range(1, 7), rng.randrange(2)))}).record

    for _ in range(300):
        record = replace(drawn(), next=rng.choice((None, drawn())))
        members = set(rng.sample(range(1, 7), rng.randint(1, 6)))
        safe = [k for k in range(1, 7) if all(record.quorate(members - set(lost)) for lost in combinations(members, k))]
        assert may_fail(record, (), members) == len([k for k in safe if k < len(members)])


def run_block(block):
    """Runs the here-documents and the commands of a block of the page, and returns the output."""
    for name, text in re.findall(r"^cat > (\S+) <<'END'\n(.*?)^END$", block, re.MULTILINE | re.DOTALL):
        Path(name).write_text(text)
    (command,) = re.findall(r"^corral (.*)$", block, re.MULTILINE)
    result = CliRunner().invoke(main, shlex.split(command), catch_exceptions=False)
    assert result.exit_code == 0, result.output
    return result.output


def test_the_examples_of_the_guide_print_what_it_shows(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    examples = re.findall(r"^```sh\n(.*?)^```\n\n```text\n(.*?)^```$", PAGE.read_text(), re.MULTILINE | re.DOTALL)
    assert len(examples) == PAGE.read_text().count("```sh") == 3
    for block, output in examples:
        assert run_block(block) == output
    last = json.loads(run_block("corral cman what-if --json --config sites.toml kill east"))["steps"][-1]
    assert (last["step"], last["go_on"], last["fenced"], last["votes"]["may_fail"]) == ("kill east", [2, 3], [1], 0)
