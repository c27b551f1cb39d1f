"""Rules for all tests: which may be skipped where, and that each leaves the machine as it was before."""

import functools
import gc
import os
import re
import signal
import tempfile
from contextlib import suppress
from pathlib import Path

import pytest
from hypothesis import settings

import corral
from corral.fuse.mounting import why_not_here
from corral.testing import Lacking
from tests.support import builds, onwheel
from tests.support.durations import Durations
from tests.support.places import PROCESSES
from tests.support.real import forked, mountns, netns

# A shell has the programs that it starts in the background ignore SIGINT, and their children inherit that.
if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)

# The same examples in each run, and no limit of time for one of them: the machine may be busy.
settings.register_profile("corral", derandomize=True, deadline=None)
settings.load_profile("corral")

SKIPS = Path(__file__).parent / "ci-skips.txt"
LOG_LINES = 12

# These tests of installations and restarts must show that each program starts from its files.
REAL_STARTS = (
    "tests/installed/",
    "tests/integration/install/",
    "tests/integration/mounts/test_restarted_mounts.py",
)

# One process runs a whole file of tests with real nodes, so the longest files begin first.
LONGEST = [
    *(f"tests/integration/cluster/test_{name}.py" for name in ("protected_guests", "demo_ha", "guest_drills")),
    "tests/integration/install/test_upgrades.py",
    "tests/integration/install/test_ordinary_guests.py",
    "tests/integration/mounts/test_restarts_under_load.py",
    "tests/integration/install/test_cluster_ssh.py",
    *(f"tests/integration/cluster/test_{name}.py" for name in ("demo", "node_commands", "datastores")),
    "tests/year/test_year.py",
    *(f"tests/released/test_{name}.py" for name in ("upgrade", "upgrade_under_load", "stored", "upgrade_in_place")),
    "tests/integration/mounts/test_killed_restarts.py",
    "tests/integration/cluster/test_certificates.py",
    "tests/integration/install/test_node_ssh.py",
    "tests/integration/install/test_ssh.py",
    "tests/integration/cluster/test_partitions.py",
    "tests/integration/cluster/test_over.py",
    "tests/integration/cluster/test_cluster.py",
    "tests/integration/programs/test_programs.py",
    "tests/integration/programs/test_messages.py",
    "tests/integration/cluster/test_docs.py",
    "tests/integration/cluster/test_stories.py",
    "tests/integration/mounts/test_fuse_posix.py",
]


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--compiled-programs", action="store_true", help="the programs that tests start use the wheel")


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "plant: plants a bug that one test must catch; `make plants` runs it")
    config.addinivalue_line("markers", "rare: has real processes, and takes too long for continuous integration")
    config.addinivalue_line("markers", "wheel: continuous integration runs it only with the wheel; set automatically")
    config.addinivalue_line("markers", "processes: has real processes; this marker is set automatically")
    config.addinivalue_line("markers", "real_starts: each daemon starts in a new Python instead of a fork")
    if config.option.durations is not None:
        config.pluginmanager.register(Durations())


@pytest.fixture(scope="session", autouse=True)
def surroundings_of_programs(pytestconfig: pytest.Config) -> None:
    if pytestconfig.option.compiled_programs:
        os.environ["PYTHONPATH"] = str(builds.installed_wheel())
    mountns.enter_own()
    forked.enable()


def pytest_collection() -> None:
    gc.disable()


@pytest.hookimpl(tryfirst=True)  # The option -m needs the markers.
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    for item in filter(onwheel.is_chosen, items):
        item.add_marker("wheel")
    for item in items:
        if item.nodeid.startswith(PROCESSES):
            item.add_marker("processes")
        if item.nodeid.startswith(REAL_STARTS):
            item.add_marker("real_starts")
    places = {file: place for place, file in enumerate(LONGEST)}
    items.sort(key=lambda item: places.get(item.nodeid.partition("::")[0], len(places)))


def pytest_collection_finish() -> None:
    """The modules and the list of tests stay until the end. A full collection of garbage would need a quarter of a
    second for them, and simulations and planted bugs cause many."""
    gc.collect()
    gc.freeze()
    gc.set_threshold(10_000)
    gc.enable()


def accepted_skips() -> list[re.Pattern[str]]:
    lines = (line.partition("#")[0].strip() for line in SKIPS.read_text().splitlines())
    return [re.compile(line) for line in lines if line]


@functools.cache
def why_no_mounts() -> str:
    return why_not_here(Path(tempfile.gettempdir()))


def pytest_runtest_setup(item: pytest.Item) -> None:
    forked.real_starts = bool(item.get_closest_marker("real_starts"))
    if item.get_closest_marker("root") and os.geteuid() != 0:
        pytest.skip("needs root")
    if item.get_closest_marker("fuse") and (reason := why_no_mounts()):
        pytest.skip(reason)
    if item.get_closest_marker("interpreted") and corral.compiled():
        pytest.skip("changes code that is compiled here")
    if item.get_closest_marker("netns") and (reason := netns.missing()):
        pytest.skip(reason)


def refuse_skip(report: pytest.TestReport | pytest.CollectReport) -> None:
    """With CI=true a skip whose reason is not listed is a failure."""
    if not report.skipped or os.environ.get("CI") != "true" or hasattr(report, "wasxfail"):
        return
    reason = report.longrepr[2] if isinstance(report.longrepr, tuple) else str(report.longrepr)
    if not any(pattern.search(reason) for pattern in accepted_skips()):
        report.outcome = "failed"
        report.longrepr = f"skipped in CI for a reason that tests/ci-skips.txt does not list: {reason}"


def add_logs(item: pytest.Item, report: pytest.TestReport) -> None:
    """Adds the end of each log that a local cluster has written during a failed test. A wider search could enter a
    mount that hangs."""
    base = item.config._tmp_path_factory.getbasetemp()
    for log in sorted(log for root in ("c", "cluster") for log in base.glob(f"*[0-9]/{root}/node*/*log")):
        with suppress(OSError):
            if log.stat().st_mtime >= report.start:
                lines = log.read_text(errors="replace").splitlines()[-LOG_LINES:]
                report.sections.append((f"the end of {log.parent.name}/{log.name}", "\n".join(lines)))


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item, call):
    raised = call.excinfo and call.excinfo.value
    report = yield
    if report.failed and item.get_closest_marker("processes"):
        add_logs(item, report)
    refuse_skip(report)
    if isinstance(raised, Lacking):  # This skip does not depend on the machine, so it is refused on every machine.
        report.outcome = "failed"
        report.longrepr = f"{raised}; leave the check out with `each` of tests/conformance/rigs.py"
    return report


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report():
    """A whole file can be skipped while it is imported."""
    report = yield
    refuse_skip(report)
    return report
