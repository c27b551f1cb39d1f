"""The judge accepts the work of the programs on a local directory, and notices each loss that is planted there."""

import itertools
import os
import shutil
import subprocess
import sys

import pytest

from tests.year import history, judge, programs
from tests.year.history import ABSENT, LIMIT, TORN, Event, Recorder
from tests.year.programs import BLOCK, USED, Program, content
from tests.year.site import ROOT

STEPS = {"direct": 20, "mapped": 20, "files": 40, "flock": 2, "lockf": 2, "ofd": 2, "quota": 1}


@pytest.fixture(scope="module")
def worked(tmp_path_factory):
    directory = tmp_path_factory.mktemp("worked")
    programs.prepare(directory / "top")
    for name, steps in STEPS.items():
        program = Program(directory / "top", "", Recorder(directory / f"{name}.jsonl"), 0)
        list(itertools.islice(getattr(program, name)(), steps))
    script = ["bash", ROOT / "tests/year/script.sh", directory / "top", directory / "script.jsonl", "0"]
    # The script asks for this file before each step, and its first step makes it.
    (directory / "script.stop").symlink_to("script.source")
    subprocess.run(script, check=True)
    return directory


def rules_broken(worked, tmp_path, plant):
    subprocess.run(["cp", "-a", f"{worked}/.", tmp_path], check=True)
    plant(tmp_path / "top")
    Program(tmp_path / "top", "", Recorder(tmp_path / "reader.jsonl"), 0).read_back()
    return {found.split()[0] for found in judge.violations(history.load(tmp_path))}


def test_the_work_of_the_programs_is_accepted(worked, tmp_path):
    assert rules_broken(worked, tmp_path, lambda top: None) == set()


def overwrite(path, data, offset=0):
    with path.open("r+b") as file:
        file.seek(offset)
        file.write(data)


def first(directory):
    return min(directory.iterdir())


PLANTS = {
    "direct writes are zeros": lambda top: overwrite(top / "direct", bytes(USED * BLOCK)),
    "mapped writes are zeros": lambda top: overwrite(top / "mapped", bytes(USED * BLOCK)),
    "one byte of a block differs": lambda top: overwrite(top / "direct", b"?", BLOCK - 1),
    "a hole has old data": lambda top: overwrite(top / "mapped", content("mapped.0"), BLOCK),
    "a file is missing": lambda top: first(top / "files").unlink(),
    "a file is empty": lambda top: first(top / "files").write_bytes(b""),
    "a file has the content of another": lambda top: shutil.copy(first(top / "copies"), first(top / "files")),
    "the copy of a script is missing": lambda top: first(top / "copies").unlink(),
    "a clone has changed": lambda top: overwrite(first(top / "clones"), b"?", 100 * BLOCK),
    "an attribute is missing": lambda top: os.removexattr(top / "attributes", os.listxattr(top / "attributes")[0]),
    "a counter is one behind": lambda top: overwrite(top / "counters/flock", content("1", 64)),
    "the counter of a script is one behind": lambda top: overwrite(top / "counters/script", content("1", 64)),
}


@pytest.mark.parametrize("name", PLANTS)
def test_a_planted_loss_is_noticed(worked, tmp_path, name):
    assert rules_broken(worked, tmp_path, PLANTS[name]) == {"YEAR-1"}


def story(*lines):
    """Each line has a process, a kind, a key, a value and `since`. Its time is its number."""
    events = [Event(line[0], at, *(*line[1:], *("", "", "", 0)[len(line) - 1 :])) for at, line in enumerate(lines, 1)]
    return [found.split()[0] for found in judge.violations(events)]


WRITTEN = ("a", "write", "k", "old"), ("a", "confirmed")


@pytest.mark.parametrize("value", ["old", "new", TORN])
def test_a_write_that_was_not_confirmed_may_have_any_effect(value):
    failed = *WRITTEN, ("a", "write", "k", "new"), ("site", "ended", "a")
    assert story(*failed, ("b", "read", "k", value, 4.5)) == []


@pytest.mark.parametrize("value", ["old", "new", TORN, ABSENT])
def test_a_planted_write_after_the_end_of_its_process_is_noticed(value):
    failed = *WRITTEN, ("a", "write", "k", "new"), ("site", "ended", "a")
    assert story(*failed, ("b", "write", "k", "b"), ("b", "confirmed"), ("b", "read", "k", value, 6.5)) == ["YEAR-1"]


def test_a_planted_second_holder_is_noticed():
    assert story(("a", "counted", "k", "1"), ("b", "counted", "k", "2"), ("b", "counted", "other", "2")) == []
    assert story(("a", "counted", "k", "1"), ("b", "counted", "k", "1")) == ["YEAR-2"]


def test_a_planted_excess_of_a_quota_is_noticed():
    assert story(("a", "used", "d", str(LIMIT)), ("a", "used", "d", str(LIMIT + BLOCK))) == ["YEAR-3"]


def test_planted_faults_of_jobs_are_noticed():
    put, taken = ("a", "put", "j"), ("b", "taken", "j")
    assert story(put, taken, ("c", "taken", "j", "", 2.5), ("c", "done", "j")) == []
    assert story(put) == ["YEAR-4"]
    assert story(put, taken, ("b", "done", "j"), ("c", "taken", "j", "", 3.5)) == ["YEAR-4"]


def test_a_planted_error_without_a_failure_is_noticed():
    failed = ("site", "failed", "node1-files-7", "EIO", 0.5)
    assert story(failed, ("site", "hurt", "node1", "", 0.7)) == []
    assert story(failed, ("site", "hurt", "node1", "", 1.5)) == ["YEAR-5"]
    assert story(failed, ("site", "hurt", "node1-dlm"), ("site", "hurt", "node11")) == ["YEAR-5"]


@pytest.mark.parametrize("call", ["syncing", "opening"])
def test_a_planted_second_report_of_a_loss_is_noticed(call):
    hurt, error = ("site", "hurt", "node1"), f"error {call} '/mnt/file': Input/output error"
    first, second = (("site", "failed", f"node1-files-{since}", error, since) for since in (1.5, 2.5))
    assert [story(hurt, first), story(first), story(hurt, first, second)] == [[], ["YEAR-5"], ["YEAR-5"]]


def test_the_judge_imports_nothing_of_corral():
    check = "import sys, tests.year.judge; sys.exit(any(name.startswith('corral') for name in sys.modules))"
    subprocess.run([sys.executable, "-c", check], cwd=ROOT, check=True)
