"""Three nodes, three mounts, applications that make system calls through the kernel's caches."""

from corral.sim import harness
from tests.sim import mount_names, mount_views, mounts


def test_a_calm_cluster_keeps_every_acknowledged_byte() -> None:
    outcome = harness.run(3, mounts.calm)
    assert outcome.result["operations"] > 200
    assert outcome.result["mounts"] == 3


def test_a_read_under_a_lock_ends_where_the_file_does() -> None:
    outcome = harness.run(7, mounts.calm_lines)
    assert outcome.result["operations"] > 200


def test_a_read_without_a_lock_returns_only_what_was_written() -> None:
    outcome = harness.run(2, mounts.calm_polls)
    assert outcome.result["operations"] > 200


def test_a_path_leads_to_the_directory_that_has_the_name_now() -> None:
    outcome = harness.run(1, mount_names.calm_names)
    assert outcome.result["operations"] > 200


def test_a_record_is_read_whole_beside_a_write_that_extends_the_file() -> None:
    assert harness.run(1, mount_views.calm_stripes).result["operations"] > 20


def test_a_call_by_path_gets_no_error_from_a_tree_that_is_rebuilt() -> None:
    assert harness.run(1, mount_views.calm_trees).result["operations"] > 100


def test_record_locks_exclude_processes_of_all_nodes() -> None:
    outcome = harness.run(1, mounts.calm_records)
    assert outcome.result["operations"] > 200
