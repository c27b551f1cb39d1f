"""The short form of `make test-direct`, and the proof that its checker finds something."""

import os

import pytest

from tests.integration.direct import plants
from tests.integration.direct.guest import CLUSTERS, PLAIN, WILD
from tests.integration.direct.model import SECTOR, History, Violation, now, stamped
from tests.integration.direct.rounds import NODES, site_in
from tests.integration.fuse_support import ROOT_DIRECTORY

pytestmark = [pytest.mark.fuse, pytest.mark.root, pytest.mark.slow]

PLANTING = f"import builtins, {plants.__name__} as plants; plants.a_remap_is_committed_without_a_flush(builtins)"


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with site_in(tmp_path_factory.mktemp("direct"), seed=1) as found:
        yield found


def test_the_model_refuses_old_foreign_and_mixed_sectors():
    old, new = stamped(0, 2 * SECTOR), stamped(0, 2 * SECTOR)
    history, before = History("image", old), now()
    for offset in (0, SECTOR):
        write = history.begin(offset, new[offset:][:SECTOR])
        write.ended = now()
    history.check_clone(new[:SECTOR] + old[SECTOR:], before, now())
    with pytest.raises(Violation, match="several moments"):
        history.check_clone(old[:SECTOR] + new[SECTOR:], before, now())
    for wrong in (old, new[SECTOR:], stamped(0, SECTOR), bytes(SECTOR)):
        with pytest.raises(Violation, match="a read shows"):
            history.check_read(0, wrong, now(), now())
    history.check_crash(old, now())
    history.flushed(now(), now())
    with pytest.raises(Violation, match="a crash shows"):
        history.check_crash(old, now())


def test_no_flush_is_lost_and_no_sector_is_foreign(site):
    site.play((PLAIN, PLAIN), "none", requests=40, cuts=(3, 0))
    site.play((CLUSTERS, WILD), "full", requests=40, cuts=(0, 1))
    site.play((WILD, CLUSTERS), "kill", requests=40, cuts=(1, 1))
    assert all(site.totals[each] for each in ("clones", "failed requests", "new mounts", "parked"))
    assert site.totals["aimed crashes"] + site.totals["other crashes"]


@pytest.mark.plant
@pytest.mark.interpreted
def test_plant_a_remap_is_committed_without_a_flush(site, tmp_path, monkeypatch):
    """This test of GFS-141 comes last, because the mounts keep the bug."""
    (tmp_path / "sitecustomize.py").write_text(PLANTING)
    monkeypatch.setenv("PYTHONPATH", f"{tmp_path}{os.pathsep}{ROOT_DIRECTORY}")  # The mounts run from the sources.
    for node in NODES:
        site.cluster.mounts.unmount(node)
        site.cluster.mounts.mount(node)
    with pytest.raises(Violation, match="a crash shows") as caught:  # noqa: PT012
        for _ in range(40):
            site.play((PLAIN, PLAIN), "none", requests=40, cuts=(4, 0))
    print(caught.value, site.totals)
