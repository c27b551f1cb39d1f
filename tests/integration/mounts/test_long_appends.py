"""GFS-201 across planned restarts, on the real kernel."""

import pytest

from tests.integration.puppets import Staying
from tests.support.forms import sized

pytestmark = [pytest.mark.fuse, pytest.mark.root, pytest.mark.slow]

RECORD = 1000  # Each byte has a buffer of its own, so the kernel makes four requests of a record.
RESTARTS = sized(1, 5)
UNTIL_END = "while not os.path.exists({!r}): {}"


def test_a_restart_divides_no_append_and_passes_a_call_that_it_holds_back(tmp_path):
    cluster, end = Staying(tmp_path / "c", nodes=2, detect=5), tmp_path / "end"
    try:
        cluster.restore()
        appends = [(node, f"os.writev(f, [b'{node}'] * 1000)") for node in (1, 2)]
        for node, call in (*appends, (1, "os.fchmod(f, 0o644); time.sleep(0.02)")):
            program = cluster.puppet(node)
            program("f = os.open('log', os.O_WRONLY | os.O_CREAT | os.O_APPEND)")
            program.begin(UNTIL_END.format(str(end), call))
        for _ in range(RESTARTS):
            cluster.restart(1)
        end.touch()
        assert [each.result() for each in cluster.puppets] == [None] * 3
        found = (cluster.mount(2) / "log").read_bytes()
        assert all(len(set(found[at : at + RECORD])) == 1 for at in range(0, len(found), RECORD)), "GFS-201"
    finally:
        end.touch()
        cluster.end_puppets()
        cluster.end()
