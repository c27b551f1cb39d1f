"""The tools that test or describe IP ports leave a cluster with another transport alone."""

from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from corral.config.schema import CommTable
from corral.deploy.firewall import firewall_lines
from corral.deploy.reach import checks
from corral.deploy.reach.machine import Machine
from tests.unit.node.configs import config_of


@pytest.mark.parametrize("transport", ["tcp", "tipc"])
def test_ports_are_probed_and_named_only_for_tcp(monkeypatch, transport):
    config = replace(config_of(1), comm=CommTable(transport))
    monkeypatch.setattr(checks, "machine_problems", lambda *_: ())
    monkeypatch.setattr(Machine, "examine", lambda *_, **__: SimpleNamespace(cluster="", running=False))
    shell = SimpleNamespace(name="new", python="python3", run=lambda *_, **__: '["refused", ""]')
    problems = list(Machine(shell, "/opt").problems(config, 2, (), [1]))
    assert len(problems) == 2 * (transport == "tcp")  # One port is taken, and one is closed.
    assert ("TCP" in firewall_lines(config)[0]) == (transport == "tcp")
