"""Fixtures of several files in this directory."""

from collections.abc import Iterator

import pytest

from tests.integration.lock_programs import Programs


@pytest.fixture
def programs() -> Iterator[Programs]:
    found = Programs()
    yield found
    for program in found.running:
        program.kill()
        program.communicate()
