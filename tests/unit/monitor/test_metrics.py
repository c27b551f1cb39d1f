"""Metrics of one node: made from corrald's answers, with whatever these contain, and named by rules and dashboard."""

import json
import re
import shutil
import socket
import subprocess
import sys
import urllib.error
import urllib.request
from pathlib import Path
from threading import BoundedSemaphore, Thread

import pytest
from click.testing import CliRunner
from msgspec.structs import replace
from prometheus_client import CollectorRegistry, generate_latest
from prometheus_client.parser import text_string_to_metric_families

from corral.api.dlm import WaitInfo
from corral.api.gfs import FileUse
from corral.base.ids import MemberId
from corral.base.time import SECOND
from corral.cli.main import main
from corral.guests.pure.records import NAME as GUESTS
from corral.guests.pure.records import Host, Restart
from corral.guests.pure.status import GuestStatus, HostStatus, pack
from corral.ipc.answers import (
    NO_ANSWER,
    NO_LINK,
    ConfiguredNode,
    FenceSetup,
    FenceTable,
    LongLockWait,
    MountUses,
    ParticipantFigures,
    PendingVictim,
)
from corral.ipc.condition import KeptStatus, MountState, PendingDeletions
from corral.ipc.disks import MountDisk
from corral.monitor.health import verdict_of
from corral.monitor.metrics import serving
from corral.monitor.metrics.families import LABELS_MAX, families
from corral.monitor.metrics.images import add_guests
from corral.monitor.metrics.samples import Families
from corral.monitor.metrics.scrape import Scrape
from corral.monitor.silent import unreachable
from corral.monitor.snapshot import NotKnown, Snapshot
from corral.snapshots.replicas.results import Replica
from tests.support.verdicts import MOUNT, NOW, snapshot_of, state_of

PACKAGE = Path(serving.__file__).parent
RULES = (PACKAGE / "rules.yml").read_text()
DASHBOARD = json.loads((PACKAGE / "dashboard.json").read_text())
LOOP = {"longest_stall_ns": 2_000_000, "stalls": 1, "pulses": 40, "delay_ns": 500_000_000}
FIGURES = {
    "dlm:home": {"held": 3, "requesting": 0},
    "gfs:home": {
        "slot": 0, "withdrawn": None, "gate_closed": False, "journal_used": 2, "journal_blocks": 100, "dirty_bytes": 5,
        "damaged": 0, "journal": {"commits": 9}, "device": {"read_bytes": 4096, "write_bytes": 8192, "flushes": 1},
    },
    "fuse": {"mountpoint": "/srv/data", "requests": {"READ": 4}, "read_bytes": 10, "write_bytes": 20, "waiting": 0},
    "loop": LOOP,
}  # fmt: skip


def locks(names):
    counts = {"held": 2, "requesting": 1, "converting": 0, "granted": 30, "warned": 0, "suspended": False}
    counts |= {"not_queued": 0, "deadlocks": 0, "timed_out": 4, "cancelled": 0}
    return {f"dlm:{name}": counts for name in names} | {"clients": {"clients": 5}, "loop": LOOP}


def participant(purpose, figures):
    return ParticipantFigures("1.1", 1, purpose, figures)


def answers(names=("orders",), mounts=(("/srv/data", True),)):
    nodes = [
        ConfiguredNode(id=1, name="alpha", address="alpha:1", member=True, link="self"),
        ConfiguredNode(id=2, name="beta", address="beta:1", member=False, link="down"),
    ]
    statistics = {
        "comm": [1, 100, 2, 200, 3], "lapses": 0, "lease_seconds": 1.5, "views": 4, "fenced": 1, "fence_failures": 2,
        "recovery": {"dlm": {"count": 2, "seconds": 0.5}}, "loop": LOOP, "evictions": 0, "callers_refused": 0,
        "dropped": {"heartbeat": 0, "fence": 6, "recovery": 0, "undecodable": 0, "group": 0},
    }  # fmt: skip
    setup = FenceSetup(True, ["no agent", "another table"], [FenceTable(3, "unknown")])
    fencing = {"victims": [PendingVictim(2, 1, 1, "power", True, 0, "", "")], "fence_setup": setup}
    here = state_of(1, [1], {"nodes": nodes, "active": False, "waits_for": "a fence"}, fencing)
    figures = [participant("lock service", locks(names)), participant("mount /srv/data", FIGURES)]
    found = scrape_of(Snapshot(1, {1: here, 2: NotKnown(NO_LINK)}), {1: [uses("/a")]})
    return found._replace(mounts=list(mounts), statistics=statistics, figures=figures)


