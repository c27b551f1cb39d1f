"""Fence agents of packages: their faults are failed attempts, and their declarations count in the configuration."""

import asyncio
from pathlib import Path

import pytest

from corral.api.fence import KEYED, POWERED
from corral.base.errors import ConfigurationError
from corral.base.ids import NodeIncarnation
from corral.base.time import SECOND
from corral.config.edits import from_document
from corral.config.fence import DeviceUse
from corral.config.providers import FENCE_AGENTS
from corral.config.schema import parse
from corral.config.text import dumps
from corral.config.toml import parse as parse_toml
from corral.fence.events import RunAttempt
from corral.node.fencing.agents import package
from corral.node.fencing.agents.service import FenceAgents
from corral.node.fencing.agents.storage import uses_of
from corral.real.world import RealWorld
from tests.support.packages import install
from tests.support.plants.beside import caught_by

AGENTS = """
import os, time
import msgspec
from corral.api.fence import KEYED, POWERED

class Scripted:
    proof = POWERED

    class Settings(msgspec.Struct):
        plug: int
        off: str = "None"
        status: str = "False"
        password: str = ""

    def __init__(self, settings, names):
        self.settings, self.names = settings, names

    async def off(self, victim):
        print("output is no answer")
        return eval(self.settings.off)

    def status(self, victim):
        return eval(self.settings.status)

    on = off

class Barring(Scripted):
    proof = KEYED

class Undeclared(Scripted):
    proof = True

class Incomplete(Scripted):
    on = None
"""
CONFIG = """\
[cluster]
name = "home"
uuid = "7d0a2f6e-3c41-4b0e-9d3b-6a1f0c5e8b27"
[[node]]
id = 1
name = "alpha"
address = "192.0.2.1:7400"
[fence]
nodes.1.methods = [{ name = "m", devices = ["rack"] }]
[[fence.devices]]
name = "rack"
"""


@pytest.fixture(autouse=True)
def installed(monkeypatch, tmp_path):
    (tmp_path / "scripted_agents.py").write_text(AGENTS)
    names = ("Scripted", "Barring", "Undeclared", "Incomplete", "Absent")
    install(monkeypatch, tmp_path, FENCE_AGENTS, **{name.lower(): f"scripted_agents:{name}" for name in names})


def config_with(agent="scripted", more="", **parameters):
    lines = "".join(f'parameters.{name} = """{value}"""\n' for name, value in ({"plug": 4} | parameters).items())
    return applied(f'{CONFIG}agent = "{agent}"\n{lines}{more}')


def applied(text):
    return from_document(parse_toml(text, "f"), parse(text, "f"))


def with_agents(config, work):
    async def run():
        world, answers = RealWorld("/nonexistent", guest=True), asyncio.Queue()
        agents = FenceAgents(world, config.fence, answers.put_nowait, names={1: "alpha"})
        try:
            return await work(agents, answers)
        finally:
            await agents.close()
            await world.close()

    return asyncio.run(run())


def attempt(config):
    async def work(agents, answers):
        groups = ((DeviceUse("rack"),),)
        agents.handle(
            RunAttempt(
                attempt=1, victim=NodeIncarnation(1, 7), method="m", action="off", groups=groups, timeout_ns=60 * SECOND
            )
        )
        return await answers.get()

    return with_agents(config, work)


def problems(config):
    return with_agents(config, lambda agents, _: agents.registry.examine()).problems


def test_an_agent_gets_the_victim_the_names_and_its_typed_settings():
    right = "(victim, self.names, self.settings.plug) == ((1, 7), {1: 'alpha'}, 4)"
    config = config_with(off=f"None if {right} else 1 / 0")
    assert not problems(config)
    assert attempt(config).ok


@pytest.mark.parametrize(
    ("parameters", "sentence"),
    [
        ({"off": "1 / 0"}, "the fence agent scripted cannot do `off` (ZeroDivisionError: division by zero)"),
        ({"off": "False"}, "`off` has returned a value of the type bool, and not None"),
        ({"off": "exit(0)"}, "(SystemExit: 0)"),
        ({"off": "int(self.settings.password)", "password": "hunter2"}, "with base 10: '***')"),
        ({"status": "True"}, "`status` reports that the node runs"),
        ({"status": "0"}, "`status` has returned a value of the type int"),
        ({"agent": "barring", "status": "None"}, "`status` does not confirm"),
    ],
)
def test_a_fault_is_a_failed_attempt_with_one_sentence(parameters, sentence):
    done = attempt(config_with(**parameters))
    assert not done.ok
    assert sentence in done.text
    assert "\n" not in done.text


def test_an_agent_that_ends_its_process_has_not_fenced():
    done = attempt(config_with(off="os._exit(0)"))
    assert not done.ok
    assert "ended with status 0 during `off`" in done.text


@caught_by("FENCE-28", test_an_agent_that_ends_its_process_has_not_fenced)
def test_plant_a_silent_end_is_a_success(monkeypatch):
    monkeypatch.setattr(package, "_answer_in", lambda completed, subject, action: package.Answer(""))


def test_an_agent_that_blocks_is_killed(tmp_path):
    pid = tmp_path / "pid"
    done = attempt(
        config_with(more="timeout = 3", off=f"print(os.getpid(), file=open('{pid}', 'w')) or time.sleep(99)")
    )
    assert not done.ok
    assert "3 s" in done.text
    if pid.exists():  # A busy machine may not have started it in time.
        state = Path(f"/proc/{int(pid.read_text())}/cmdline")
        assert not state.exists() or not state.read_bytes()


@pytest.mark.parametrize(
    ("agent", "sentence"),
    [("undeclared", "declares no proof"), ("incomplete", "has no method `on`"), ("absent", "cannot be loaded")],
)
def test_the_check_reports_an_agent_that_cannot_work(agent, sentence):
    (problem,) = problems(config_with(agent))
    assert sentence in problem


def test_wrong_parameters_are_refused_with_their_line():
    with pytest.raises(ConfigurationError, match=r"^f:14: \[fence\] node 1, device rack: .*did you mean password"):
        config_with(pasword="x")
    with pytest.raises(ConfigurationError, match=r"^f:13: .*parameters\.plug: expected a whole number"):
        config_with(plug="four")
    with pytest.raises(ConfigurationError, match=r"^f:9: .*parameters\.plug is missing"):
        applied(CONFIG + 'agent = "scripted"')


def test_the_declared_proof_travels_and_counts_in_the_checks():
    assert config_with().fence.proofs_of(1) == {POWERED}
    barring = config_with("barring")
    assert parse(dumps(barring).replace("barring", "not_installed"), "f").fence.proofs_of(1) == {KEYED}
    assert not uses_of(barring.fence, 1), "corral registers no key for it"
    with pytest.raises(ConfigurationError, match="expected keyed or none for barring"):
        config_with("barring", 'proof = "powered"')
    with pytest.raises(ConfigurationError, match="only bars it from the storage"):
        config_with("barring", '[cman]\nprovider = "corosync"')
