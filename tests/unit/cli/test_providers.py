"""`corral providers`, and the options that choose providers."""

import json

import msgspec
import pytest
from click.testing import CliRunner

from corral.api.fence import KILLED
from corral.cli.main import main
from corral.config.fence import BUILT_IN_PROOF
from corral.config.providers import FENCE_AGENTS, LOCK_MANAGERS, MEMBERSHIPS, TRANSPORTS
from corral.config.schema import PROVIDERS, load
from tests.support.packages import install

KINDS = (MEMBERSHIPS, FENCE_AGENTS, TRANSPORTS, LOCK_MANAGERS)


class Own:
    guarantees = "It is ours."
    proof = KILLED

    class Settings(msgspec.Struct):
        port: int
        token: str = ""


@pytest.fixture(autouse=True)
def installed(monkeypatch, tmp_path):
    (tmp_path / "exits.py").write_text("raise SystemExit('no licence')")
    for kind in KINDS:
        install(monkeypatch, tmp_path, kind, own=Own, broken="no_such_module:Own", exits="exits:Own")


def corral(*words):
    return CliRunner().invoke(main, list(map(str, words)))


def test_every_kind_is_listed_and_a_broken_provider_has_its_reason():
    listed = {(each["kind"], each["name"]): each for each in json.loads(corral("providers", "--json").stdout)}
    for kind in KINDS:
        own = listed[kind.noun, "own"]
        assert own["guarantees"].startswith("It is ours.")
        assert own["settings"] == [{"key": "port", "required": True}, {"key": "token", "required": False}]
        assert "No module named 'no_such_module'" in listed[kind.noun, "broken"]["error"]
        assert "no licence" in listed[kind.noun, "exits"]["error"]
    built_in = {key for key, each in listed.items() if each["built_in"] and each["guarantees"]}
    assert built_in == {
        *(("membership", name) for name in PROVIDERS),
        *(("fence agent", name) for name in BUILT_IN_PROOF),
        *((kind.noun, name) for kind in KINDS for name in kind.built_in),
    }
    assert "    It is ours.\n    proof: killed\n    settings: port (required), token\n" in corral("providers").stdout


def test_init_takes_providers_of_packages_with_their_settings(tmp_path):
    chosen = ("init", tmp_path / "home", "--node", "192.0.2.1", "--provider", "own", "--transport", "own")
    assert "cman.settings.port is missing" in corral(*chosen).output
    settings = ("cman.settings.port=1", "comm.settings.port=2", "lockproto.own.port=3")
    done = corral(*chosen, *(f"--set={each}" for each in settings))
    assert done.exit_code == 0, done.output
    config = load(tmp_path / "home" / "cluster.toml")
    assert (config.cman.settings, config.comm.settings) == ({"port": 1}, {"port": 2})
    assert config.lockproto == {"own": {"port": 3}}


@pytest.mark.parametrize("option", ["--over", "--transport", "--lockproto"])
def test_up_refuses_a_provider_that_it_cannot_load_before_it_creates_anything(tmp_path, option):
    for name, sentence in (("absent", "needs a package"), ("broken", "cannot be loaded")):
        done = corral("up", "--dir", tmp_path / "c", option, name)
        assert done.exit_code == 2
        assert sentence in " ".join(done.output.split())
    assert not (tmp_path / "c").exists()
