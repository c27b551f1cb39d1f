"""Reports where the time of the tests goes. No report makes a test fail, because the speed of machines differs.

    python -m tests.support.durations FILE      compares the times in FILE with tests/budgets.txt

As a plugin of pytest, it prints the slowest folders and files, and the tests that need the marker `slow`. It appends
the times of all tests to the file that CORRAL_TIMES names, and a line for each failure to that name with `.failed`. The
CPU time of a test includes its fixtures and daemons. The wall times of tests that run side by side are added.
"""

import functools
import os
import re
import sys
from collections import Counter
from pathlib import Path, PurePath

import pytest

from tests.support.cputime import CpuClock

BUDGETS = Path(__file__).parents[1] / "budgets.txt"
FOLDERS, FILES = 10, 20
ERROR_CHARACTERS = 600
QUICK_SECONDS = 0.5  # A test of the engines that needs more CPU time, without its fixtures, is not quick.


class Durations:
    def __init__(self) -> None:
        self._counted = 0.0
        self._has_daemons = True
        self._wall: Counter[str] = Counter()
        self._cpu: Counter[str] = Counter()
        self._not_quick: dict[str, float] = {}
        self._failures: list[str] = []

    @functools.cached_property
    def _clock(self) -> CpuClock:
        """Only a process that runs tests needs a clock."""
        return CpuClock()

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_protocol(self):
        self._counted = self._clock.seconds()
        return (yield)

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self):
        """Adds the CPU time to the report, which a worker sends to the process that prints."""
        report = yield
        before, self._counted = self._counted, self._clock.seconds()
        report.cpu_seconds, report.has_daemons = self._counted - before, self._clock.has_daemons
        return report

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        seconds = getattr(report, "cpu_seconds", 0)  # The report of a crashed worker has none.
        self._has_daemons &= getattr(report, "has_daemons", True)
        self._wall[report.nodeid] += report.duration
        self._cpu[report.nodeid] += seconds
        if report.when == "call" and seconds > QUICK_SECONDS and not {"slow", "processes"} & {*report.keywords}:
            self._not_quick[report.nodeid] = seconds
        if report.failed:
            self._failures.append(f"FAILED {report.nodeid}: {_error(report)}\n")

    def pytest_terminal_summary(self, terminalreporter, config: pytest.Config) -> None:
        if hasattr(config, "workerinput"):
            return
        for kind, place_of, count in (("folders", _folder, FOLDERS), ("files", _file, FILES)):
            terminalreporter.section(f"slowest {kind}{'' if self._has_daemons else ', without their daemons'}")
            wall, cpu = _totals(self._wall, place_of), _totals(self._cpu, place_of)
            for place, seconds in cpu.most_common(count):
                terminalreporter.line(f"{wall[place]:7.1f} s wall {seconds:7.1f} s CPU  {place}")
        if self._not_quick:
            terminalreporter.section(f"tests above {QUICK_SECONDS} s that lack the marker slow")
            for test, seconds in Counter(self._not_quick).most_common():
                terminalreporter.line(f"{seconds:7.1f} s CPU  {test}")
        if path := os.environ.get("CORRAL_TIMES"):
            with open(path, "a") as times:
                times.write("".join(f"{self._cpu[test]:.3f} {wall:.3f} {test}\n" for test, wall in self._wall.items()))
            with open(f"{path}.failed", "a") as failed:
                failed.writelines(self._failures)


def _error(report: pytest.TestReport) -> str:
    """Returns the lines of the tests that have led to a failure, and the beginning of its message."""
    lines = re.findall(r"^(?:tests/\S+/)?(test_\w+\.py:\d+): ", report.longreprtext, re.MULTILINE)
    message = getattr(getattr(report.longrepr, "reprcrash", None), "message", report.longreprtext)
    return " ".join([*lines, *message.split()])[:ERROR_CHARACTERS]


def _file(test: str) -> str:
    return test.partition("::")[0]


def _folder(test: str) -> str:
    return f"{PurePath(_file(test)).parent}/"


def _totals(times, place_of) -> Counter[str]:
    totals: Counter[str] = Counter()
    for test, seconds in times.items():
        totals[place_of(test)] += seconds
    return totals


def budgets(text: str) -> dict[str, int]:
    rows = (line.partition("#")[0].split() for line in text.splitlines())
    return {folder: int(seconds) for seconds, folder in filter(None, rows)}


def compare(times: str, allowed: dict[str, int]) -> list[str]:
    """Returns a line for each folder, with the excesses last. A test counts for the innermost folder with a budget."""
    used: Counter[str] = Counter()
    for seconds, _wall, test in (line.split(" ", 2) for line in times.splitlines()):
        used[max(filter(test.startswith, allowed), key=len, default=_folder(test))] += float(seconds)
    lines = []
    for folder in sorted(used, key=lambda folder: (used[folder] > allowed.get(folder, 0), folder)):
        budget = allowed.get(folder, 0)
        excess = f": {used[folder] - budget:.0f} s OVER ITS BUDGET" if used[folder] > budget else ""
        lines.append(f"{used[folder]:5.0f} s CPU of {budget:4}  {folder}{excess}")
    return lines


if __name__ == "__main__":
    print(*compare(Path(sys.argv[1]).read_text(), budgets(BUDGETS.read_text())), sep="\n")
