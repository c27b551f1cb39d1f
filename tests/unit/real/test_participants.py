"""The list of participants after a corrald that has run for a long time."""

import fcntl
from pathlib import Path

from corral.base.world import ProcessId
from corral.real.proc.participants import surviving_participants


def test_a_participant_after_many_others_is_listed(tmp_path: Path) -> None:
    boot = "c0ffee00-1111-2222-3333-444455556666"
    path = tmp_path / "participants"
    left = f"\n-{1000} {1 << 40} {boot}\n"
    path.write_text(left * 80_000 + f"\n 77 5 {boot}\n")
    with path.open() as held:
        fcntl.flock(held, fcntl.LOCK_SH)
        assert surviving_participants(str(path), boot) == [ProcessId(77, 5, boot)]
