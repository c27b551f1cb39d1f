"""Nodes are added and removed over real sshd, with the commands of the guide."""

import json
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from corral.config.schema import load
from tests.integration import machines
from tests.integration.machines import Machines
from tests.support import builds, manual

CORRAL = Path(sys.executable).with_name("corral")

pytestmark = [
    pytest.mark.slow,
    pytest.mark.root,
    pytest.mark.fuse,
    pytest.mark.timeout(1200),
    pytest.mark.skipif(bool(machines.missing()), reason=machines.missing() or "none"),
]


@pytest.fixture
def device(tmp_path):
    with (tmp_path / "disk.img").open("wb") as file:
        file.truncate(128 << 20)
    made = subprocess.run(["losetup", "--find", "--show", file.name], capture_output=True, text=True, check=False)
    if made.returncode != 0:
        pytest.skip("no loop device to be had")
    yield made.stdout.strip()
    subprocess.run(["losetup", "--detach", made.stdout.strip()], check=True)


@pytest.fixture
def here(tmp_path, device):
    made = Machines(tmp_path, ("beta", "delta"), Path(device).name, managed=machines.have_systemd())
    yield made
    made.close()


def test_a_machine_is_added_maintained_replaced_and_removed(here, device, tmp_path):
    def corral(words, status=0):
        done = here.operator(CORRAL, *words.split(), directory=tmp_path)
        assert done.returncode == status, done.stdout + done.stderr
        return done.stdout + done.stderr

    def from_page(page, words):
        assert f"corral {words}\n" in manual.page(page).read_text()
        return corral(words)

    def nodes():
        return [(entry.id, entry.name) for entry in load(tmp_path / "home/cluster.toml").nodes]

    here.provide_corral("beta")
    init = f"init home --ssh beta --ssh-config {here.config} --device {device} --mount /srv/shared"
    corral(init)
    here.run("beta", "echo hello > /srv/shared/greeting")

    here.run("delta", "mkdir /srv/shared; touch /srv/shared/old")
    assert "which a mount would hide" in corral("node add --ssh delta", 1)
    assert "it is node 1 of this cluster already" in corral("node add --ssh other=beta --address 10.0.0.1:7500", 1)
    here.run("delta", "rm /srv/shared/old")
    assert "choose another --link" in corral("node add --ssh delta --link 10.0.1.77", 1)
    rule = "tcp dport 7500 drop"
    here.run("delta", f"nft 'table ip wall {{ chain input {{ type filter hook input priority 0; {rule}; }}; }}'")
    address = here.run("delta", "echo $SSH_CONNECTION").split()[2]
    assert "beta does not reach delta" in corral(f"node add --ssh delta --address {address}:7500", 1)
    assert "is a directory of `corral init`" in corral("up --dir home", 3)
    assert corral("config show version --dir home") == "0\n"

    shutil.copytree(tmp_path / "home", tmp_path / "backup/home")
    corral("cert rotate")
    assert "does not trust the authority" in corral("node add --ssh delta --dir backup/home", 3)
    file = tmp_path / "home/cluster.toml"
    file.write_text(file.read_text().replace("ports = 16", "ports = 20"))
    assert "corral config apply --dir" in corral("node add --ssh delta", 1)
    assert "ports: 16 -> 20" in corral("config apply --dir home")
    assert nodes() == [(1, "beta")]

    output = from_page("add-node.md", "node add --ssh delta --dir home")
    assert "two_node is on now" in output
    assert "got 1 journal, and has 3 now" in output
    assert here.run("delta", "cat /srv/shared/greeting; grep -c corral /etc/fstab") == "hello\n1\n"
    assert "gets only what it lacks" in corral(init)
    assert nodes() == [(1, "beta"), (2, "delta")]

    here.run("beta", "mkdir /srv/bound; echo /srv/shared /srv/bound none bind 0 0 >> /etc/fstab; mount /srv/bound")
    from_page("maintenance.md", "node standby beta --dir home")
    assert here.run("beta", "ls /srv/shared; ls /srv/bound") == ""
    from_page("maintenance.md", "node resume beta --dir home")
    assert here.run("beta", "cat /srv/shared/greeting /srv/bound/greeting") == "hello\nhello\n"
    here.run("beta", "umount /srv/bound; sed -i /bound/d /etc/fstab")
    assert "is in service" in here.run("delta", "corral node standby delta && corral node resume delta")

    corral("node replace delta --ssh epsilon=delta")
    assert nodes() == [(1, "beta"), (3, "epsilon")]
    assert here.run("delta", "cat /srv/shared/greeting") == "hello\n"

    assert "two_node is off now" in corral("node remove epsilon --dir home")
    here.run("delta", "cp -a /etc/corral.old /etc/corral; cp -a /var/lib/corral.old /var/lib/corral")
    assert "the files of node 3 (epsilon) are now in" in corral("node remove epsilon")
    assert json.loads(here.run("beta", "corral cman status --json"))["members"] == [1]
    left = "ls -d /etc/corral /var/lib/corral /srv/shared/*; grep '^[^#]' /etc/fstab; pgrep -x corrald; true"
    assert here.run("delta", left) == ""
    assert "delta: it is no node of this cluster any more" in corral(f"{init} --ssh delta", 1)
    assert nodes() == [(1, "beta")]

    token = here.run("beta", "corral node token zeta").strip()
    here.run("delta", "nft add rule ip wall input udp dport 7400 drop")
    output = here.run("delta", f"rm -r /opt/corral; ! {CORRAL} join --tree {builds.tree()} {token} 2>&1")
    assert "in /opt/corral" in output
    assert "beta does not reach zeta at UDP port 7400" in output
    assert "(zeta) is a member" in here.run("delta", f"nft delete table ip wall; corral join {token}")
