"""Lock managers: one suite for the cluster of one process and for real corralds."""

import pytest

from corral.testing import Check, dlm
from corral.testing.suite import Maker
from tests.conformance.rigs import OneProcess, each


@each(dlm.CHECKS, lacks={dlm.CRASH})
def test_in_one_process(check: Check) -> None:
    check.run(OneProcess())


@each(dlm.CHECKS)
def test_with_corralds(check: Check, corralds: Maker) -> None:
    check.run(corralds)


@pytest.mark.slow
def test_a_planted_bug_is_caught() -> None:
    """Each client has lockspaces of its own, so their locks never conflict."""
    with pytest.raises(AssertionError, match="EX beside CR is granted"):
        Check(dlm.modes_are_granted_together_as_the_table_says).run(lambda node: OneProcess()(node))
