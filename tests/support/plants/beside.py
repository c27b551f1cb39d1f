"""A planted bug that one ordinary test must catch stands beside that test, in its file."""

import gc
import inspect
import warnings
from collections.abc import Callable
from typing import Final

import pytest

from corral.gfs.disk.superblock import MountRefused
from tests.simulator.harness import Failed
from tests.simulator.loop import Escaped
from tests.support.gfs.world import StuckError

Plant = Callable[[pytest.MonkeyPatch], None]
Test = Callable[..., None]
ERRORS: Final = (
    AssertionError,
    Escaped,
    Failed,
    OSError,
    TimeoutError,
    MountRefused,
    StuckError,
    pytest.fail.Exception,
)


def caught_by(invariant: str, check: Test) -> Callable[[Plant], Test]:
    """Turns a function that plants a bug into a test: `check`, which guards `invariant`, must fail with the bug."""

    def decorate(plant: Plant) -> Test:
        @pytest.mark.slow
        @pytest.mark.plant
        @pytest.mark.interpreted
        @pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")  # The bug ends a simulation at any step.
        def test(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
            plant(monkeypatch)
            fixtures = {name: request.getfixturevalue(name) for name in inspect.signature(check).parameters}
            try:
                with monkeypatch.context() as patch:
                    patch.delenv("CI", raising=False)  # with it, pytest prints the whole difference of two disks
                    check(**fixtures)
            except ERRORS:
                pass
            else:
                pytest.fail(f"the test of {invariant} passes with this bug")
            # Objects that a failed test leaves open must not count as an error of the next test.
            with warnings.catch_warnings():
                warnings.simplefilter("ignore", ResourceWarning)
                gc.collect()

        test.plant = plant  # for tests/unit/test_plants.py
        return test

    return decorate
