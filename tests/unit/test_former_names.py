"""A module that has moved keeps the name that it had in a release."""

import subprocess
import sys
from importlib import import_module

import pytest

from corral.former import MOVED, present_name


def test_each_former_name_gives_the_present_module():
    names = [f"corral.{package}.{each.partition('=')[0]}" for package, _, modules in MOVED for each in modules.split()]
    for name in (*names, "corral.real.reservations.scsi"):
        assert import_module(name) is sys.modules[present_name(name)]
        assert import_module(name).__name__ == present_name(name)


@pytest.mark.slow
def test_an_earlier_corrald_can_start_a_program_by_its_former_name():
    done = subprocess.run([sys.executable, "-m", "corral.real.keyrequest"], input=b"", capture_output=True, check=True)
    assert b"PRIVATE KEY" in done.stdout
