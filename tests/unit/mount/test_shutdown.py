"""A mount stays until its users have ended at a shutdown. tests/san reboots real machines."""

import asyncio
import os
import signal
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest
from click.testing import CliRunner

from corral.cli.gfs import commands
from corral.cli.main import main as corral
from corral.corrald import restarting
from corral.localcluster.cluster import LocalCluster
from corral.localcluster.layout import Layout, make
from corral.mount import callers, control, processes
from corral.mount.options import parse
from corral.real import run as running
from corral.real.proc import scopes
from corral.real.world import RealWorld
from tests.support.plants.beside import caught_by

LOGIN = "/user.slice/user-0.slice/session-1.scope"
SERVICE = "/system.slice/backup.service"


def started_with(
    tmp_path: Path, patch: pytest.MonkeyPatch, systemd_run: str, group: str = LOGIN, private: tuple[str, ...] = ()
) -> tuple[list[str], list[str]]:
    """Returns the beginning of a mount's command line and the warnings, if systemd-run is this script. The caller is in
    that cgroup, and has these namespaces of its own."""
    (tmp_path / "cgroup").write_text(f"4:memory:{LOGIN}\n0::{group}\n")
    patch.setattr(scopes, "CGROUP", tmp_path / "cgroup")
    (tmp_path / "systemd-run").write_text(f"#!/bin/sh\n{systemd_run}\n")
    (tmp_path / "systemd-run").chmod(0o755)
    patch.setenv("PATH", str(tmp_path))
    patch.setattr(scopes, "are_available", lambda: True)
    patch.setattr(scopes, "_shares_with_systemd", lambda namespace: namespace not in private)
    enter: list[str] = []
    warnings: list[str] = []
    patch.setattr(control, "start_mount", lambda *_, **named: enter.extend(named["enter"]))
    control.mount_in_background("", tmp_path / "disk", tmp_path, tmp_path / "participants", "", warnings.append)
    return enter[: enter.index("env")], warnings


