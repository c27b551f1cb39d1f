"""The sender, the receiver and the service of 0.5.0 work with those of this version, and 0.4.0 is refused.

The snapshots are plain files, and each released program is a process. test_stored.py uses the points and the streams
that the release has left.
"""

import json
import sys

import msgspec
import pytest

from corral.guests.adapters import store
from corral.guests.pure.records import Guest
from corral.snapshots import Replica, Result
from corral.snapshots.definition import Definition
from corral.snapshots.replicas import receiver, sender, sites
from corral.snapshots.replicas.messages import CHUNK
from tests.released.snapshots import path_with_ssh
from tests.released.version import PRESENT, V0_4, V0_5
from tests.support.forms import sized
from tests.support.guests import sessions
from tests.support.guests.replicas import NOISE, UUID, Site, changed, files_of, try_to_send

pytestmark = pytest.mark.slow

CONNECTED = sender.connected
SEND = """
import os, sys, msgspec, corral
from corral.snapshots.replicas.sender import Sender
from corral.snapshots.subject import Subject
key, datastore, target = sys.argv[1:]
os.path.ismount = lambda path: path == datastore
corral.changed_ranges = lambda old, new: [corral.ChangedRange(0, new.stat().st_size, True)]
del os.environ["PYTHONPATH"]  # The receiver has this version.
sys.stdout.buffer.write(msgspec.json.encode(Sender(Subject(key, {"data": datastore}), target, print).send()))
"""
SEND_AS_0_4 = """
import os, sys, corral
from corral.guests.replicas.sender import Sender
from corral.guests.snapshots.subject import Subject
os.path.ismount = lambda path: True
try:
    Sender(Subject(sys.argv[1], {"data": sys.argv[2]}), "localhost:replicas", print).send()
except corral.ClusterError as error:
    print(error)
"""
SHIFTED = """
import runpy, time
time.time = lambda real=time.time: real() + 3600 * {}
runpy.run_module("corral.snapshots.replicas.receiver", run_name="__main__")
"""
READ = """
import sys, msgspec
from corral.guests.adapters import store
from corral.snapshots import results_in
guest = store.decode(sys.argv[1].encode(), sys.argv[2])
result = results_in({"corral:replica:a": sys.argv[3].encode()})["corral:replica:a"]
sys.stdout.buffer.write(msgspec.json.encode([*guest.replicas, result.replica]))
"""


@pytest.fixture
def site(tmp_path, monkeypatch):
    return Site(tmp_path, monkeypatch)


def use_released_receiver(site, patch, release=V0_5, program=("-m", "corral.snapshots.replicas.receiver")):
    command = "env", f"PYTHONPATH={release.version().sources}", sys.executable, *program, str(site.target)
    patch.setattr(sender, "SSH", command)
    patch.setattr(sender, "connected", lambda _, bandwidth: CONNECTED("stand-in:", bandwidth))


def send_as_released(site):
    printed = V0_5.version().python("-c", SEND, site.subject.key, site.subject.mounts["data"], site.target)
    return json.loads(printed.splitlines()[-1])


def test_senders_and_receivers_of_both_versions_take_turns(site, monkeypatch):
    """Each point is the base of the next one, and the release reads the directory that this version has left."""
    made = []
    for turn, released in enumerate(("receiver", "", "sender", "", "receiver", "")):
        made.append({"a": changed(made[-1]["a"] if made else NOISE, turn * CHUNK)})
        site.snapshot(made[-1])
        with monkeypatch.context() as patch:
            if released == "receiver":
                use_released_receiver(site, patch)
            sent = send_as_released(site) if released == "sender" else msgspec.to_builtins(site.sender().send())
        assert (sent["traffic"] < CHUNK, sent["doubt"]) == (turn > 0, "")
    assert [*map(files_of, site.points())] == made
    assert V0_5.version().json("snapshot", "verify", site.target)["intact"] == [str(site.points()[-1].path)]


@pytest.mark.parametrize("seed", range(sized(1, 30)))
def test_random_sessions_with_a_released_receiver_agree_with_a_model(site, seed, monkeypatch):
    def released(cluster, hours):
        with monkeypatch.context() as patch:
            use_released_receiver(site, patch, program=("-c", SHIFTED.format(hours)))
            return try_to_send(cluster)

    sessions.play(site, monkeypatch, seed, sized(12, 40), released)


def test_a_receiver_and_a_sender_before_the_floor_are_refused(site, monkeypatch):
    """That sender reaches this version by ssh, as a host with its own corral does."""
    site.snapshot({"a": NOISE})
    (place := site.target.with_name("programs")).mkdir()
    path = path_with_ssh(place, PRESENT, site.target, place / "stream")
    subject = site.subject
    printed = V0_4.version().python("-c", SEND_AS_0_4, subject.key, subject.mounts["data"], PATH=path)
    assert receiver.OUTDATED in printed
    use_released_receiver(site, monkeypatch, V0_4, ("-m", "corral.guests.replicas.receiver"))
    assert (try_to_send(site), site.points()) == (sender.OUTDATED, []), "REPL-9"


@pytest.mark.parametrize("released", ["old site", "new site"])
def test_an_old_site_is_refused_beside_a_released_sender(site, released):
    new = site.another("new")
    for name, each in (("old site", site), ("new site", new)):
        each.snapshot({"a": name.encode()})
        send_as_released(each) if released == name else each.sender().send()
    site.snapshot({"a": b"stale"})
    assert (try_to_send(site), site.newest()) == (sites.TAKEN, {"a": b"new site"}), "REPL-7"


def test_a_copy_is_refused_after_a_way_back_and_beside_a_released_receiver(site, monkeypatch):
    """The released sender makes the id, and later keeps both that id and its binding."""
    for turn, send in enumerate((send_as_released, try_to_send, send_as_released)):
        site.snapshot({"a": bytes([turn])})
        send(site)
    (cluster,) = {each.dates.cluster for each in site.points()}
    use_released_receiver(site, monkeypatch)
    (copy := site.copied("copy")).snapshot({"a": b"an experiment"})
    assert (try_to_send(copy), site.newest()) == (sites.COPIED, {"a": b"\2"}), "REPL-10"
    copy.sender(takes_over=True).send()
    assert (sites.followed_in(site.points()[0].subject), try_to_send(site)) == ([cluster], sites.TAKEN)


def test_a_released_service_and_its_health_read_the_results():
    replica = Replica("b:/r", 5, "full", 60, read_at=4, doubt="damaged")
    record = store.encode(Guest(Definition(UUID, "web", "<domain/>", 0, {}), 1, replicas=(replica,)))
    status = msgspec.json.encode(Result("/a", replica))
    found = json.loads(V0_5.version().python("-c", READ, record.decode(), UUID, status.decode()))
    assert found == [msgspec.to_builtins(replica)] * 2
