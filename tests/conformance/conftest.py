from collections.abc import Iterator

import pytest

from tests.conformance import rigs


@pytest.fixture(scope="package")
def corralds(tmp_path_factory: pytest.TempPathFactory) -> Iterator[rigs.Corralds]:
    """One cluster for all suites that leave it as they found it. It ends with this folder, because idle nodes
    also use the processor."""
    with rigs.corralds(tmp_path_factory.mktemp("corralds")) as running:
        yield running