def scrape_of(snapshot, files=None):
    return Scrape(verdict_of(snapshot), [], snapshot, files=files)


def uses(*paths):
    return MountUses("data", 70, [FileUse(number, 7, 10, 0, 0, SECOND, 0, path) for number, path in enumerate(paths)])


def lock_wait(lockspace, seconds):
    return LongLockWait(f"dlm:{lockspace}", 1, WaitInfo(MemberId(2, 1, 1), 1, 1, b"a", 5, None, seconds * SECOND))


def about(node, found):
    return {name for name, labels in samples(found) if name.startswith("corral_cluster") and ("node", node) in labels}


def samples(found):
    """The value of each sample, by its name and labels, as Prometheus reads it."""

    class Once:
        def collect(self):
            return families(found, 0.1)

    registry = CollectorRegistry()
    registry.register(Once())
    text = generate_latest(registry).decode()
    read = [sample for family in text_string_to_metric_families(text) for sample in family.samples]
    result = {(sample.name, tuple(sorted(sample.labels.items()))): sample.value for sample in read}
    assert len(result) == len(read), "equal samples, which Prometheus refuses"
    return result


def value(found, name, **labels):
    return samples(found)[name, tuple(sorted(labels.items()))]


def test_answers_become_metrics():
    found = answers()
    assert value(found, "corral_up") == 1
    assert value(found, "corral_members") == 1
    assert value(found, "corral_link_up", peer="beta") == 0
    assert value(found, "corral_fence_victims") == 1
    assert (value(found, "corral_fence_problems"), value(found, "corral_fence_tables_unknown")) == (2, 1)
    assert value(found, "corral_recovery_seconds_sum", service="dlm") == 0.5
    assert value(found, "corral_locks_waiting", lockspace="orders", request="requesting") == 1
    assert value(found, "corral_locks_failed_total", lockspace="orders", reason="timeout") == 4
    assert value(found, "corral_event_loop_delay_seconds_sum", process="corrald") == 0.5
    assert value(found, "corral_network_received_bytes_total") == 200
    mounted = {"filesystem": "home", "mountpoint": "/srv/data"}
    assert value(found, "corral_journal_used_bytes", **mounted) == 8192
    assert value(found, "corral_filesystem_operations_total", **mounted, operation="read") == 4
    assert not [labels for name, labels in samples(found) if "locks" in name and ("lockspace", "home") in labels]


@pytest.mark.parametrize("missing", ["statistics", "figures", "files"])
def test_a_missing_answer_leaves_the_other_metrics(missing):
    found = answers()
    all_names = {name for name, _ in samples(found)}
    found = found._replace(**{missing: None})
    names = {name for name, _ in samples(found)}
    assert len(all_names) - 30 < len(names) < len(all_names)
    assert value(found, "corral_up") == 1


def test_a_node_without_corrald_still_has_metrics():
    found = samples(Scrape(unreachable("/socket", "no answer"), [("/srv/\udcff", False)]))
    assert [dict(labels)["code"] for name, labels in found if name == "corral_health_check"] == ["CORRALD_UNREACHABLE"]
    assert found["corral_up", ()] == 0
    assert found["corral_mount_up", (("mountpoint", "/srv/\ufffd"),)] == 0


def test_answers_of_another_version_lack_fields_or_have_others():
    statistics = {"comm": [], "loop": {}, "recovery": {"dlm": None}, "views": "many"}
    figures = [
        participant("old", None),
        participant("new", {"dlm:x": {"held": 1}, "gfs:y": {}, "gfs:z": None, "fuse": {"requests": None}, "other": 1}),
    ]
    read = samples(answers()._replace(statistics=statistics, figures=figures))
    assert read["corral_participants_silent", ()] == 1
    assert read["corral_locks_held", (("lockspace", "x"),)] == 1
    assert ("corral_view_changes_total", ()) not in read


