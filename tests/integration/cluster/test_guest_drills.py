"""The worst day and a patch day of protected guests, and the checks of their hosts, with real libvirt daemons."""

import shutil
from pathlib import Path

import pytest

from tests.integration.cluster.with_libvirt import MARKS, play
from tests.support.guests import drill

FIRMWARE = Path("/usr/share/OVMF/OVMF_CODE_4M.fd")

pytestmark = MARKS


@pytest.mark.skipif(not all(map(shutil.which, drill.TOOLS)), reason=f"needs {', '.join(drill.TOOLS)}")
def test_the_drill():
    play(drill.__name__)


@pytest.mark.rare
def test_a_patch_day():
    play("tests.integration.patchday")


@pytest.mark.skipif(not (shutil.which("swtpm_setup") and FIRMWARE.exists()), reason="needs swtpm-tools and ovmf")
def test_the_checks_of_a_host_agree_with_real_starts():
    play("tests.integration.starts", "--net", "--uts")
