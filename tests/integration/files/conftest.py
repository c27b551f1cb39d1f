from collections.abc import Iterator

import pytest

from tests.support.real.stories import Mounted


@pytest.fixture(scope="module")
def mounted(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Mounted]:
    """Two nodes with mounts, of which none fails. A file that needs another cluster replaces this fixture."""
    found = Mounted(tmp_path_factory.mktemp("cluster") / "c", nodes=2, detect=5)
    try:
        found.restore()
        yield found
    finally:
        found.end()