def test_names_of_users_are_labels_up_to_a_limit():
    names = [f"job {number:04}" for number in range(LABELS_MAX + 7)]
    mounts = [(f"/srv/{number:04}", True) for number in range(LABELS_MAX + 1)]
    read = samples(answers(names, mounts))
    spaces = {dict(labels)["lockspace"] for name, labels in read if name.startswith("corral_locks")}
    assert spaces == set(names[:LABELS_MAX])
    assert read["corral_labels_left_out", (("label", "lockspace"),)] == 7
    assert read["corral_labels_left_out", (("label", "mountpoint"),)] == 1


def test_two_programs_with_the_same_labels_are_added():
    found = answers()
    program = {name: figures for name, figures in FIGURES.items() if name != "fuse"}
    found.figures.extend([participant("files of /dev/sdb", program)] * 2)
    assert value(found, "corral_journal_commits_total", filesystem="home", mountpoint="") == 18


def test_a_state_of_two_programs_with_the_same_labels_stays_0_or_1():
    found = answers()
    well = {"gfs:home": FIGURES["gfs:home"]}
    failed = {"gfs:home": FIGURES["gfs:home"] | {"withdrawn": "a write failed", "gate_closed": True}}
    found.figures.extend(participant("files of /dev/sdb", figures) for figures in (failed, failed, well))
    for name in ("corral_filesystem_withdrawn", "corral_filesystem_suspended"):
        assert value(found, name, filesystem="home", mountpoint="") == 1


# --- the whole cluster -----------------------------------------------------------------------------------------------


def test_only_a_mount_that_reports_its_deletions_has_their_series():
    deleting = state_of(2, condition={"mounts": (replace(MOUNT, deletions=PendingDeletions(1, 4096)),)})
    found = scrape_of(snapshot_of({2: deleting}), {})
    place = {"mountpoint": "/srv/data", "filesystem": "data"}
    assert value(found, "corral_cluster_mount_deleting_bytes", node="beta", **place) == 4096
    assert "corral_cluster_mount_deleting_bytes" not in about("gamma", found)


def test_a_node_shows_the_mounts_waits_and_files_of_the_others():
    dead = state_of(2, condition={"mounts": (replace(MOUNT, state=MountState.DEAD),)})
    waiting = state_of(
        3,
        lock_waits=[lock_wait("orders", 3), lock_wait("orders", 2)],
        disks=[MountDisk("data", 70, waited_ns=2 * SECOND)],
    )
    found = scrape_of(snapshot_of({2: dead, 3: waiting}), {3: [uses("/a", "")]})
    assert value(found, "corral_cluster_mount_up", node="beta", mountpoint="/srv/data") == 0
    assert "corral_cluster_mount_free_bytes" not in about("beta", found)
    place = {"mountpoint": "/srv/data", "filesystem": "data"}
    assert value(found, "corral_cluster_mount_info", node="beta", state="dead", **place) == 1
    assert value(found, "corral_cluster_mount_free_bytes", node="gamma", **place) == MOUNT.free_bytes
    assert value(found, "corral_cluster_longest_wait_seconds", node="gamma", kind="lock") == 3
    assert value(found, "corral_cluster_disk_wait_seconds", node="gamma", filesystem="data") == 2
    assert value(found, "corral_cluster_lock_wait_seconds", node="gamma", lockspace="orders") == 3
    assert value(found, "corral_cluster_file_requests_total", node="gamma", filesystem="data", file="inode 1") == 7
    assert value(found, "corral_health_status") == 2
    command = "corral gfs mount /dev/sdb /srv/data"
    assert value(found, "corral_health_step", code="MOUNT_DEAD", node="beta", command=command) == 1


def test_the_families_of_one_node_do_not_count_the_others():
    def of_one_node(found):
        return {key: each for key, each in samples(found).items() if not re.match("corral_(cluster|health)_", key[0])}

    busy = state_of(2, lock_waits=[lock_wait("orders", 3)], condition={"mounts": ()})
    assert of_one_node(scrape_of(snapshot_of({2: busy}), {2: [uses("/a")]})) == of_one_node(scrape_of(snapshot_of()))


