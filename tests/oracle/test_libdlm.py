"""`lock_libdlm` over Linux's own DLM. Each test boots user-mode Linux for stories of stories.py."""

import compileall
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import pytest

from tests.oracle.boot import Guests, missing
from tests.support.real.usermode import PATH, ROOT, SECONDS, require_guests

pytestmark = pytest.mark.slow


class StoryGuests(Guests):
    memory = "1536M"
    token_ms = 5000

    def __init__(self, shared: Path, story: str, count: int) -> None:
        super().__init__(shared, (), count)
        self.story = story

    def command(self, node: int, network: int | None) -> list[str]:
        disk = self.shared / f"disk.{node}"
        subprocess.run(["mkfs.ext4", "-q", "-O", "^has_journal", disk, "2G"], check=True, env={"PATH": PATH})
        command = [word for word in super().command(node, network) if not word.startswith("PYTHON=")]
        return [*command, f"ubd0={disk}", f"PYTHON={sys.executable}", f"ROOT={ROOT}", f"STORY={self.story}"]


def play(directory: Path, story: str, count: int = 1) -> str:
    """Returns the output of the story on the first guest."""
    if reason := missing():
        pytest.skip(reason)
    compileall.compile_dir(ROOT / "src", quiet=2)  # The guest cannot write there, and would compile in each process.
    with StoryGuests(directory, story, count) as guests, suppress(subprocess.TimeoutExpired):
        guests.processes[0].wait(SECONDS)
    for disk in directory.glob("disk.*"):
        disk.unlink()
    logs = {log.name: log.read_text(errors="replace") for log in sorted(directory.glob("*.log"))}
    ends = "\n".join(f"--- {name}\n{text[-6000 if 'story' in name else -600 :]}" for name, text in logs.items())
    outcome = directory / "outcome.1"
    if not outcome.exists():
        require_guests(directory)
    assert "Call Trace" not in logs["console.1.log"], logs["console.1.log"][-6000:]
    assert outcome.exists(), ends
    assert outcome.read_text() == "done\n", ends
    print(logs["story.1.log"])
    return logs["story.1.log"]


def test_it_passes_the_suite_of_lock_managers_and_killed_waiters_do_not_harm_the_kernel(tmp_path: Path) -> None:
    assert "passed: the_locks_of_a_dead_client_are_released" in play(tmp_path, "suite,waiters")


def test_the_loss_of_a_machine_grants_nothing_before_the_round(tmp_path: Path) -> None:
    play(tmp_path, "machines", 2)


def test_mounts_are_refused_restarted_and_recovered(tmp_path: Path) -> None:
    play(tmp_path, "mounts")


def test_a_mount_reports_that_the_kernel_has_stopped_its_lockspace(tmp_path: Path) -> None:
    play(tmp_path, "stopped")


def test_the_demo_passes(tmp_path: Path) -> None:
    assert "every check passed" in play(tmp_path, "demo")
