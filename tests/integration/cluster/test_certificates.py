"""`corral cert` and `corral join` with real processes. The tests of one cluster build on each other."""

import json
import shutil
import socket
import subprocess
import sys
import time
from pathlib import Path

import pytest
import uvloop
from msgspec.structs import replace

from corral.deploy import changing, tokens
from corral.real.pki.certificate import load_certificate
from corral.real.world import RealWorld
from tests.integration.commands import CORRAL, command, local  # noqa: F401
from tests.integration.pages import run_page
from tests.support import builds
from tests.support.forms import sized
from tests.support.real import netns
from tests.support.real.forked import FORKED
from tests.support.real.stories import Mounted, give_up, until
from tests.support.real.worlds import Recorder

pytestmark = [pytest.mark.slow, pytest.mark.root, pytest.mark.fuse]

REST_SECONDS = sized(2, 0.5)  # Six applications keep the mounts in use, and leave the processors to the commands.

# A rotation that is killed when it has printed that text.
KILLED = """
import os, sys
from pathlib import Path
from corral.deploy.certificates import Certificates
Certificates(sys.argv[1], Path(sys.argv[2]), lambda line: sys.argv[3] in line and os.kill(os.getpid(), 9)).rotate([])
"""


@pytest.fixture(scope="module")
def mounted(tmp_path_factory):
    made = Mounted(tmp_path_factory.mktemp("certificates") / "c", detect=2)
    try:
        made.restore()
        yield made
    finally:
        made.end()


def cert(cluster, *arguments, check=True):
    return command("cert", *arguments, f"--dir={cluster.layout.root}", check=check)


def shown(cluster):
    return json.loads(cert(cluster, "show", "--json").stdout)


def connects(pki, node, cluster):
    """Returns whether the corrald of node 1 and the holder of these files accept each other."""

    async def attempt():
        world = RealWorld("/nonexistent", load_certificate(pki, node))
        try:
            await world.network.connect(cluster.layout.load().node(1).address, 1, Recorder())
        except ConnectionAbortedError:
            return False
        finally:
            await world.close()
        return True

    return uvloop.run(attempt())


def processes_of(mounted):
    return [(mounted.cluster.corrald(node), mounted.cluster.participants(node)) for node in (1, 2, 3)]


@pytest.mark.parametrize("page", ["certificates.md", "join.md"])
def test_the_commands_of_the_guide(page, tmp_path):
    try:
        run_page(page, tmp_path)
    finally:
        give_up(tmp_path / "corral-local")


def test_certificates_change_under_load_without_a_restart(mounted, tmp_path):
    before, first = processes_of(mounted), shown(mounted)
    stolen = shutil.copytree(mounted.layout.pki, tmp_path / "stolen")
    with mounted.work(rest=REST_SECONDS) as work:
        views = mounted.ask(1, "statistics")["views"]
        cert(mounted, "renew")
        assert not {each["serial"] for each in first["nodes"]} & {each["serial"] for each in shown(mounted)["nodes"]}
        assert (stolen / "node-2.key").read_bytes() != (mounted.layout.pki / "node-2.key").read_bytes()
        assert (mounted.ask(1, "statistics")["views"], connects(stolen, 2, mounted)) == (views, True)

        cert(mounted, "revoke", "node2")
        assert (connects(stolen, 2, mounted), connects(stolen, 3, mounted)) == (False, True)
        work.goes_on(1, 2, 3)

        for moment in ("step 1", "step 2", "node 2", "step 3"):
            argv = [*FORKED, "-c", KILLED, mounted.layout.node(1).socket, mounted.layout.pki, moment]
            assert subprocess.run(argv, timeout=120, check=False).returncode == -9
            work.goes_on(1, 2, 3)
        assert "has not ended" in cert(mounted, "renew", check=False).stderr
        (mounted.layout.pki / "ca.key").unlink()
        cert(mounted, "rotate")
        (authority,) = shown(mounted)["authorities"]
        assert (authority["trusted_by"], authority["name"] == first["authorities"][0]["name"]) == ([1, 2, 3], False)
        assert not connects(stolen, 3, mounted)
        time.sleep(1.5)  # Each mount has ended its old connections by then.
        work.goes_on(1, 2, 3)
        assert not work.writers.acknowledged.stopped
        assert mounted.ask(1, "statistics")["views"] == views + 3 * 2  # Each of the three changes has two views.
        work.check(1)
    assert processes_of(mounted) == before


def test_a_change_that_undoes_a_revocation_or_locks_a_member_out_is_refused(mounted):
    at = str(mounted.layout.node(1).socket)
    revoked = changing.current(at).certificates.revoked_before
    for wanted, reason in (({}, "a revocation is final"), (revoked | {3: int(time.time())}, "only certificate")):
        with pytest.raises(changing.ChangeRefused, match=reason):
            changing.change(
                at, lambda old, new=wanted: replace(old, certificates=replace(old.certificates, revoked_before=new)), ""
            )


def test_a_trust_that_cannot_be_stored_is_reported_until_it_is(mounted):
    def checks():
        done = command("--socket", str(mounted.layout.node(1).socket), "health", "--json", check=False)
        return [each["node"] for each in json.loads(done.stdout)["checks"] if each["code"] == "TRUST_OUTDATED"]

    obstacle = mounted.layout.pki / "node-3.key.next"  # corrald must remove this before it writes the trust.
    obstacle.mkdir()
    changing.change(str(mounted.layout.node(1).socket), lambda old: replace(old, link_priorities=[1]), "")
    until(lambda: checks() == [3], "the health check")
    obstacle.rmdir()
    until(lambda: not checks(), "node 3 to store the trust")


