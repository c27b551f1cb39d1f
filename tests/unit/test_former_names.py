"""A module that has moved keeps the name that it had in a release."""

import json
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


def test_a_module_of_a_divided_package_can_be_imported_from_it():
    from corral.guests.snapshots import pause, subject

    assert (pause.__name__, subject.__name__) == ("corral.guests.adapters.pause", "corral.snapshots.subject")


@pytest.mark.slow
def test_an_earlier_service_can_start_a_transfer(tmp_path):
    order = json.dumps({"uuid": "g", "target": str(tmp_path), "bandwidth": 0, "mounts": {}})
    done = subprocess.check_output([sys.executable, "-P", "-m", "corral.guests.replicas.job", order], input=b"")
    assert "it has no snapshot" in json.loads(done)["error"]


@pytest.mark.slow
def test_an_earlier_corrald_can_start_a_program_by_its_former_name():
    done = subprocess.run([sys.executable, "-m", "corral.real.keyrequest"], input=b"", capture_output=True, check=True)
    assert b"PRIVATE KEY" in done.stdout