def test_a_fact_that_is_not_known_has_no_series():
    stalled = state_of(3, silent=[70], condition={"mounts": (replace(MOUNT, state=MountState.NOT_ANSWERING),)})
    files = {2: NotKnown(NO_ANSWER), 3: [MountUses("data", 70, None)]}
    found = scrape_of(snapshot_of({2: NotKnown(NO_ANSWER), 3: stalled}), files)
    assert about("beta", found) == {"corral_cluster_node_known", "corral_cluster_node_member"}
    assert value(found, "corral_cluster_node_known", node="beta") == 0
    assert value(found, "corral_cluster_mount_up", node="gamma", mountpoint="/srv/data") == 0
    waits = [dict(labels) for name, labels in samples(found) if name == "corral_cluster_longest_wait_seconds"]
    assert [each["kind"] for each in waits if each["node"] == "gamma"] == ["recovery"]


def test_the_series_of_32_busy_nodes_are_bounded():
    nodes = [ConfiguredNode(id=each, name="", address="a:1", member=True, link="up") for each in range(1, 33)]
    mounts = [replace(MOUNT, mountpoint=f"/srv/{number}") for number in range(50)]
    mounts.append(replace(MOUNT, mountpoint="/srv/9", state=MountState.DEAD))  # in another mount namespace
    waits = [lock_wait(number, 2) for number in range(16)]
    state = state_of(1, range(1, 33), {"nodes": nodes}, condition={"mounts": tuple(mounts)}, lock_waits=waits)
    files = {node.id: [uses(*(f"/{mount}/{name}" for name in "abc")) for mount in range(50)] for node in nodes}
    read = samples(scrape_of(Snapshot(1, {node.id: state for node in nodes}), files))
    assert sum(name.startswith("corral_cluster_") for name, _ in read) <= 32 * 48
    assert read["corral_cluster_mount_up", (("mountpoint", "/srv/9"), ("node", "node 32"))] == 0


# --- rules and dashboard ---------------------------------------------------------------------------------------------


def expressions():
    targets = [target for panel in DASHBOARD["panels"] for target in panel.get("targets", ())]
    return [*re.findall(r"^ +expr: (.*)$", RULES, flags=re.M), *(target["expr"] for target in targets)]


RESTARTED = "corral_cluster_guest_restart_timestamp_seconds"


def test_a_restarted_guest_has_the_time_of_its_last_restart():
    restarts = Restart(100, 1, 2, "it has crashed"), Restart(200, 2, 1, "its host has failed")
    guests = GuestStatus('it\'s "web"', "running", 1, restarts=restarts), GuestStatus("calm", "running", 1)
    status = KeptStatus(GUESTS, pack(HostStatus(Host(1, "boot", 1), 7, guests)), True)
    add_guests(found := Families(), snapshot_of({1: state_of(1, condition={"statuses": (status,)})}))
    assert [each[:3] for family in found for each in family.samples] == [(RESTARTED, {"guest": guests[0].name}, 200)]


def test_a_replica_has_its_age_and_its_error():
    guest = GuestStatus("web", "running", 1, replicas=(Replica("a:/r", 900), Replica("b:/r", 0, "it is full")))
    status = KeptStatus(GUESTS, pack(HostStatus(Host(1, "boot", 1), 7, (guest,))), True)
    add_guests(found := Families(), snapshot_of({1: state_of(1, condition={"statuses": (status,)})}))
    assert {(it.labels["target"], it.labels.get("error"), it.value) for each in found for it in each.samples} == {
        ("a:/r", None, int(NOW - 900)), ("a:/r", "", 0), ("b:/r", "it is full", 1),
    }  # fmt: skip


def test_rules_and_dashboard_use_metrics_that_exist():
    names = {name for name, _ in samples(answers())} | {RESTARTED}
    used = {name for expression in expressions() for name in re.findall(r"(?<![\w:])corral_\w+", expression)}
    assert len(used) > 20
    assert used <= names


@pytest.mark.slow
@pytest.mark.skipif(shutil.which("promtool") is None, reason="needs promtool of Debian's prometheus")
def test_the_alerts_fire_when_they_should_and_only_then(tmp_path):
    shutil.copy(PACKAGE / "rules.yml", tmp_path)
    shutil.copy(Path(__file__).with_name("alerts.yml"), tmp_path)
    checked = subprocess.run(["promtool", "test", "rules", "alerts.yml"], cwd=tmp_path, capture_output=True, text=True)
    assert checked.returncode == 0, checked.stdout + checked.stderr
    tested = set(re.findall(r"alertname: (\w+)", (tmp_path / "alerts.yml").read_text()))
    assert tested == set(re.findall(r"alert: (\w+)", RULES))


