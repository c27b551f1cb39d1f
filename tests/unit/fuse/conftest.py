"""The two forms of the direct loop's system calls, and the direct threads."""

import pytest

from corral.fuse.direct import transfers
from tests.unit.fuse.in_c import module_in_c


@pytest.fixture(scope="session")
def calls_in_c(tmp_path_factory):
    return module_in_c("_transfers", tmp_path_factory.mktemp("transfers")).Transfers


@pytest.fixture(scope="session")
def threads_in_c(tmp_path_factory):
    return module_in_c("_threads", tmp_path_factory.mktemp("threads")).Threads


@pytest.fixture(params=["Python", "C"])
def calls(request):
    return transfers.Transfers if request.param == "Python" else request.getfixturevalue("calls_in_c")
