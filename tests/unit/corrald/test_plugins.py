"""A membership from an installed package."""

import asyncio
import sys
from pathlib import Path

import pytest

from corral.api.cman import Presence
from corral.base.errors import ConfigurationError
from corral.config.schema import ClusterConfig, parse
from corral.corrald import packagepresence
from corral.corrald.presence import provider_of
from tests.support.plants.beside import caught_by

PACKAGE = """
from corral.api.cman import Presence

class Register:
    trouble = ""

    def __init__(self, config, node, log):
        self.name = config.cman.provider
        self.nodes = frozenset(config.node_ids)

    def start(self, report):
        report(Presence(self.nodes, True))

    async def close(self):
        pass
"""
FAULTY = """
import asyncio
import msgspec
from corral.api.cman import Presence

class Register:
    made = 0

    class Settings(msgspec.Struct):
        fault: str
        token: str = ""

    def __init__(self, config, node, log, settings):
        Register.made += 1
        self.settings = settings
        self.fault = settings.fault if Register.made <= 2 else ""
        self.pass_by("at-init")

    def pass_by(self, place):
        if place == self.fault:
            raise KeyError(self.settings.token)

    @property
    def trouble(self):
        self.pass_by("at-trouble")
        return ""

    def start(self, report):
        self.pass_by("at-start")
        report(Presence("1", True) if self.fault == "at-report" else Presence(frozenset({1, 99}), True))
        self.task = asyncio.create_task(self.run())
        asyncio.get_running_loop().call_soon(self.pass_by, "at-callback")

    async def run(self):
        self.pass_by("at-task")

    def reconfigure(self, config):
        self.pass_by("at-reconfigure")

    async def close(self):
        self.pass_by("at-close")
"""
CONFIG = """
[cluster]
name = "home"
uuid = "7d0a2f6e-3c41-4b0e-9d3b-6a1f0c5e8b27"
[cman]
provider = "register"
[[node]]
id = 1
address = "127.0.0.1:7401"
[fence]
devices = [{ name = "operator", agent = "manual" }]
nodes.1.methods = [{ name = "by-hand", devices = ["operator"] }]
"""


@pytest.fixture
def installed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The files of a package as pip leaves them."""
    described = tmp_path / "my_register-1.0.dist-info"
    described.mkdir()
    (described / "METADATA").write_text("Metadata-Version: 2.1\nName: my-register\nVersion: 1.0\n")
    (described / "entry_points.txt").write_text("[corral.membership]\nregister = my_register:Register\n")
    (tmp_path / "my_register.py").write_text(PACKAGE)
    monkeypatch.syspath_prepend(str(tmp_path))
    monkeypatch.delitem(sys.modules, "my_register", raising=False)
    return tmp_path


PRESENT = Presence(frozenset({1}), True)


def provided(config: ClusterConfig) -> tuple[list[Presence], list[str], set[str]]:
    """Returns the reports, the log and the troubles of a provider that has run for a while."""
    reports, logged, troubles = [], [], set()

    async def run():
        provider = provider_of(config, 1, logged.append)
        assert provider.name == "register"
        provider.start(reports.append)
        for _ in range(60):
            await asyncio.sleep(0)
            troubles.add(provider.trouble)
            provider.reconfigure(config)
        await provider.close()
        assert asyncio.get_running_loop().get_exception_handler() is None

    asyncio.run(run())
    return reports, logged, troubles - {""}


def faulty(installed: Path, monkeypatch: pytest.MonkeyPatch, place: str) -> ClusterConfig:
    """The first two providers have a fault at this place."""
    monkeypatch.setattr(packagepresence, "PAUSE_SECONDS", 0)
    (installed / "my_register.py").write_text(FAULTY)
    return parse(CONFIG + f'[cman.settings]\nfault = "at-{place}"\ntoken = "hunter2"', "cluster.toml")


@pytest.mark.parametrize("place", ["init", "start", "report", "trouble", "callback", "reconfigure"])
def test_a_fault_is_one_sentence_and_a_new_provider_follows(installed, monkeypatch, place) -> None:
    reports, logged, troubles = provided(faulty(installed, monkeypatch, place))
    assert reports[-2:] == [packagepresence.NOTHING, PRESENT]
    (sentence,) = set(logged)
    assert sentence.startswith("the membership register cannot ")
    assert sentence.endswith("(KeyError: '***')") or place == "report"
    assert troubles == {sentence.replace(" cannot", ", which cannot")}


def test_a_task_that_dies_leaves_no_outdated_membership(installed, monkeypatch) -> None:
    reports, logged, _ = provided(faulty(installed, monkeypatch, "task"))
    assert reports == [PRESENT, packagepresence.NOTHING] * 2 + [PRESENT]
    assert set(logged) == {"the membership register cannot go on (KeyError: '***')"}


@caught_by("CMAN-22", test_a_task_that_dies_leaves_no_outdated_membership)
def test_plant_the_tasks_of_a_provider_are_not_watched(monkeypatch) -> None:
    monkeypatch.setattr(packagepresence.PackageProvider, "_task_ended", lambda self, failed, task: task.exception())


def test_a_fault_at_the_end_is_logged(installed, monkeypatch) -> None:
    _, logged, _ = provided(faulty(installed, monkeypatch, "close"))
    assert logged == ["the membership register cannot close (KeyError: '***')"]


@pytest.mark.usefixtures("installed")
def test_a_package_with_three_arguments_provides_the_membership() -> None:
    assert provided(parse(CONFIG, "cluster.toml")) == ([PRESENT], [], set())


def test_an_unknown_name_is_refused_with_the_known_ones() -> None:
    with pytest.raises(ConfigurationError, match=r"cman\.provider: expected `native`, `corosync`"):
        parse(CONFIG, "cluster.toml")


def test_a_package_that_cannot_be_loaded_is_named(installed: Path) -> None:
    (installed / "my_register.py").write_text("import missing_library")
    with pytest.raises(
        ConfigurationError, match=r"register cannot be loaded from my_register:Register \(ModuleNotFound"
    ):
        provider_of(parse(CONFIG, "cluster.toml", for_node=False), 1, print)
