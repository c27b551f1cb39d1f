"""Each World against the same promises."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.conformance.laboratories import RealLaboratory, SimLaboratory
from tests.conformance.world_suite import CHECKS, Check, Laboratory


@pytest.fixture(params=["real", "sim"])
def laboratory(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Laboratory]:
    made = RealLaboratory(tmp_path) if request.param == "real" else SimLaboratory()
    yield made
    made.close()


@pytest.mark.parametrize("check", CHECKS, ids=lambda check: check.__name__)
def test_world(laboratory: Laboratory, check: Check) -> None:
    laboratory.run(check)
