"""The direct threads."""

import pytest

from tests.unit.fuse.in_c import module_in_c


@pytest.fixture(scope="session")
def threads_in_c(tmp_path_factory):
    return module_in_c("_threads", tmp_path_factory.mktemp("threads")).Threads
