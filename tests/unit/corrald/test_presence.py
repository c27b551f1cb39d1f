"""Programs that report a membership: their lines, their end, and the examples of the guide."""

import asyncio
import re
import sys
from collections.abc import Callable
from pathlib import Path

import msgspec
import pytest

from corral.api.cman import Presence
from corral.api.fence import manual_fencing
from corral.base.errors import ClusterError
from corral.base.time import SECOND
from corral.cli.setup.providercheck import check
from corral.config.schema import ClusterConfig, CmanTable, NodeConfig
from corral.corrald.presence import NOTHING, ProgramProvider, ReportReader

PAGE = (Path(__file__).parents[3] / "docs/operate/membership.md").read_text()
NODES = tuple(
    NodeConfig(node, f"[::1]:{7400 + node}", name) for node, name in ((1, "alpha"), (2, "beta"), (3, "gamma"))
)


def configured(*program: str) -> ClusterConfig:
    uuid = "00000000-0000-0000-0000-000000000000"
    cman = CmanTable("program", list(program))
    return ClusterConfig("home", uuid, SECOND, 5 * SECOND, NODES, manual_fencing((1, 2, 3)), cman)


def test_members_are_numbers_or_names() -> None:
    reader = ReportReader(configured("x"))
    line = b'{"view": 7, "members": [1, "2", "gamma", "delta", 9], "quorate": true, "states": {"3": "COMINGUP"}}'
    assert reader.read(line) == Presence(frozenset((1, 2, 3)), True, ((3, "COMINGUP"),))
    assert reader.unknown == ("9", "delta")


def test_a_view_that_is_not_newer_is_ignored() -> None:
    reader = ReportReader(configured("x"))
    assert reader.read(b'{"view": 2, "members": [1], "quorate": true}')
    assert reader.read(b'{"view": 1, "members": [], "quorate": false}') is None
    assert reader.read(b'{"view": 2, "members": [1], "quorate": true}') is None
    assert not reader.repeated
    assert reader.read(b'{"view": 2, "members": [], "quorate": false}') is None
    assert reader.repeated


@pytest.mark.parametrize(
    "line",
    [
        b"hello",
        b"[]",
        b"\xff\xfe",
        b'{"view": 1, "members": [1]}',
        b'{"view": -1, "members": [1], "quorate": true}',
        b'{"view": 1, "members": [1.5], "quorate": true}',
        b'{"view": 1, "members": [1], "quorate": "yes"}',
        b'{"view": 1, "members": [1], "quorate": true, "quorum": 2}',
        b'{"view": 1, "members": [' + b"1, " * 40_000 + b'1], "quorate": true}',
    ],
)
def test_a_wrong_line_is_refused_with_a_sentence(line: bytes) -> None:
    with pytest.raises(ClusterError, match=r"not valid|at most"):
        ReportReader(configured("x")).read(line)


def reports(count: int, *program: str) -> tuple[list[Presence], ProgramProvider, list[str]]:
    """The first reports of a program to a corrald, which then ends."""
    found: list[Presence] = []
    log: list[str] = []

    async def run() -> ProgramProvider:
        provider = ProgramProvider(configured(*program), 1, log.append)
        enough = asyncio.Event()

        def report(presence: Presence) -> None:
            found.append(presence)
            if len(found) == count:
                enough.set()

        provider.start(report)
        await asyncio.wait_for(enough.wait(), 30)
        await provider.close()
        return provider

    return found, asyncio.run(run()), log


def test_a_program_that_ends_leaves_this_node_alone_until_it_runs_again() -> None:
    line = '{"view": 1, "members": [1, 2, 3], "quorate": true}'
    found, _, log = reports(3, "sh", "-c", f"echo '{line}'; echo the table is gone >&2; exit 3")
    everyone = Presence(frozenset((1, 2, 3)), True)
    assert found == [everyone, NOTHING, everyone]
    assert log == ["the membership of program is not known: the program ended with status 3 (the table is gone)"]


