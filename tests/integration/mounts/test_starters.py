"""No process of a node keeps the state of the shell that has started it (HOST-10), also after a restart."""

import subprocess
import sys

import pytest

from corral.fuse.mounttable import mounted_at
from corral.mount import processes
from tests.support.real import forked
from tests.support.real.starters import hostile, state_of
from tests.support.real.stories import Mounted, guardian_of, until

pytestmark = [pytest.mark.slow, pytest.mark.fuse, pytest.mark.root]


def test_corrald_and_a_mount_in_the_foreground_work_with_relative_paths(tmp_path):
    mounted = Mounted(tmp_path / "c", nodes=1, size=64 << 20)
    root, files, started = mounted.layout.root, mounted.layout.node(1), []

    def start(module, *words):
        words = (each.relative_to(root) if hasattr(each, "relative_to") else each for each in words)
        started.append(subprocess.Popen(hostile(root, sys.executable, "-m", module, *words)))
        return started[-1].pid

    try:
        mounted.restore()
        mounted.cluster.stop(1)
        options = ("--config", mounted.layout.config, "--node", 1, "--state", files.state, "--socket", files.socket)
        corrald = start("corral.corrald", *options)
        mounted.wait(1, [1])
        options = ("--foreground", "--socket", files.socket, root / "disk.img", files.mount)
        mount = start("corral.cli.main", "gfs", "mount", *options)
        until(lambda: mounted_at(str(files.mount)), "the mount")
        for pid in (corrald, mount, guardian_of(mount)):
            assert state_of(pid, root) == set()
        (files.mount / "file").write_text("kept")
        restart = forked.run("node", "restart", "--socket", files.socket, timeout=120)
        assert restart.returncode == 0, restart.stderr
        assert (files.mount / "file").read_text() == "kept"
        assert forked.run("gfs", "umount", files.mount, timeout=120).returncode == 0
    finally:
        for process in reversed(started):
            process.terminate()
            process.wait(processes.END_SECONDS * 6)
        mounted.end()
