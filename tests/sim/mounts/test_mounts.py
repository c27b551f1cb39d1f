"""Three nodes, three mounts, applications that make system calls through the kernel's caches."""

from functools import partial

import pytest

from corral.gfs.cache.kernel import caches as kernelcaches
from corral.gfs.cache.kernel.sweep import Sweep
from corral.gfs.cache.kernel.view import KernelView
from corral.gfs.cache.kernel.waits import KernelWaits
from tests.simulator import harness
from tests.simulator.kernel import QueuingKernel, SimKernel
from tests.support.forms import LONG, sized
from tests.support.mounts import crowds, fullmappings, mappings, mounts, names, unseen, views
from tests.support.plants.beside import caught_by


def calm(kind: type[mounts.MountCluster]) -> harness.Body:
    return partial(mounts.shared, faults=False, quiet_seconds=8, kind=kind, brief=not LONG)


@pytest.mark.slow
def test_a_calm_cluster_keeps_every_acknowledged_byte() -> None:
    outcome = harness.run(6, calm(mounts.MountCluster))  # The mounts of this seed discard.
    assert outcome.result["operations"] > 200
    assert outcome.result["mounts"] == 3


@pytest.mark.slow
@pytest.mark.interpreted
def test_no_mapped_write_is_lost_on_a_full_disk() -> None:
    counts = harness.run(3, fullmappings.calm_full_mappings).result["counts"]  # Its kernels precede Linux 6.16.
    assert counts["SIGBUS"]
    assert counts["draws"]


@pytest.mark.slow
@pytest.mark.interpreted
def test_before_linux_6_16_no_mapped_page_comes_too_late(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(mounts, "SimKernel", partial(SimKernel, waits_for_writes=False))
    assert harness.run(3, mappings.calm_mappings).result["operations"] > 30


@caught_by("GFS-200", test_before_linux_6_16_no_mapped_page_comes_too_late)
def test_plant_the_kernel_is_not_asked_for_copies(patch: pytest.MonkeyPatch) -> None:
    async def not_asked(*_):
        return False

    patch.setattr(KernelWaits, "copies", not_asked)


@pytest.mark.slow
@pytest.mark.interpreted
def test_no_other_node_divides_an_append_of_several_requests(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(mounts, "SimKernel", partial(SimKernel, request_max=unseen.PIECE))
    assert harness.run(1, unseen.calm_records).result["operations"] > 30


@caught_by("GFS-201", test_no_other_node_divides_an_append_of_several_requests)
def test_plant_each_request_is_taken_for_a_whole_call(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(KernelView, "request_served", lambda *_, **__: None)


@pytest.mark.slow
@pytest.mark.interpreted
def test_an_asynchronous_append_replaces_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(mounts, "SimKernel", partial(QueuingKernel, request_max=unseen.PIECE))
    assert harness.run(2, unseen.calm_queued).result["operations"] > 30


@caught_by("GFS-202", test_an_asynchronous_append_replaces_nothing)
def test_plant_no_write_shows_a_sign(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(KernelView, "signs_of_append", lambda *_: 0)


@pytest.mark.slow
def test_a_file_does_not_change_under_a_lease() -> None:
    assert harness.run(1, unseen.calm_leases).result["operations"] > 30


@caught_by("GFS-203", test_a_file_does_not_change_under_a_lease)
def test_plant_only_write_leases_are_broken(patch: pytest.MonkeyPatch) -> None:
    right = SimKernel.break_leases
    patch.setattr(SimKernel, "break_leases", lambda self, ino, **_: right(self, ino, for_writer=False))


@pytest.mark.slow
def test_a_read_under_a_lock_ends_where_the_file_does() -> None:
    outcome = harness.run(7, mounts.calm_lines)
    assert outcome.result["operations"] > 200


@pytest.mark.slow
def test_a_read_without_a_lock_returns_only_what_was_written() -> None:
    outcome = harness.run(2, calm(mounts.PollCluster))
    assert outcome.result["operations"] > 150


@pytest.mark.slow
def test_a_path_leads_to_the_directory_that_has_the_name_now() -> None:
    outcome = harness.run(1, calm(names.SiteCluster))
    assert outcome.result["operations"] > 200


@pytest.mark.slow
def test_a_record_is_read_whole_beside_a_write_that_extends_the_file() -> None:
    assert harness.run(1, views.calm_stripes).result["operations"] > 20


@pytest.mark.slow
def test_a_cleared_range_reads_as_zeros_and_leaves_the_records_in_its_pages() -> None:
    assert harness.run(3, views.calm_holes).result["operations"] > 10


@pytest.mark.slow
def test_a_call_by_path_gets_no_error_from_a_tree_that_is_rebuilt() -> None:
    assert harness.run(1, views.calm_trees).result["operations"] > 100


@pytest.mark.slow
def test_record_locks_exclude_processes_of_all_nodes() -> None:
    outcome = harness.run(1, calm(mounts.RecordCluster))
    assert outcome.result["operations"] > 200


@pytest.mark.slow
def test_a_writer_gets_a_file_that_many_threads_keep_reading() -> None:
    assert harness.run(1, crowds.calm_crowds).result["writes"] > 15


@pytest.mark.slow
@pytest.mark.interpreted
@pytest.mark.parametrize("seed", sized([1], [1, 2]))
@pytest.mark.parametrize(
    "body",
    [
        calm(mounts.MountCluster),
        mounts.calm_lines,
        calm(mounts.PollCluster),
        views.calm_stripes,
        crowds.calm_crowds,
    ],
    ids=["calm", "calm_lines", "calm_polls", "calm_stripes", "calm_crowds"],
)
def test_no_page_is_stale_if_every_hand_over_is_a_sweep(body, seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(kernelcaches, "PASSES_MAX", 0)
    assert harness.run(seed, body).result["operations"] > 20


def never_sweep(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(kernelcaches, "PASSES_MAX", 1 << 30)
    patch.setattr(kernelcaches, "SWEPT_SIZE", 1 << 60)


def sweep_holds_nothing(patch: pytest.MonkeyPatch) -> None:
    async def admit(*_arguments) -> None:
        return

    patch.setattr(Sweep, "admit", admit)


@pytest.mark.slow
@pytest.mark.interpreted
@pytest.mark.parametrize(("plant", "invariant"), [(never_sweep, "GFS-30"), (sweep_holds_nothing, "GFS-26")])
def test_a_bug_planted_in_a_sweep_is_caught(plant, invariant: str, monkeypatch: pytest.MonkeyPatch) -> None:
    plant(monkeypatch)
    with pytest.raises(harness.Failed, match=invariant):
        harness.run(1, crowds.calm_crowds)