def test_a_wrong_line_and_a_missing_program_are_named_in_the_status() -> None:
    _, provider, _ = reports(1, "sh", "-c", "echo members; sleep 60")
    assert "the line 'members' is not valid" in provider.trouble
    _, provider, _ = reports(1, "/nonexistent/members")
    assert provider.trouble == "program: /nonexistent/members cannot be started: No such file or directory"


LINE = '{"view": 1, "members": [1, 2], "quorate": true}'
FLOOD = """
view = 0
while True:
    view += 1
    print('{"view": %d, "members": [1, %d], "quorate": true}' % (view, 2 + view % 2))
"""


class MovedLoop(asyncio.SelectorEventLoop):
    """The test moves its clock."""

    ahead = 0.0

    def time(self) -> float:
        return super().time() + self.ahead


def checked(
    *program: str, sentences: int, config: ClusterConfig | None = None, after_each: Callable[[], object] = lambda: None
) -> tuple[str, list[str]]:
    """A check of 60 seconds, which are over as soon as it has shown so many sentences."""
    shown: list[str] = []

    def show(sentence: str) -> None:
        shown.append(sentence)
        after_each()
        if len(shown) == sentences:
            loop.ahead = 60

    with asyncio.Runner(loop_factory=MovedLoop) as runner:
        loop = runner.get_loop()
        assert isinstance(loop, MovedLoop)
        return runner.run(check(config or configured("x"), 1, list(program), 60, show)), shown


def test_a_program_that_floods_corrald_leaves_it_time_for_other_work() -> None:
    found: list[Presence] = []

    async def run() -> int:
        provider = ProgramProvider(configured(sys.executable, "-c", FLOOD), 1, lambda sentence: None)
        provider.start(found.append)
        turns = 0
        while len(found) < 5:
            turns += 1
            await asyncio.sleep(0)
        await provider.close()
        return turns

    assert asyncio.run(run()) > len(found)
    assert len(found) < 100


def test_a_program_has_ended_although_its_child_keeps_the_output_open() -> None:
    found, provider, _ = reports(2, "sh", "-c", f"sleep 60 & echo '{LINE}'; exit 3")
    assert found == [Presence(frozenset((1, 2)), True), NOTHING]
    assert provider.trouble == "program: the program ended with status 3"


def test_a_program_that_closes_its_output_reports_nothing_any_more() -> None:
    found, provider, _ = reports(2, "sh", "-c", f"echo '{LINE}'; exec >&-; sleep 60")
    assert found[1] == NOTHING
    assert provider.trouble == "program: the program has closed its output"


def test_the_check_shows_what_corral_ignores() -> None:
    problem, shown = checked("sh", "-c", f"echo '{LINE}'; echo '{LINE.replace('2', '3')}'; cat", sentences=2)
    assert problem == ""
    assert any("without a higher number in `view`" in sentence for sentence in shown)
    _, shown = checked("sh", "-c", f"echo '{LINE.replace('2', '9')}'; cat", sentences=2)
    assert any("not in cluster.toml" in sentence and "9" in sentence for sentence in shown)


def test_a_first_report_without_this_node_is_no_failure(tmp_path: Path) -> None:
    first, second = LINE.replace("1, 2", ""), LINE.replace("1", "2")
    wait = f"until test -e {tmp_path}/shown; do sleep 0.01; done"
    script = f"echo '{first}'; {wait}; echo '{second}'; cat"
    problem, shown = checked("sh", "-c", script, sentences=2, after_each=(tmp_path / "shown").touch)
    assert shown == ["quorate: no node", "quorate: beta"]
    assert problem == "after 60 s the program has not reported node 1 as present"


def test_a_program_that_does_not_flush_its_output_is_told_so() -> None:
    program = ["sh", "-c", f"printf '%s' '{LINE}'; cat"]
    problem = asyncio.run(check(configured("x"), 1, program, 1, lambda _sentence: None))
    assert problem.endswith("it has written no whole line: does it flush its output?")


