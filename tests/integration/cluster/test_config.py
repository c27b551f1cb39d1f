"""`corral config` on real nodes: its guide page, the editor, secrets, and the file that an operator has edited."""

import json
import re
import shlex
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from corral.localcluster.cluster import LocalCluster
from tests.integration.commands import CORRAL, Local, command
from tests.integration.pages import run_page
from tests.support.forms import sized
from tests.support.real.stories import give_up, until

pytestmark = pytest.mark.slow

PASSWORD = "fence.devices.spare.parameters.password"


@pytest.fixture(scope="module")
def local(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Local]:
    cluster = Local(tmp_path_factory.mktemp("config") / "c")
    command("up", f"--nodes={sized(2, 3)}", "--detect=3", cluster.dir)
    config = cluster.layout.load()
    try:
        yield cluster
    finally:
        LocalCluster(cluster.layout, config, lambda _: None).abandon()


def config(local: Local, *words: str, status: int = 0) -> str:
    done = command("config", *words, local.dir, check=False)
    assert done.returncode == status, done.stderr
    assert "planted" not in done.stdout + done.stderr
    return done.stdout + done.stderr


def failed_checks(local: Local) -> list[dict]:
    """Waits until the nodes have resumed after a change, and have checked their fence agents and their file."""

    def settled() -> dict | None:
        verdict = json.loads(command("--socket", local.socket(2), "health", "--json", check=False).stdout)
        print(verdict)  # shown if the test fails
        return verdict if all(check["code"] == "CONFIG_NOT_APPLIED" for check in verdict["checks"]) else None

    return until(settled, "the end of all other failed checks")["checks"]


def edit_file(local: Local, pattern: str, replacement: str) -> str:
    text, count = re.subn(pattern, replacement, local.layout.config.read_text())
    assert count == 1
    local.layout.config.write_text(text)
    return text


def test_the_guide_page(tmp_path: Path) -> None:
    try:
        printed = run_page("change-settings.md", tmp_path)
    finally:
        give_up(tmp_path / "corral-local")
    assert "detect: 0.5 -> 1.5\nrecover: 2.5 -> 7.5\nversion 1 is in effect\n" in printed
    assert "fence.retry_delay: 3.0 -> 1.0\nversion 5 is in effect\n" in printed


def test_an_edited_file_is_reported_and_kept_until_it_is_applied_or_discarded(local: Local) -> None:
    edited = edit_file(local, r"retry_delay = .*", "retry_delay = 7  # the switch is slow")
    (check,) = failed_checks(local)
    assert (check["code"], check["fields"]["file"]["keys"]) == ("CONFIG_NOT_APPLIED", ["fence.retry_delay"])
    config(local, "set", "fence.concurrent=2")
    assert local.layout.config.read_text() == edited
    assert "may undo the change of fence.concurrent" in config(local, "apply", status=1)
    assert "fence.retry_delay: 1.0 -> 7.0\nversion" in config(local, "apply", "--merge")
    assert (local.layout.load().fence.concurrent, failed_checks(local)) == (2, [])
    assert "# the switch is slow" in local.layout.config.read_text()

    edited = edit_file(local, r"retry_delay", "retry_dealy")
    assert "did you mean retry_delay" in config(local, "apply", status=3)
    (check,) = failed_checks(local)
    command(*shlex.split(check["command"])[1:])
    assert (local.layout.config.with_name("cluster.toml.old").read_text(), failed_checks(local)) == (edited, [])


def test_the_editor_sees_no_secret_and_a_refused_text_is_kept(
    local: Local, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def editor(script: str) -> None:
        monkeypatch.setenv("VISUAL", shlex.join(["sh", "-c", f'cp "$1" {tmp_path}/seen; {script}', "sh"]))

    monkeypatch.setenv("TMPDIR", str(tmp_path))
    config(local, "set", "fence.devices.spare.agent=dummy", f"{PASSWORD}=planted-one")
    assert f'{PASSWORD}: "***" -> "***"' in config(local, "set", f"{PASSWORD}=planted-two")
    other = shlex.join([*CORRAL, "config", "set", "fence.post_fail_delay=1", local.dir])
    editor(f'{other} && sed -i "s/^detect.*/detect = 4/" "$1"')
    config(local, "edit")
    found = local.layout.load()
    assert (found.detect_ns, found.recover_ns, found.fence.post_fail_delay) == (4e9, 20e9, 1)
    assert found.fence.device("spare").parameters == {"password": "planted-two"}
    assert 'password = "***"' in (tmp_path / "seen").read_text()
    assert not list(tmp_path.glob("corral-*"))

    editor("""sed -i 's/^name = "local"/name = "other"/' "$1" """)
    refusal = config(local, "edit", status=1)
    (kept,) = tmp_path.glob("corral-*")
    assert "`name` stays local" in refusal
    assert f"corral config apply {kept}" in refusal
    assert ('name = "other"' in kept.read_text(), kept.stat().st_mode & 0o777) == (True, 0o600)

    assert "***" in config(local, "show", "--json")
    assert json.loads(config(local, "history", "--json"))["history"][-1]["summary"] == "edit: detect"
    config(local, "unset", "fence.devices.spare")
    assert f"needs the secret {PASSWORD}" in config(local, "rollback", status=1)
    assert not [node for node in found.node_ids if "planted" in local.layout.node(node).log.read_text()]


def test_a_script_pipes_a_secret_and_a_file_in(local: Local) -> None:
    def piped(text: str, *words: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run([*CORRAL, "config", *words, local.dir], input=text, capture_output=True, text=True)

    done = piped("pass word\n", "set", "fence.devices.piped.agent=dummy", "fence.devices.piped.parameters.password")
    assert (done.stderr, local.layout.load().fence.device("piped").parameters) == ("", {"password": "pass word"})
    done = piped(config(local, "show").replace('"***"', '"another"'), "apply", "-")
    assert (done.stderr, local.layout.load().fence.device("piped").parameters) == ("", {"password": "another"})


def test_status_asks_the_named_socket_and_not_the_cluster_in_the_current_directory(
    local: Local, tmp_path: Path
) -> None:
    (tmp_path / "corral-local").mkdir()
    (tmp_path / "corral-local" / "cluster.toml").write_text("another cluster")
    done = subprocess.run([*CORRAL, "--socket", local.socket(2), "status", "--json"], cwd=tmp_path, capture_output=True)
    assert json.loads(done.stdout)["node"] == 2


@pytest.mark.root
def test_a_member_without_room_for_its_state_refuses_a_change_and_goes_on(tmp_path: Path) -> None:
    small = Local(tmp_path / "c")
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=512k", "tmpfs", tmp_path], check=True)
    try:
        command("up", "--nodes=1", "--detect=3", small.dir)
        assert re.search(r"node 1: its state directory .* KiB free", config(small, "set", "poll=false", status=1))
        subprocess.run(["mount", "-o", "remount,size=4m", tmp_path], check=True)
        assert "version 1 is in effect" in config(small, "set", "poll=false")
    finally:
        give_up(tmp_path / "c")
        subprocess.run(["umount", "--lazy", tmp_path], check=True)
