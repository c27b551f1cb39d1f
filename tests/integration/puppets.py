"""Programs that a test steps by hand, and a local cluster whose mounts it restarts and kills.

A failure bars the process that had a file open, so no test opens a file for writing itself."""

import ast
import select
import signal
import subprocess
import sys

from corral.fuse.mounttable import mounted_at
from corral.fuse.restart.waiting import waiting_of
from corral.mount import processes, servers
from corral.mount.control import start_mount
from tests.support.real.stories import TIMEOUT, Mounted, guardian_of, until

PROGRAM = """
import errno, fcntl, mmap, os, signal, struct, subprocess, sys, time
names = dict(globals())
os.chdir(sys.argv[1])
for line in sys.stdin:
    try:
        try:
            code = compile(line, "step", "eval")
        except SyntaxError:
            code = compile(line, "step", "exec")
        result = eval(code, names)
    except OSError as error:
        result = errno.errorcode[error.errno]
    print(repr(result), flush=True)
"""


class Puppet:
    """A process in a directory. Calling it runs one line of Python there, and returns its value or its errno."""

    def __init__(self, directory, *prefix):
        argv = [*prefix, sys.executable, "-SE", "-P", "-c", PROGRAM, directory]
        self.process = subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0)
        self.pid = self.process.pid

    def __call__(self, line):
        self.begin(line)
        return self.result()

    def begin(self, line):
        self.process.stdin.write(line.encode() + b"\n")

    def has_result(self, seconds):
        return bool(select.select([self.process.stdout], [], [], seconds)[0])

    def result(self):
        assert self.has_result(TIMEOUT), "the call does not return"
        return ast.literal_eval(self.process.stdout.readline().decode())

    def end(self):
        self.process.kill()
        self.process.stdin.close()
        self.process.stdout.close()


class Staying(Mounted):
    """Three nodes whose mounts outlive their processes, as those of `corral up` do."""

    def __init__(self, root, **more):
        super().__init__(root, options="", **more)
        self.puppets = []

    def puppet(self, node, *prefix):
        self.puppets.append(Puppet(self.mount(node), *prefix))
        assert self.puppets[-1]("1") == 1
        return self.puppets[-1]

    def remount(self, node, options):
        files = self.layout.node(node)
        self.cluster.mounts.unmount(node)
        start_mount(
            str(files.socket), self.layout.disk, files.mount, log=files.mount_log, pid_file=files.mount_pid,
            options=options,
        )  # fmt: skip

    def keeper(self, node):
        """Returns the process that serves the mount, or its guardian while the mount waits."""
        mounted = mounted_at(str(self.mount(node)))
        return mounted and servers.server_of(mounted)

    def waiting(self, node):
        keeper = self.keeper(node)
        return keeper and waiting_of(keeper.pid)

    def server(self, node, other_than=None):
        def found():
            keeper = self.keeper(node)
            return keeper if keeper and keeper != other_than and not waiting_of(keeper.pid) else None

        return until(found, f"a process to serve the mount of node {node}")

    def guardian(self, node):
        return guardian_of(self.server(node).pid)

    def begin_restart(self, node):
        """Returns the process that hands over."""
        old = self.server(node)
        self.ask(node, "restart")
        return old

    def restart(self, node):
        self.server(node, other_than=self.begin_restart(node))

    def crash(self, node):
        """Returns the process that was killed."""
        old = self.server(node)
        processes.send(old, signal.SIGKILL)
        return old

    def end_puppets(self):
        puppets, self.puppets = self.puppets, []
        for puppet in puppets:
            puppet.end()
        for puppet in puppets:
            puppet.process.wait(TIMEOUT)
