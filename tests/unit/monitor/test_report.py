"""A bug report has no secrets, and holds what this machine has when corrald is down."""

import asyncio
import json
import os
import threading
from urllib.parse import quote

import pytest
from click.testing import CliRunner

from corral.base.errors import ClusterError
from corral.cli.main import main
from corral.config.redaction import Redactor, secrets_in
from corral.config.schema import parse
from corral.corrald import records
from corral.node.answers.report import ReportAnswers
from tests.support.reports import unpacked

SECRETS = ("hunter-one", "hunter-two", "hunter-three", "hunter-four", "hunter-five")
CONFIG = """
node = [{ id = 1, address = "127.0.0.1:7400" }]
[cluster]
name = "home"
uuid = "7d0a2f6e-3c41-4b0e-9d3b-6a1f0c5e8b27"
[cman]
provider = "program"
program = ["/usr/local/bin/members", "--auth=hunter-five"]
[[fence.devices]]
name = "pdu"
agent = "fence_apc"
parameters = { ipport = "623", password = "hunter-one", unusual = "hunter-two", ip = "me:hunter-three@pdu" }
[[fence.nodes.1.methods]]
name = "power"
devices = [{ device = "pdu", parameters = { plug = "17", other = "hunter-four", cipher = "3" } }]
"""


@pytest.fixture
def machine(tmp_path, monkeypatch):
    """A machine without corrald, whose journalctl prints its first argument and a password."""
    (tmp_path / "cluster.toml").write_text(CONFIG)
    (tmp_path / "journalctl").write_text('#!/bin/sh\necho "$1 has hunter-one"\n')
    (tmp_path / "journalctl").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.chdir(tmp_path)
    return tmp_path


def report(*more):
    arguments = ["--socket", "none.sock", "report", "--config=cluster.toml", "--state=.", "-o", "r.tar.gz", *more]
    return CliRunner().invoke(main, arguments)


def test_without_corrald_the_report_has_the_files_of_this_machine_without_secrets(machine):
    (machine / "mount-srv.log").write_text(f"refused {' '.join(SECRETS)} \x1b[31m\nhttp://h/?token={'hunter' * 6}\n")
    (machine / "node.key").write_text("hunter-key")
    (machine / "mount-link.log").symlink_to("node.key")
    os.mkfifo(machine / "mount-pipe.log")
    done = report()
    assert done.exit_code == 0, done.output
    assert "paths, host names" in done.output
    assert "run `corral report` on one of them" in done.output
    assert (machine / "r.tar.gz").stat().st_mode & 0o777 == 0o600
    files = unpacked(machine / "r.tar.gz")
    everything = "".join(files.values())
    assert "hunter" not in everything
    assert "\x1b" not in everything
    assert "refused *** *** *** *** ***" in everything
    assert "--unit=corrald.service has ***" in everything
    assert "mount-pipe.log: it is not a regular file" in files["summary.txt"]
    assert json.loads(files["verdict.json"])["status"] == "unknown"
    fence = parse(files["this-machine/cluster.toml"], "the report").fence
    hidden = dict.fromkeys(("password", "unusual", "ip", "other", "cipher"), "***")
    assert fence.parameters_of(fence.nodes[1].methods[0].uses[0]) == {"ipport": "623", "plug": "17"} | hidden


def test_logs_are_left_out_when_the_secrets_are_not_known(machine):
    (machine / "cluster.toml").write_text(CONFIG.replace('"hunter-one"', "hunter-one"))
    (machine / "mount-srv.log").write_text("hunter-one\n")
    assert "the logs are left out" in report().output
    files = unpacked(machine / "r.tar.gz")
    assert "hunter" not in "".join(files.values())
    assert "this-machine/software.json" in files


def test_logs_are_bounded_and_not_cut_within_a_secret(machine):
    for number in range(records.FILES_MAX + 2):
        (machine / f"mount-{number}.log").write_text("hunter-one\n" + "x" * (records.LOG_BYTES - 8) + "\n")
    *logs, left = records.read_records(parse(CONFIG, ""), "none.sock", machine, journal=False).logs
    assert [set(log.text) for log in logs] == [{"x", "\n"}] * records.FILES_MAX
    assert left.error == "2 older logs of mounts are left out"


def test_no_file_is_replaced(machine):
    (machine / "r.tar.gz").symlink_to("elsewhere")
    for refused in (report(), report("-o", "cluster.toml"), report("-o", "missing/r.tar.gz")):
        assert refused.exit_code == 1
        assert "name another file with --output" in refused.output
    assert (machine / "cluster.toml").read_text() == CONFIG
    assert not (machine / "elsewhere").exists()
    assert "there is no cluster in" in report("--dir=missing").output


def test_a_disk_that_hangs_costs_corrald_one_reading(machine, monkeypatch):
    readings, released = [], threading.Event()
    monkeypatch.setattr(records, "READ_S", 0.01)
    monkeypatch.setattr(records, "read_records", lambda *_, **__: (readings.append(1), released.wait(60)))

    async def story():
        reader = records.RecordReader("none.sock", machine)
        for _ in range(3):
            with pytest.raises(ClusterError, match="were not read within"):
                await reader(parse(CONFIG, ""))
        released.set()
        await reader._workers.wait_idle()

    asyncio.run(story())
    assert readings == [1]


def ask(answer, **arguments):
    return asyncio.run(ReportAnswers(parse(CONFIG, ""), answer, None).redacted(arguments))


def test_a_node_removes_its_secrets_from_answers_and_errors():
    async def answer(what, _arguments):
        if what == "timing":
            raise ClusterError("bad hunter-two")
        return [{"text": "login hunter-one", "lock": b"\xff hunter-four", "member": "3.1"}]

    assert ask(answer, question="history") == [{"text": "login ***", "lock": b"\xff ***", "member": "3.1"}]
    with pytest.raises(ClusterError, match=r"bad \*\*\*"):
        ask(answer, question="timing")


@pytest.mark.parametrize("question", ["leave", "fence.node", "fence.check", "nodes.ask", "report.ask", 1, None])
def test_a_report_asks_only_questions_that_are_passed_on(question):
    with pytest.raises(ClusterError):
        ask(None, question=question)


def test_escaped_and_short_secrets_are_removed_and_ordinary_words_stay():
    secret = 'pä"s\\\tw'
    redactor = Redactor(secrets_in({"a": secret, "b": "ab", "c": "on", "d": "", "plug": "seven"}))
    for form in (secret, json.dumps(secret)[1:-1], repr(secret)[1:-1], repr(secret.encode())[2:-1], quote(secret)):
        assert redactor.text(f"<{form}>") == "<***>"
    assert redactor.text("ab is about plug seven, which is on") == "*** is about plug seven, which is on"