def test_a_node_that_is_killed_in_a_rotation_is_waited_for(mounted):
    argv = [*FORKED, "-c", KILLED, mounted.layout.node(1).socket, mounted.layout.pki, "node 2"]
    subprocess.run(argv, timeout=120, check=False)
    mounted.cluster.kill(3)
    mounted.wait(1, [1, 2])
    assert "node 3 would be locked out" in cert(mounted, "rotate", check=False).stderr
    mounted.restore()
    cert(mounted, "rotate")
    assert len(shown(mounted)["authorities"]) == 1


def join(cluster, token):
    argv = [*CORRAL, "join", f"--dir={cluster.layout.root}"]
    return subprocess.run(argv, input=token, capture_output=True, text=True, timeout=120, check=False)


def token_for(cluster, name, *options):
    return command("node", "token", name, *options, f"--dir={cluster.layout.root}").stdout


def test_a_token_admits_one_node_in_time(mounted):
    root, version = mounted.layout.root, mounted.layout.load().version
    late, token = token_for(mounted, "late", "--valid=1s"), token_for(mounted, "delta")
    good = tokens.parse(token)
    for wrong, reason in (
        (tokens.Token(good.number, bytes(20), good.pin, good.address).text(), "the secret of the token is wrong"),
        (tokens.Token(good.number, good.secret, bytes(32), good.address).text(), "the token is not sent"),
        (tokens.Token(bytes(8), good.secret, good.pin, good.address).text(), "does not know the token"),
        (late, "the token expired at"),
    ):
        assert reason in join(mounted, wrong).stderr
    assert mounted.layout.load().version == version
    with mounted.work(rest=REST_SECONDS) as work:
        joined = join(mounted, token)
        assert "node 4 (delta) is a member" in joined.stdout, joined.stderr
        mounted.cluster.follow(mounted.layout.load())
        work.goes_on(1, 2, 3)
        work.check(4)
    assert "has been used already" in join(mounted, token).stderr
    kept = [root / "cluster.toml", *root.glob("node*/log"), *root.glob("node*/state/*.*")]
    assert not [
        path for path in kept if any(each in path.read_bytes() for each in (token.strip().encode(), good.secret))
    ]
    assert len(shown(mounted)["authorities"]) == 2
    cert(mounted, "renew", "delta")
    assert len(shown(mounted)["authorities"]) == 1


def test_a_removed_node_cannot_join_with_its_certificate_and_state(mounted, tmp_path):
    layout = mounted.layout
    others = [node for node in layout.load().node_ids if node != 3]
    command("node", "stop", "3", f"--dir={layout.root}")
    shutil.copy(layout.config, tmp_path)
    shutil.copytree(layout.pki, tmp_path / "pki")
    shutil.copytree(layout.node(3).state, tmp_path / "state")
    command("node", "remove", "3", f"--dir={layout.root}")
    epoch, log = mounted.wait(1, others)["epoch"], tmp_path / "log"
    argv = ["-m", "corral.corrald", "--config", tmp_path / "cluster.toml", "--node=3", "--state", tmp_path / "state"]
    with log.open("w") as file, subprocess.Popen([sys.executable, *argv, "--no-lock-service"], stderr=file) as removed:
        try:
            until(lambda: "removed" in log.read_text(), "the refusal", 30)
        finally:
            removed.kill()
    assert mounted.wait(1, others)["epoch"] == epoch


# A machine with its own directories and processes, which shares the network with the local cluster.
MACHINE = """
mount -t tmpfs tmpfs "$1"
for each in etc opt usr var; do
    mkdir "$1/$each" "$1/$each.work"
    mount -t overlay overlay -o "lowerdir=/$each,upperdir=$1/$each,workdir=$1/$each.work" "/$each"
done
mount -t tmpfs tmpfs /run
rm -rf /etc/corral /var/lib/corral
"$2" join --no-mount --tree "$3"
test -x /opt/corral/bin/corrald
ls /etc/corral/pki /var/lib
"""


@pytest.mark.parametrize("local", [["--nodes=1", "--detect=2"]], indirect=True)
def test_a_machine_installs_itself_with_a_token(local, tmp_path):  # noqa: F811
    if why := netns.missing():
        pytest.skip(why)
    (tmp_path / "machine").mkdir()
    own = ["unshare", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc", "sh", "-ec", MACHINE, "sh"]
    argv = [*own, tmp_path / "machine", Path(sys.executable).with_name("corral"), builds.tree()]
    done = subprocess.run(
        argv, input=token_for(local, "beta"), capture_output=True, text=True, timeout=180, check=False
    )
    assert "node 2 (beta) is a member" in done.stdout, done.stderr
    assert ("node-2.key" in done.stdout, "corral-join" in done.stdout) == (True, False)


def test_a_caller_without_tls_and_without_a_token_is_disconnected(mounted):
    host, _, port = mounted.layout.load().node(1).address.rpartition(":")
    with socket.create_connection((host, int(port)), timeout=30) as caller:
        caller.sendall(b"corral join 1 ../../../../etc/")
        assert (caller.recv(9), caller.recv(9)) == (b"-", b"")