# --- commands --------------------------------------------------------------------------------------------------------


def corral(*arguments):
    return CliRunner().invoke(main, [str(argument) for argument in arguments])


def test_commands_print_the_files():
    assert corral("metrics", "rules").output == RULES
    assert json.loads(corral("metrics", "dashboard").output) == DASHBOARD


def test_a_missing_library_is_named(monkeypatch):
    for name in [
        name for name in sys.modules if name.startswith(("prometheus_client", "corral.monitor.metrics.serving"))
    ]:
        monkeypatch.delitem(sys.modules, name)
    monkeypatch.delattr("corral.monitor.metrics.serving")
    monkeypatch.setitem(sys.modules, "prometheus_client", None)
    refused = corral("metrics")
    assert refused.exit_code == 1
    assert "bin/pip install prometheus-client" in refused.output


@pytest.mark.parametrize("address", ["9750", "localhost", "localhost:123456", "::1:9750", ":9750"])
def test_a_wrong_address_is_refused(address):
    refused = corral("metrics", "--listen", address)
    assert refused.exit_code == 2
    assert "--listen" in refused.output


def test_an_address_in_use_is_named(tmp_path):
    with serving.serve(str(tmp_path / "none"), "127.0.0.1", 0) as server:
        refused = corral("metrics", "--listen", f"127.0.0.1:{server.server_port}")
        assert refused.exit_code == 1
        assert "choose another address with --listen" in refused.output


def test_the_server_answers_without_corrald(tmp_path):
    with serving.serve(str(tmp_path / "none"), "::1", 0) as server:
        thread = Thread(target=server.serve_forever)
        thread.start()
        try:
            with urllib.request.urlopen(f"http://[::1]:{server.server_port}/metrics", timeout=20) as answer:
                assert b"\ncorral_up 0.0\n" in answer.read()
        finally:
            server.shutdown()
            thread.join()


def test_a_client_that_sends_nothing_is_disconnected_and_others_are_served(tmp_path, monkeypatch, capfd):
    monkeypatch.setattr(serving.Handler, "timeout", 0.5)
    with serving.serve(str(tmp_path / "none"), "127.0.0.1", 0) as server:
        thread = Thread(target=server.serve_forever)
        thread.start()
        address = server.server_address
        try:
            idle = [socket.create_connection(address, timeout=20) for _ in range(serving.REQUESTS_MAX)]
            with socket.create_connection(address, timeout=20) as refused:
                assert refused.recv(1) in (b"H", b"")  # an answer, or the end of its time on a slow machine
            for connection in idle:
                assert connection.recv(1) == b""
                connection.close()
            monkeypatch.setattr(serving.Handler, "timeout", 20)
            with urllib.request.urlopen(f"http://127.0.0.1:{server.server_port}/metrics", timeout=20) as answer:
                assert b"corral_up" in answer.read()
        finally:
            server.shutdown()
            thread.join()
    assert capfd.readouterr().err == ""


def test_a_busy_server_says_so(tmp_path):
    with serving.serve(str(tmp_path / "none"), "127.0.0.1", 0) as server:
        server._free = BoundedSemaphore(1)
        server._free.acquire()
        thread = Thread(target=server.serve_forever)
        thread.start()
        try:
            with pytest.raises(urllib.error.HTTPError, match="503") as raised:
                urllib.request.urlopen(f"http://127.0.0.1:{server.server_port}/metrics", timeout=20)
            raised.value.close()
        finally:
            server.shutdown()
            thread.join()


def test_a_textfile_is_written_whole(tmp_path):
    written = corral("--socket", tmp_path / "none", "metrics", "--textfile", tmp_path / "corral.prom")
    assert written.exit_code == 0, written.output
    assert "corral_up 0.0" in (tmp_path / "corral.prom").read_text()
    assert [path.name for path in tmp_path.iterdir()] == ["corral.prom"]
    assert (tmp_path / "corral.prom").stat().st_mode & 0o777 == 0o644
    refused = corral("--socket", tmp_path / "none", "metrics", "--textfile", tmp_path / "missing" / "corral.prom")
    assert refused.exit_code == 1
    assert f"{tmp_path}/missing/corral.prom cannot be written (No such file or directory)" in refused.output
