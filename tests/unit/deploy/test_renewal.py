"""`corral renew`, and the ends of certificates that corrald reports."""

import shutil
import time

import pytest
from click.testing import CliRunner

from corral.cli.main import main
from corral.deploy import authority
from corral.localcluster.layout import Layout, make
from corral.real.certificate import ends_of, load_certificate

YEAR = 365 * 24 * 3600


def years_left(pki, node):
    return [round((end - time.time()) / YEAR) for end in ends_of(load_certificate(pki, node))]


@pytest.fixture
def layout(tmp_path, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(authority, "NODE_YEARS", 1)
        patch.setattr(authority, "CA_YEARS", 2)
        make(Layout(tmp_path / "c"), 3)
    return Layout(tmp_path / "c")


def test_renewed_certificates_end_later_and_work_together_with_the_old_ones(layout, tmp_path):
    old = shutil.copytree(layout.pki, tmp_path / "old")
    assert years_left(old, 1) == [1, 2]
    assert CliRunner().invoke(main, ["renew", str(layout.root)]).exit_code == 0
    assert years_left(layout.pki, 3) == [10, 20]
    shutil.copy(layout.pki / "node-1.crt", old)
    assert years_left(old, 1) == [10, 2]
    shutil.copy(layout.pki / "ca.crt", old)
    assert years_left(old, 2) == [1, 20]


def test_a_certificate_of_another_authority_is_not_signed(layout, tmp_path):
    make(Layout(tmp_path / "other"), 3)
    shutil.copy(tmp_path / "other/pki/node-3.crt", layout.pki)
    refused = CliRunner().invoke(main, ["renew", str(layout.root)])
    assert (refused.exit_code, "node-3.crt was not signed" in refused.output) == (3, True)
    assert years_left(layout.pki, 1) == [1, 2]