def test_a_mount_gets_a_scope_from_each_version_of_systemd(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    assert started_with(tmp_path, monkeypatch, "") == ([*scopes.SCOPE, scopes.LITERAL], [])
    older = 'case "$*" in *--expand*) exit 1; esac'
    assert started_with(tmp_path, monkeypatch, older) == ([*scopes.SCOPE], [])


@caught_by("HOST-1", test_a_mount_gets_a_scope_from_each_version_of_systemd)
def test_plant_a_mount_stays_in_its_login(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(scopes, "_is_in_mount_unit", lambda: True)


@pytest.mark.parametrize(
    ("group", "private", "in_background", "in_foreground"),
    [
        (LOGIN, (), True, True),
        (LOGIN, ("mnt",), True, True),
        (LOGIN, ("mnt", "pid"), False, False),
        (SERVICE, (), True, False),
        (SERVICE, ("mnt",), False, False),
        (LOGIN + SERVICE, (), True, False),
    ],
)
def test_no_mount_stays_where_a_suspend_freezes_it(tmp_path, monkeypatch, group, private, in_background, in_foreground):
    enter, _ = started_with(tmp_path, monkeypatch, "", group, private)
    assert bool(enter) == in_background, "HOST-1"
    ran: list[list[str]] = []
    monkeypatch.setattr(os, "execvp", lambda _, argv: ran.append(argv))
    monkeypatch.setattr(commands.mountprocess, "main", lambda *_, **__: None)
    words = ["mount", str(tmp_path / "disk"), str(tmp_path), "--foreground", "-o", str(parse(["noexec"]))]
    done = CliRunner().invoke(corral, ["--socket", "/run/other.sock", "gfs", *words], catch_exceptions=False)
    assert done.exit_code == 0, done.output
    again = [sys.executable, "-P", "-m", "corral.cli.main", "--socket", "/run/other.sock", "gfs", *words]
    assert ran == [[*enter, *again]] * in_foreground, "HOST-1"


@pytest.mark.parametrize("group", [LOGIN, SERVICE])
def test_the_corrald_of_a_local_cluster_leaves_a_login(tmp_path, monkeypatch, group):
    """A mount with unsynced changes waits for its lease, so a frozen corrald holds the sync of a suspend too."""
    enter, _ = started_with(tmp_path, monkeypatch, "", group)
    ran: list[list[str]] = []
    monkeypatch.setattr(processes, "spawn", lambda argv, **_: ran.append(argv))
    layout = Layout(tmp_path / "c")
    LocalCluster(layout, make(layout, 1), control.silent)._spawn(1, layout.node(1))
    assert [argv[: argv.index(sys.executable)] for argv in ran] == [enter if group == LOGIN else []]


def test_a_mount_without_a_scope_starts_with_a_warning(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    enter, (warning,) = started_with(tmp_path, monkeypatch, "echo no bus >&2; exit 1")
    assert not enter
    assert "systemd has made no scope for the mount (no bus)" in warning


def test_further_signals_do_not_cut_the_end_short(tmp_path: Path) -> None:
    async def main(_world: RealWorld) -> str:
        for number in (signal.SIGHUP, signal.SIGTERM, signal.SIGHUP):
            signal.raise_signal(number)
            try:
                await asyncio.sleep(0.05 if cancelled else 30)
            except asyncio.CancelledError:
                cancelled.append(number)
        return "ended"

    cancelled: list[int] = []
    assert running.run(main, state_directory=str(tmp_path), signals=(), once=(signal.SIGTERM, signal.SIGHUP))
    assert cancelled == [signal.SIGHUP]


@caught_by("HOST-2", test_further_signals_do_not_cut_the_end_short)
def test_plant_each_signal_cancels(patch: pytest.MonkeyPatch) -> None:
    right = running._main
    patch.setattr(running, "_main", lambda main, state, certificate, _, once: right(main, state, certificate, once, ()))


OWN = "1 corrald.service stop running\n2 iscsid.service stop waiting\n"
SHUTDOWN = OWN + "3 shutdown.target start waiting\n"
GUEST = "4 guest.service stop running\n"


def looks_at(patch: pytest.MonkeyPatch, *jobs: str) -> int:
    """Returns how many of these lists of jobs corrald reads before it goes on."""
    left = list(jobs)

    async def systemctl(*_: str) -> str:
        return left.pop(0)

    patch.setattr(restarting, "_systemctl", systemctl)
    patch.setattr(restarting, "_unit", lambda: "corrald.service")
    patch.setattr(restarting, "LOOK_SECONDS", 0)
    asyncio.run(restarting.wait_for_other_stops())
    return len(jobs) - len(left)


def test_corrald_stops_last_only_at_a_shutdown(monkeypatch: pytest.MonkeyPatch) -> None:
    assert looks_at(monkeypatch, OWN + GUEST, OWN) == 1
    assert looks_at(monkeypatch, SHUTDOWN + GUEST, SHUTDOWN, SHUTDOWN + GUEST, *[SHUTDOWN] * 3) == 5
    assert looks_at(monkeypatch, *[SHUTDOWN + "5 corrald-b.service stop running\n"] * 3) == 2


@caught_by("HOST-3", test_corrald_stops_last_only_at_a_shutdown)
def test_plant_corrald_waits_for_no_other_unit(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(restarting, "other_stops", lambda _jobs, _unit: [])


@pytest.mark.parametrize(
    ("answers", "age"),
    [
        (["running"], None),
        (["stopping", "9400000000"], 600),
        (["", "", "stopping", "9400000000"], 600),
        (["stopping", "0"], 0),
        (["stopping", ""], 0),
        (["stopping", "1000000"], 0),  # An operator has stopped timers.target long ago.
        ([""] * restarting.SYSTEMCTL_TRIES, None),
    ],
)
def test_the_age_of_a_shutdown(monkeypatch: pytest.MonkeyPatch, answers: list[str], age: int | None) -> None:
    left = list(answers)

    async def systemctl(*_: str) -> str:
        return left.pop(0)

    monkeypatch.setattr(restarting, "_systemctl", systemctl)
    monkeypatch.setattr(restarting, "_unit", lambda: "corrald.service")
    monkeypatch.setattr(restarting, "LOOK_SECONDS", 0)
    monkeypatch.setattr(restarting, "time", SimpleNamespace(monotonic=lambda: 10_000))
    assert (asyncio.run(restarting.age_of_shutdown()), left) == (age, [])


@pytest.mark.parametrize(
    ("passed", "given"),
    [("/dev/mapper/lun", "/dev/disk/by-id/lun"), ("/dev/dm-7", "/dev/disk/by-id/lun"), ("/dev/other", "/dev/other")],
)
def test_a_mount_reports_the_name_that_fstab_has_for_its_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, passed: str, given: str
) -> None:
    links = dict.fromkeys(("/dev/mapper/lun", "/dev/disk/by-id/lun", "/dev/other"), "/dev/dm-7")
    (tmp_path / "fstab").write_text("/dev/disk/by-id/lun /srv corral _netdev 0 0\n")
    monkeypatch.setattr(callers, "FSTAB", tmp_path / "fstab")
    monkeypatch.setattr(os.path, "realpath", lambda path, **_: links.get(path, path))
    assert callers.given_name(passed) == given
