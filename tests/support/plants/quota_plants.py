"""A planted bug of quotas that several tests use."""

import pytest

from corral.gfs.space.quota.tickets import Ticket


def a_run_is_never_shortened(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Ticket, "shorten", lambda _self, want: want)