def test_a_failure_is_reported_before_the_program_has_ended(tmp_path: Path) -> None:
    alive = tmp_path / "alive"

    async def run() -> bool:
        failed = asyncio.get_running_loop().create_future()
        script = f"trap 'rm {alive}' EXIT; touch {alive}; echo wrong; cat; exit"
        provider = ProgramProvider(configured("sh", "-c", script), 1, lambda sentence: None)
        provider.start(lambda _presence: failed.set_result(alive.exists()))
        seen = await failed
        await provider.close()
        return bool(seen)

    assert asyncio.run(run())
    assert not alive.exists()


def example(language: str, first: str) -> str:
    (found,) = re.findall(rf"^```{language}\n({re.escape(first)}.*?)^```$", PAGE, re.MULTILINE | re.DOTALL)
    assert isinstance(found, str)
    return found


def test_the_static_list_of_the_guide(tmp_path: Path) -> None:
    program = tmp_path / "members"
    program.write_text(example("sh", "#!/bin/sh"))
    found, _, _ = reports(1, "sh", str(program))
    assert found == [Presence(frozenset((1, 2, 3)), True)]


def test_the_node_table_of_the_guide(tmp_path: Path) -> None:
    program, table = tmp_path / "nodetable.py", tmp_path / "table"
    program.write_text(example("python", "# nodetable.py"))
    table.write_text("1 UP\n2 COMINGUP\n3 GOINGDOWN\n")
    command = (sys.executable, str(program), str(table))
    assert checked(*command, sentences=1) == ("", ["quorate: alpha, gamma (1=UP 2=COMINGUP 3=GOINGDOWN)"])
    table.write_text("1 DOWN\n2 UP\n3 UP\n")
    problem, shown = checked(*command, sentences=1)
    assert "has not reported node 1" in problem
    assert shown == ["quorate: beta, gamma (1=DOWN 2=UP 3=UP)"]


def test_a_name_with_a_space_does_not_look_like_another_node(tmp_path: Path) -> None:
    program = tmp_path / "members"
    program.write_text(example("sh", "#!/bin/sh"))
    config = configured("sh", str(program))
    spaced = msgspec.structs.replace(config.nodes[1], name="rack 3 upper")
    config = msgspec.structs.replace(config, nodes=(config.nodes[0], spaced, config.nodes[2]))
    shown = ["quorate: alpha, rack 3 upper, gamma"]
    assert checked("sh", str(program), sentences=1, config=config) == ("", shown)


ONE_BY_ONE = """
view=0
for node in $CORRAL_NODES; do
    view=$((view + 1)) members="${members:+$members,}${node%%=*}"
    echo "{\\"view\\": $view, \\"members\\": [$members], \\"quorate\\": true}"
    sleep 0.1
done
cat > /dev/null
"""


@pytest.mark.parametrize("runs_twice", [True, False])
def test_no_node_is_missing_while_the_program_gets_a_new_list(runs_twice: bool) -> None:
    guard = "" if runs_twice else 'case "$CORRAL_NODES" in *gamma*) exit 1;; esac\n'
    three = configured("sh", "-c", guard + ONE_BY_ONE)
    found: list[Presence] = []
    log: list[str] = []

    async def until(condition: Callable[[], object]) -> None:
        async with asyncio.timeout(30):
            while not condition():  # noqa: ASYNC110
                await asyncio.sleep(0.01)

    async def run() -> None:
        provider = ProgramProvider(msgspec.structs.replace(three, nodes=NODES[:2]), 1, log.append)
        provider.start(found.append)
        try:
            await until(lambda: found and len(found[-1].nodes) == 2)
            found.clear()
            provider.reconfigure(three)
            await until(lambda: log or (found and len(found[-1].nodes) == 3))
        finally:
            await provider.close()

    asyncio.run(run())
    assert all(each.nodes >= {1, 2} for each in found)
    assert ["restart corrald" in line for line in log] == ([] if runs_twice else [True])
