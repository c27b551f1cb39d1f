"""The places of the tests of `make test-wheel`. Those that need no run with the sources get the marker `wheel`."""

import pytest

COMPILED = ("client", "comm", "dlm", "files", "fuse", "group", "ipc", "locks", "participant", "port", "real")
SLOW_UNITS = ("tests/unit/comm/", "tests/unit/dlm/", "tests/unit/port/")
# These depend on real time. Their slow tests are chosen only in SLOW_UNITS.
NODES = (
    "tests/integration/monitor/test_explain.py",
    "tests/integration/monitor/test_top.py",
    "tests/integration/files/test_images.py",
    *(f"tests/unit/{name}/" for name in COMPILED),
    *("tests/oracle/test_oracle.py", "tests/conformance/", "tests/year/"),
)
# These only compute.
ENGINES = ("tests/sim/", "tests/unit/gfs/", "tests/scenario/dlm/")
# The simulated hosts of guests run no compiled module, so the wheel would only repeat these tests.
LEFT_OUT = tuple(f"tests/sim/engines/test_{name}" for name in ("guest", "stopped_guests", "unprotect"))


def is_chosen(item: pytest.Item) -> bool:
    """A patch of a compiled constant has no effect, so a test with `monkeypatch` could pass and show nothing."""
    may_patch = item.get_closest_marker("interpreted") or "monkeypatch" in item.fixturenames
    places = ENGINES + (SLOW_UNITS if item.get_closest_marker("slow") else NODES)
    return item.nodeid.startswith(places) and not item.nodeid.startswith(LEFT_OUT) and not may_patch
