"""Runs a `corral` command in a fork of a process that has imported all commands.

The imports take most of the time of a short command. Tests that depend on the start of a command, on its signals or
on its command line in /proc use a new Python instead.
"""

import atexit
import functools
import gc
import json
import os
import signal
import socket
import subprocess
import sys
import tempfile
import traceback

from corral.cli.main import COMMANDS, main

REQUEST_BYTES = 1 << 20


@functools.cache
def _server(*_inherited: object) -> socket.socket:
    """Starts one server for each set of the things that a fork cannot take from its request."""
    ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
    with theirs:
        server = subprocess.Popen([sys.executable, "-P", __file__], stdin=theirs, stdout=subprocess.DEVNULL, cwd="/")
    atexit.register(server.wait)
    atexit.register(server.kill)
    atexit.register(ours.close)
    return ours


def run(*arguments: object, timeout: float) -> "subprocess.CompletedProcess[str]":
    words = [*map(str, arguments)]
    namespaces = (os.readlink(f"/proc/thread-self/ns/{kind}") for kind in ("mnt", "net"))
    server = _server(*namespaces, os.geteuid(), os.environ.get("PYTHONPATH"))
    request = json.dumps([words, dict(os.environ), os.getcwd()]).encode()
    ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
    with ours, tempfile.TemporaryFile("w+") as output, tempfile.TemporaryFile("w+") as errors:
        with theirs:
            socket.send_fds(server, [request], [theirs.fileno(), output.fileno(), errors.fileno()])
        ours.settimeout(timeout)
        pid = int(ours.recv(16))
        try:
            status = ours.recv(16)
        except TimeoutError:
            os.kill(pid, signal.SIGKILL)
            raise subprocess.TimeoutExpired(words, timeout) from None
        output.seek(0)
        errors.seek(0)
        assert status, f"the command {words} has died: {errors.read()}"
        ours.recv(1)  # This waits for the end of the process, which releases its locks.
        return subprocess.CompletedProcess(words, int(status), output.read(), errors.read())


def _answer(request: bytes, caller: int, output: int, errors: int) -> None:
    words, environment, directory = json.loads(request)
    os.set_inheritable(caller, False)
    os.write(caller, b"%d" % os.getpid())
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    for number, descriptor in enumerate((os.open(os.devnull, os.O_RDONLY), output, errors)):
        os.dup2(descriptor, number)
        os.close(descriptor)
    os.environ.clear()
    os.environ.update(environment)
    os.chdir(directory)
    sys.argv = ["corral", *words]
    try:
        main()
    except SystemExit as end:
        atexit._run_exitfuncs()
        sys.stdout.flush()
        os.write(caller, b"%d" % (end.code or 0))


def _serve() -> None:
    for name in COMMANDS:
        main.get_command(None, name)
    gc.freeze()
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    requests = socket.socket(fileno=0)
    while (received := socket.recv_fds(requests, REQUEST_BYTES, 3))[0]:
        request, descriptors = received[:2]
        if os.fork() == 0:
            try:
                _answer(request, *descriptors)
            except BaseException:
                traceback.print_exc()
            finally:
                os._exit(0)
        for descriptor in descriptors:
            os.close(descriptor)


if __name__ == "__main__":
    _serve()
