"""`make test-changed` selects the tests that a change can affect, and leaves others out."""

import subprocess
from pathlib import Path

import pytest

from tests.support import changed

RULES = "tests/unit/dlm/test_rules.py"
COHERENCE = "tests/integration/files/test_coherence.py"
SAN = "tests/san/test_san.py"


@pytest.fixture(scope="module")
def uses() -> changed.Uses:
    return changed.Uses()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("change", "selected", "left_out"),
    [
        pytest.param(RULES, RULES, COHERENCE, id="a test"),
        pytest.param("src/corral/dlm/modes.py", RULES, "tests/unit/test_latency.py", id="an import"),
        pytest.param("src/corral/corrald/lockservice.py", COHERENCE, RULES, id="a process of corrald"),
        pytest.param("src/corral/cli/cert.py", "tests/integration/cluster/test_certificates.py", RULES, id="a command"),
        pytest.param("src/corral/cli/guest.py", SAN, "tests/integration/real/test_disk.py", id="an installed command"),
        pytest.param("tests/integration/memfs_server.py", "tests/integration/mounts/test_fuse_posix.py", SAN, id="-m"),
        pytest.param("src/corral/monitor/web/page.js", "tests/unit/monitor/test_web.py", RULES, id="data"),
        pytest.param("src/corral/dlm/removed.py", RULES, "tests/unit/test_latency.py", id="a removed module"),
        pytest.param("tests/integration/conftest.py", COHERENCE, RULES, id="fixtures"),
        pytest.param("docs/internals/format/dlm.md", "tests/unit/test_messages.py", COHERENCE, id="a page"),
        pytest.param("tests/README.md", "tests/unit/test_tidy.py", RULES, id="a page among the tests"),
        pytest.param("Makefile", "tests/unit/test_ci.py", RULES, id="the Makefile"),
    ],
)
def test_a_change_selects_its_users(uses: changed.Uses, change: str, selected: str, left_out: str) -> None:
    chains = uses.affected([change])
    assert (chains[selected][0], chains[selected][-1]) == (selected, change)
    assert (changed.ROOT / left_out).exists()
    assert left_out not in chains


@pytest.mark.slow
@pytest.mark.parametrize("change", changed.EVERY_TEST_READS)
def test_the_settings_of_all_tests_select_all(uses: changed.Uses, change: str) -> None:
    assert len(uses.affected([change])) == len([*(changed.ROOT / "tests").rglob("test_*.py")])


@pytest.mark.slow
def test_a_removed_test_is_not_run(uses: changed.Uses) -> None:
    assert "tests/unit/dlm/test_removed.py" not in uses.affected(["tests/unit/dlm/test_removed.py"])


def test_the_tables_name_what_exists() -> None:
    tables = (changed.EVERY_TEST_READS, *changed.EXERCISED, *changed.EXERCISED.values(), *changed.RUNS)
    assert [path for paths in tables for path in paths if not (changed.ROOT / path).exists()] == []


def test_each_file_runs_once_and_the_given_options_win() -> None:
    commands = changed.commands([SAN, COHERENCE, RULES], ["-n", "0"])
    assert [command[-3:] for command in commands] == [["-n", "0", file] for file in (RULES, COHERENCE, SAN)]


def test_changed_new_renamed_and_committed_files_count(tmp_path: Path) -> None:
    def git(*words: str) -> None:
        settings = ("-c", "user.name=a", "-c", "user.email=a@example.org", "-c", "commit.gpgsign=false")
        subprocess.run(["git", *settings, *words], cwd=tmp_path, check=True, capture_output=True)

    for name in ("kept", "edited", "old name"):
        (tmp_path / name).write_text(name)
    git("init")
    git("add", ".")
    git("commit", "-m", "first")
    git("mv", "old name", "new name")
    git("commit", "-m", "second")
    for name in ("edited", "new"):
        (tmp_path / name).write_text("other")
    assert changed.changed_files("HEAD", tmp_path) == ["edited", "new"]
    assert changed.changed_files("HEAD~", tmp_path) == ["edited", "new", "new name", "old name"]
