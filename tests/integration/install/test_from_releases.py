"""`corral upgrade` on hosts that a release has set up, with a virtual environment on the Python of the system."""

from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from corral.base.version import VERSION
from tests.integration import machines
from tests.integration.install.running import CORRAL, PLACE, Cluster
from tests.integration.machines import Machines
from tests.support import builds
from tests.support.forms import sized

NAMES = ("alpha", "beta")
V0_2, V0_5 = "a85930e", "eb04dbc"
FORMER = "0.5.0.dev0"

pytestmark = [
    pytest.mark.slow,
    pytest.mark.root,
    pytest.mark.fuse,
    pytest.mark.skipif(bool(machines.missing()), reason=machines.missing() or "none"),
    pytest.mark.skipif(not machines.have_systemd(), reason="needs systemd in a control group of its own"),
]

# This is what pip leaves of a package with a fence agent.
PROVIDER = """
set -e
cd /opt/corral/lib/python3*/site-packages
mkdir power-1.dist-info
echo 'class Switch: ...' > power.py
printf 'Name: power\\nVersion: 1\\n' > power-1.dist-info/METADATA
printf '[corral.fence]\\nswitch = power:Switch\\n' > power-1.dist-info/entry_points.txt
echo Tag: {tag} > power-1.dist-info/WHEEL
printf '%s,,\\n' power.py power-1.dist-info/* power-1.dist-info/RECORD > power-1.dist-info/RECORD
"""


@pytest.fixture
def set_up(tmp_path: Path) -> Iterator[Callable[..., Cluster]]:
    def make(release: str, *names: str) -> Cluster:
        here = Machines(tmp_path, names, Path(device).name, managed=True)
        stack.callback(here.close)
        here.provide_corral(*names, release=release)
        released = "env", f"PYTHONPATH={builds.release(release)}", CORRAL
        each = [f"--ssh={name}" for name in names]
        options = "--ssh-config", here.config, "--device", device, "--mount", PLACE, "--detect=5"
        done = here.operator(*released, "init", "home", *each, *options, directory=tmp_path)
        assert done.returncode == 0, done.stderr
        (cluster := Cluster(tmp_path, here)).mount_by_systemd(device)
        return cluster

    with ExitStack() as stack:
        device = stack.enter_context(machines.loop_device(tmp_path / "disk.img"))
        yield make


def upgrade(cluster: Cluster, *words: str, status: int = 0) -> str:
    done = cluster.corral("upgrade", *words)
    assert done.returncode == status, done.stdout + done.stderr
    return done.stdout + done.stderr


def test_the_former_release_goes_to_the_tree_and_back_under_a_program_with_a_lock(set_up) -> None:
    cluster = set_up(V0_5, *NAMES)
    for name in NAMES:
        cluster.start_writer(name)
    cluster.run("alpha", PROVIDER.format(tag="cp311-cp311-linux_x86_64"))
    assert "it lacks the fence agent switch; add its package with --with power. Nothing" in upgrade(cluster, status=1)
    cluster.run("alpha", "echo Tag: py3-none-any | tee /opt/corral/lib/*/site-packages/power-1.dist-info/WHEEL")

    output = upgrade(cluster)
    assert output.count(f"corrald runs again with version {VERSION} (before: {FORMER})") == 2, output
    cluster.goes_on(*NAMES)
    assert "power:Switch" in cluster.run("alpha", "corral providers")
    assert cluster.run("beta", "readlink /proc/$(pgrep -x corrald)/exe").startswith("/opt/corral/bin/python3")
    cluster.run("beta", "test -s /usr/local/share/man/man1/corral.1")

    assert "1 node returned" in upgrade(cluster, "--back", "--ssh=alpha")
    assert cluster.installed("alpha") == FORMER
    cluster.goes_on(*NAMES)

    cluster.run("beta", "systemctl stop writer && systemctl restart srv-data.mount")
    assert f"version {FORMER} cannot take over {PLACE}" in upgrade(cluster, "--back", "--ssh=beta", status=1)


@pytest.mark.rare
def test_an_old_release_is_upgraded_while_it_is_stopped(set_up) -> None:
    names = NAMES[: sized(1, 2)]
    cluster = set_up(V0_2, *names)
    cluster.run("alpha", f"echo hello > {PLACE}/greeting")
    assert "alpha: it has a version before 0.5.0" in upgrade(cluster, status=1)
    for name in names:
        cluster.run(name, f"umount {PLACE}")
    for name in names:
        cluster.run(name, "systemctl stop corrald")
    assert "systemctl start corrald" in upgrade(cluster, "--stopped")
    for name in names:
        cluster.run(name, "systemctl cat corral-guests@ corral-scrub.timer && systemctl start corrald")
    for name in names:
        cluster.run(name, "systemctl start srv-data.mount")
        assert cluster.run(name, f"cat {PLACE}/greeting") == "hello\n"
        assert cluster.installed(name) == VERSION
    cluster.wait_healthy()
