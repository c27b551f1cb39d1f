"""A local cluster that serves the tests of a file in turn, because its start costs more than most tests."""

from collections.abc import Iterator

import pytest

from corral.mount import processes
from tests.integration.commands import Local, command
from tests.support.forms import LONG
from tests.support.real.stories import give_up


class Clusters:
    """Keeps at most one cluster running. In the long form, each test gets a new one."""

    def __init__(self, directories: pytest.TempPathFactory) -> None:
        self._directories = directories
        self._local: Local | None = None
        self._made_as: object = None

    def up(self, *options: str) -> Local:
        """Starts the missing processes of the last cluster if it has these options, and if no test has changed its
        nodes, its fencing or its datastores. Otherwise it makes a new cluster."""
        if LONG or self._made_as is None or self._made_as != self._shape(options):
            self.end()
            self._local = Local(self._directories.mktemp("local") / "c")
        is_reused, self._made_as = self._made_as is not None, None
        done = command("up", *options, self._local.dir)
        if is_reused and "started corrald" in done.stdout + done.stderr:
            self._local.wait_votes()
        self._made_as = self._shape(options)
        return self._local

    def _shape(self, options: tuple[str, ...]) -> object:
        config = self._local.layout.load()
        return options, config.nodes, config.fence, config.datastores

    def end(self) -> None:
        ended, self._local, self._made_as = self._local, None, None
        if ended is not None:
            give_up(ended.directory)
            for node in ended.layout.node_directories():
                assert not processes.read_participants(ended.layout.node(node).participants)


@pytest.fixture(scope="module")
def clusters(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Clusters]:
    made = Clusters(tmp_path_factory)
    yield made
    made.end()


@pytest.fixture
def local(clusters: Clusters, request: pytest.FixtureRequest) -> Iterator[Local]:
    """`up` replaces the options of `corral up`. The cluster of a failed test serves no other."""
    failed = request.session.testsfailed
    yield clusters.up(*getattr(request, "param", ["--nodes=3", "--detect=1.5"]))
    if request.session.testsfailed > failed:
        clusters.end()


def up(*options: str) -> pytest.MarkDecorator:
    return pytest.mark.parametrize("local", [options], indirect=True)
