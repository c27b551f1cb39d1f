"""Samba on two nodes, rsync and overlayfs on real mounts, with the settings of docs/workloads/file-servers.md."""

import os
import re
import shutil
import subprocess
from pathlib import Path

import pytest

from tests.support import manual

GUIDE = (Path(__file__).parents[3] / "docs/workloads/file-servers.md").read_text()
PROGRAMS = ("smbd", "smbclient", "rsync", "setfacl", "setfattr", "setcap")

pytestmark = [
    pytest.mark.fuse,
    pytest.mark.root,
    pytest.mark.slow,
    pytest.mark.skipif(not all(map(shutil.which, PROGRAMS)), reason=f"needs {', '.join(PROGRAMS)}"),
]

# Each server has its own state, and an address of the loopback interface in a namespace.
SERVER = """
netbios name = files
interfaces = 127.0.0.{node}/8
bind interfaces only = yes
load printers = no
log file = {state}/log
"""
PLACES = ("private dir", "lock directory", "state directory", "cache directory", "pid directory", "ncalrpc dir")

SAMBA = r"""
ip link set lo up
for n in 1 2; do
    net -s smb$n.conf setlocalsid S-1-5-21-1-2-3
    printf 'secret\nsecret\n' | smbpasswd -c smb$n.conf -s -a root >/dev/null
    setsid smbd -F --no-process-group -s smb$n.conf </dev/null >/dev/null 2>&1 &
done
on() { smbclient -s smb$1.conf -U root%secret //127.0.0.$1/files -c "$2"; }
acls() { n=$1; shift; smbcacls -s smb$n.conf -U root%secret --numeric //127.0.0.$n/files "$@"; }
for n in 1 2; do until on $n pwd >/dev/null 2>&1; do sleep 0.2; done; done
echo first > first; echo second > second
on 1 'put first draft; put first draft:note'
on 2 'put second draft; put second draft:note; rename draft letter'
acls 1 letter --add ACL:S-1-5-21-9-9-9-1234:DENIED/0/FULL
on 1 'get letter -; get letter:note -; setmode letter +h' 2>/dev/null
acls 2 letter | grep 1234
on 2 'allinfo letter' | grep '^attributes'
on 2 'del letter'
"""

TREE = """
mkdir -p tree/shared && cd tree
setfacl -m u:7:rwx,d:g:8:rx shared
echo inherited > shared/file
ln shared/file second
truncate -s 50M sparse && echo end >> sparse
ln -s $(printf '%04095d' 0) long
setfattr -h -n trusted.on-a-link -v 1 long
mkfifo fifo && setfacl -m u:9:r fifo
mknod null c 1 3
cp /bin/true program && chown 5:6 program && chmod 4755 program && setcap cap_net_raw+ep program
setfattr -n user.large -v $(printf '%03000d' 1) sparse
setfattr -n user.empty shared
find . | xargs touch -h -d '2001-02-03 04:05:06.789'
"""
DESCRIBE = """
find . -printf '%p %M %U %G %n %T@ %l\\n' ! -type d -printf '%s\\n' | sort
find . | sort | xargs getfattr -h -d -m - -e hex
find . -type f | sort | xargs cksum
"""


def shell(script, cwd, *namespaces):
    """With a namespace of processes, the servers of a script end with it."""
    argv = ["unshare", *namespaces, "--kill-child", "sh", "-ec", script]
    done = subprocess.run(argv, cwd=cwd, capture_output=True, text=True, timeout=180)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def test_two_samba_servers_share_files_streams_and_windows_acls(mounted, tmp_path):
    (settings,) = re.findall(r"```ini\n(.*?)```", GUIDE, re.DOTALL)
    (mounted.mount(1) / "share").mkdir()
    for node in (1, 2):
        state = tmp_path / f"{node}"
        own = SERVER.format(node=node, state=state)
        for number, place in enumerate(PLACES):
            (state / f"{number}").mkdir(parents=True)
            own += f"{place} = {state}/{number}\n"
        text = settings.replace("[global]\n", f"[global]{own}").replace("/srv/data", str(mounted.mount(node)))
        (tmp_path / f"smb{node}.conf").write_text(text)
    lines = shell(SAMBA, tmp_path, "--net", "--pid", "--mount-proc").splitlines()
    assert lines == ["second", "second", "ACL:S-1-5-21-9-9-9-1234:1/0x0/0x001f01ff", "attributes: HA (22)"]
    assert os.listdir(mounted.mount(1) / "share") == []


def test_rsync_copies_a_tree_there_and_back_without_a_difference(mounted, tmp_path):
    shell(TREE, tmp_path)
    shell(f"rsync -aAXHS tree/ {mounted.mount(1)}/tree/; rsync -aAXHS {mounted.mount(2)}/tree/ back/", tmp_path)
    assert shell(f"rsync -aAXHSnci tree/ {mounted.mount(2)}/tree/", tmp_path) == ""
    original = sorted(shell(DESCRIBE, tmp_path / "tree").splitlines())
    assert sum("system.posix_acl" in line for line in original) == 5
    for copy in (tmp_path / "back", mounted.mount(2) / "tree"):
        assert sorted(shell(DESCRIBE, copy).splitlines()) == original
        assert (copy / "sparse").stat().st_blocks < 100


def test_a_writable_layer_continues_on_another_node(mounted, tmp_path):
    (command,) = re.findall("^mount -t overlay.*", manual.page("containers.md").read_text(), re.MULTILINE)

    def in_layer(node, script):
        mounting = command.replace("/srv/data", str(mounted.mount(node))).replace("/srv/merged", "merged")
        mounting = mounting.replace("/var/lib/", "")
        return shell(f"{mounting}; cd merged; {script}; cd ..; umount merged", tmp_path, "--mount")

    shell("mkdir -p image/old merged; cd image; for f in changed removed moved old/a; do echo $f >$f; done", tmp_path)
    shell("cd image; touch tool; chgrp 5 tool; chmod 6755 tool; setcap cap_net_raw=p tool", tmp_path)
    shell("mkdir upper work", mounted.mount(1))
    assert in_layer(1, "touch tool; stat -c %a tool; getcap tool; rm tool").split() == ["6755", "tool", "cap_net_raw=p"]
    in_layer(1, "echo again >> changed; rm removed; mv moved renamed; rm -r old; mkdir old; touch old/b")
    found = in_layer(2, "find . -type f | sort; cat changed renamed changed").split()
    assert found == ["./changed", "./old/b", "./renamed", "changed", "again", "moved", "changed", "again"]
    assert sorted(os.listdir(tmp_path / "image")) == ["changed", "moved", "old", "removed", "tool"]
