"""The choice of the guests that start when a datastore comes late. The platforms are stand-ins."""

import json
import sys
from types import SimpleNamespace

import pytest

from corral.deploy.adapters import autostart
from corral.deploy.adapters.shell import Failed
from corral.deploy.steps import boot

BOOT = 1_767_268_800  # 2026-01-01 12:00:00 UTC
OFFLINE = "unable to activate storage 'vms'"


class Host:
    """Implements `Shell`. `answers` has the output or the error of the commands, by some of their words."""

    def __init__(self, monkeypatch, programs, answers):
        monkeypatch.setattr(autostart.shutil, "which", lambda name: name in programs)
        self.answers, self.others = answers, []

    def run(self, script, *, seconds):
        answer = next((answer for words, answer in self.answers.items() if words in script), None)
        if isinstance(answer, Failed):
            raise answer
        self.others += [script] * (answer is None)
        return answer or ""


def test_proxmox_starts_only_guests_whose_starts_have_all_failed(monkeypatch, tmp_path):
    tasks = {
        "100": [("qmstart", OFFLINE), ("qmstart", OFFLINE), ("vzdump", "OK")],
        "101": [("vzstart", OFFLINE)],
        "102": [("qmstart", "WARNINGS: 1")],  # It has run, and has switched itself off.
        "103": [("qmstart", OFFLINE), ("qmstop", "OK")],
        "104": [("qmstart", OFFLINE), ("qmstart", "RUNNING")],
        "105": [("qmstart", OFFLINE), ("qmigrate", "OK")],
        "106": [("qmstart", OFFLINE)],  # The HA manager has it.
        "107": [("qmstart", OFFLINE), ("qmrestore", "OK")],
        "108": [("vzstart", OFFLINE), ("vzrollback", "OK")],
        "109": [("qmstart", "received interrupt")],  # An operator has cancelled the start.
        "110": [("vzstart", "command 'systemctl start pve-container@110' failed: interrupted by signal")],
        "": [("startall", "OK")],
    }
    listed = [{"id": guest, "type": kind, "status": status} for guest in tasks for kind, status in tasks[guest]]
    monkeypatch.setattr(autostart, "HA_RESOURCES", tmp_path / "resources.cfg")
    autostart.HA_RESOURCES.write_text("vm: 106\n\tstate disabled\n")
    host = Host(monkeypatch, ["pvesh"], {f"tasks --source all --since {BOOT} ": json.dumps(listed)})
    assert len(list(autostart.start_again(host, ["/srv/vms"], BOOT))) == 1
    assert host.others == ["exec pvesh create /nodes/localhost/startall --vms 100,101"]


def test_libvirt_goes_on_after_errors_and_leaves_guests_that_have_run(monkeypatch, tmp_path):
    ends = {
        "broken": [("12:00:09", "failed")],
        "my web": [("11:58:00", "shutdown"), ("12:00:09", "failed")],
        "stopped": [("12:00:09", "failed"), ("12:30:00", "destroyed")],
        "untried": [("11:58:00", "failed")],
    }
    monkeypatch.setattr(autostart, "QEMU_LOGS", tmp_path)
    for name, lines in ends.items():
        text = "".join(f"2026-01-01 {at}.123+0000: shutting down, reason={reason}\n" for at, reason in lines)
        (tmp_path / f"{name}.log").write_text(text)
    answers = {"pvesh": "no JSON", "pool-list": Failed("no driver"), "--domain broken": Failed("no disk")}
    host = Host(monkeypatch, ["pvesh", "virsh"], answers | {"--inactive": "\n".join([*ends, "new", "", ""])})
    results = list(autostart.start_again(host, ["/srv/vms"], BOOT))
    assert [isinstance(each, Failed) for each in results] == [True, True, False]
    assert host.others == ["exec virsh --connect qemu:///system start --domain 'my web'"]


def test_a_broken_pool_keeps_no_other_pool_off(monkeypatch, tmp_path):
    monkeypatch.setattr(autostart, "QEMU_LOGS", tmp_path)
    answers = {"pool-list": "a b", "dumpxml": "<path>/srv/vms/x</path>", "--inactive": ""}
    host = Host(monkeypatch, ["virsh"], answers | dict.fromkeys(("start a", "refresh a"), Failed("no directory")))
    (error,) = autostart.start_again(host, ["/srv/vms"], BOOT)
    assert "no directory" in str(error)
    assert [each.split()[-2:] for each in host.others] == [["pool-start", "b"], ["pool-refresh", "b"]]


def test_proxmox_starts_nothing_while_the_guests_of_its_ha_manager_are_not_known(monkeypatch, tmp_path):
    monkeypatch.setattr(autostart, "HA_RESOURCES", tmp_path)
    host = Host(monkeypatch, ["pvesh"], {"tasks": json.dumps([{"id": "100", "type": "qmstart", "status": OFFLINE}])})
    assert [type(each) for each in autostart.start_again(host, ["/srv/vms"], BOOT)] == [Failed]
    assert host.others == []


def test_no_further_guest_is_started_once_the_host_shuts_down(monkeypatch):
    said = []
    monkeypatch.setattr(autostart, "start_again", lambda *_: iter(["first", "second"]))
    monkeypatch.setattr(boot, "_has_job", lambda *_: bool(said))
    monkeypatch.setattr(boot, "time", SimpleNamespace(sleep=lambda seconds: seconds and sys.exit()))
    with pytest.raises(SystemExit):  # systemd ends the unit while it waits.
        boot._start_guests(["/srv/vms"], BOOT, said.append)
    assert said == ["first"]
