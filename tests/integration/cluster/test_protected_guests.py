"""The commands and faults of protected guests, with real libvirt daemons."""

import pytest

from tests.integration.browser import DRIVER
from tests.integration.cluster.with_libvirt import MARKS, play

pytestmark = MARKS


@pytest.mark.skipif(not DRIVER, reason="needs chromium-driver")
def test_commands_and_faults():
    play("tests.integration.protected")


@pytest.mark.rare
def test_snapshots_and_moves():
    play("tests.integration.guest_stories")
