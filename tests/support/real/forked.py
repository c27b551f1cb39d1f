"""Turns each start of `python -m corral.NAME` into a fork of a *template*, a process that has imported corral.

Imports take most of the time of a short command, and a large part of the time of a test with a cluster. The fork is
still a child of the process that asks for it, with its own descriptors, session, limits, environment and command line.
For that, each process has a template among its own children, which clones itself with CLONE_PARENT.

A command line that begins with FORKED instead of this Python is forked with any `-m` or `-c`. That suits a program of a
test which imports corral, unless the test is about its imports or its exit.

A fork does not prove that a program imports what it needs, and it starts sooner than a new Python. All forks also have
the same hashes of strings, so their sets have the same order. So the tests with the marker `real_starts` fork only the
commands of `run`, and LONG=1 forks nothing. A start is also real if its caller has something that a fork could not take
from its request, such as another user or mount namespace.
"""

import asyncio
import atexit
import contextlib
import ctypes
import fcntl
import gc
import importlib
import os
import pickle
import pkgutil
import platform
import re
import resource
import runpy
import signal
import socket
import struct
import subprocess
import sys
import threading
import types
from pathlib import Path
from typing import NamedTuple

from corral.real import syscalls

CLONE = {"x86_64": 56, "aarch64": 220}.get(platform.machine())
CLONE_PARENT = 0x8000
PYTHON = sys.executable  # Tests put programs of their own in its place.
FORKED = (PYTHON, "-Xforked")  # A new Python ignores this option.
PR_SET_MM, PR_SET_MM_MAP, PR_SET_MM_MAP_SIZE = 35, 14, 15
REQUEST_BYTES, DESCRIPTORS_MAX = 1 << 20, 64
LIMITS = sorted({number for name, number in vars(resource).items() if name.startswith("RLIMIT_")})
OOM_SCORE = Path("/proc/self/oom_score_adj")
PACKAGES = ("cli", "corrald", "deploy", "fuse", "gfs", "localcluster", "monitor", "mount", "node", "real")
SELDOM_USED = re.compile(r"__main__|\.(demo|web|metrics|memberships)\b")

_libc = ctypes.PyDLL(None, use_errno=True)  # Its calls keep the lock of the interpreter, as a fork must.
_libc.sbrk.restype = ctypes.c_size_t
_real_fork_exec, _real_create = subprocess._fork_exec, asyncio.create_subprocess_exec
_thread = threading.local()
templates: list[Template] = []
real_starts = False  # True while a test with that marker runs


class Request(NamedTuple):
    words: list[str]
    environment: dict[bytes, bytes]
    directory: str
    numbers: list[int]  # of the descriptors that come with the request
    has_session: bool
    umask: int
    limits: list[tuple[int, int]]
    oom_score: str
    ignored: list[int]  # signals
    blocked: set[int]
    forks_children: bool
    network: str  # the file of another network namespace, or ""


class Template:
    """A template for the present surroundings. Without a socket, its first use starts it as a new Python."""

    def __init__(self, requests: socket.socket | None = None) -> None:
        self._requests, self._lock = requests, threading.Lock()
        self._surroundings = _surroundings(os.environb)
        templates.append(self)
        subprocess._fork_exec, subprocess._USE_POSIX_SPAWN = _fork_exec, False

    def can_fork(self, words: list[str], environment) -> bool:
        is_wanted = not real_starts or getattr(_thread, "is_in_run", False)
        # A demo checks that none of its descendants is left, and it is what a new user starts.
        is_program = _program(words) and "demo" not in words
        return is_wanted and is_program and _surroundings(environment) == self._surroundings

    def fork(self, request: Request, descriptors: list[int]) -> int:
        with self._lock:
            self._requests = self._requests or _start_template()
            socket.send_fds(self._requests, [pickle.dumps(tuple(request))], descriptors)
            return int(self._requests.recv(16))


def enable() -> None:
    """Lets this process fork what it starts in its present namespaces and PYTHONPATH, if the kernel allows that."""
    size = ctypes.c_uint()
    if CLONE and os.environ.get("LONG") != "1" and _prctl(PR_SET_MM, PR_SET_MM_MAP_SIZE, ctypes.byref(size), 0) == 0:
        Template()


def run(*arguments: object, timeout: float) -> subprocess.CompletedProcess[str]:
    """Runs a `corral` command."""
    command = [PYTHON, "-m", "corral.cli.main", *map(str, arguments)]
    _thread.is_in_run = True
    try:
        return subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=timeout)
    finally:
        _thread.is_in_run = False


# --- the process that asks --------------------------------------------------------------------------------------------


def _program(words: list[str]) -> list[str]:
    """Returns the words from `-m` or `-c` on if a fork can run them, or else none."""
    if tuple(words[:2]) == FORKED:
        return words[2:]
    rest = words[2:] if words[1:2] == ["-P"] else words[1:]
    return rest if words[0] == PYTHON and " ".join(rest[:2]).startswith("-m corral.") else []


def _surroundings(environment) -> list[object]:
    """Returns all that a child would inherit from this thread, and that a fork takes from its template instead."""
    own = Path("/proc/thread-self")
    status = r"^(?:Uid|Gid|Groups|NSpgid|NSsid|Cap\w+|NoNewPrivs|Seccomp|Cpus_allowed):.*"
    return [
        re.findall(status, (own / "status").read_text(), re.MULTILINE),
        [os.readlink(own / "ns" / kind) for kind in sorted(os.listdir(own / "ns"))],
        [(own / "cgroup").read_text(), os.stat("/")[1:3], os.nice(0), os.getpid()],
        {name: value for name, value in environment.items() if name.startswith((b"PYTHON", b"LANG", b"LC_", b"LD_"))},
    ]


def _template_for(words: list[str], environment) -> Template | None:
    return next((each for each in templates if each.can_fork(words, environment)), None)


def _fork_exec(*arguments):
    """Takes the place of the function with which `subprocess` makes a process. Returns the pid."""
    argv, programs, closes, kept, directory, variables, *pipes = arguments[:14]
    _, has_session, group, *identity, umask, preexec = arguments[14:22]
    words, network = [*map(os.fsdecode, argv)], ""
    if (entered := re.match(r"nsenter --net=(\S+) /", " ".join(words[:3]))) and os.path.exists(entered[1]):
        words, network, programs = words[2:], entered[1], (os.fsencode(words[2]),)
    environment = dict(os.environb if variables is None else (each.split(b"=", 1) for each in variables))
    is_plain = closes and programs == (os.fsencode(words[0]),) and group < 0 and {*identity, preexec} == {None}
    if not (is_plain and (template := _template_for(words, environment))):
        return _real_fork_exec(*arguments)
    standard = [number if given < 0 else given for number, given in enumerate((pipes[0], pipes[3], pipes[5]))]
    kept = [each for each in kept if each != pipes[7]]  # The last pipe is for the error of an exec.
    request = Request(
        words, environment, os.path.abspath(directory or "."), [0, 1, 2, *kept], has_session,
        umask if umask >= 0 else int(re.search(r"Umask:\s(\d+)", Path("/proc/self/status").read_text())[1], 8),
        [*map(resource.getrlimit, LIMITS)], OOM_SCORE.read_text(),
        [number for number in signal.valid_signals() if signal.getsignal(number) is signal.SIG_IGN],
        signal.pthread_sigmask(signal.SIG_BLOCK, ()), not real_starts, network,
    )  # fmt: skip
    return template.fork(request, [*standard, *kept])


async def _create_subprocess_exec(*words, **options):
    """uvloop does not use `subprocess`. This forks its children without pipes, such as the lock service."""
    if subprocess.PIPE in options.values() or not _template_for([*map(os.fsdecode, words)], os.environb):
        return await _real_create(*words, **options)
    child, loop = subprocess.Popen(words, **options), asyncio.get_running_loop()  # noqa: ASYNC220
    status, pidfd = loop.create_future(), syscalls.pidfd_open(child.pid)

    def collect() -> None:
        loop.remove_reader(pidfd)
        os.close(pidfd)
        status.set_result(subprocess.Popen.wait(child))

    loop.add_reader(pidfd, collect)
    child.wait = lambda: asyncio.shield(status)
    return child


def _start_template() -> socket.socket:
    ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
    with theirs:
        template = subprocess.Popen([PYTHON, "-P", __file__], stdin=theirs, stdout=subprocess.DEVNULL, cwd="/")
    atexit.register(template.wait)
    atexit.register(template.kill)
    atexit.register(ours.close)
    return ours


# --- the template and its forks ---------------------------------------------------------------------------------------


def _prctl(*arguments) -> int:
    return _libc.prctl(*(ctypes.c_ulong(each) if isinstance(each, int) else each for each in (*arguments, 0)))


def _import_corral() -> None:
    for package in (importlib.import_module(f"corral.{name}") for name in PACKAGES):
        for found in pkgutil.walk_packages(package.__path__, f"{package.__name__}."):
            if not SELDOM_USED.search(found.name):
                importlib.import_module(found.name)
    gc.freeze()


def _serve(requests: socket.socket) -> tuple[Request, list[int]]:
    """Returns only in a fork. The template ends with the process that it serves."""
    while (received := socket.recv_fds(requests, REQUEST_BYTES, DESCRIPTORS_MAX))[0]:
        ctypes.pythonapi.PyOS_BeforeFork()
        pid = _libc.syscall(CLONE, *map(ctypes.c_ulong, (CLONE_PARENT | signal.SIGCHLD, 0, 0, 0, 0)))
        if pid == 0:
            ctypes.pythonapi.PyOS_AfterFork_Child()
            return Request(*pickle.loads(received[0])), received[1]
        ctypes.pythonapi.PyOS_AfterFork_Parent()
        assert pid > 0, os.strerror(ctypes.get_errno())
        for descriptor in received[1]:
            os.close(descriptor)
    os._exit(0)


def _become_program(requests: socket.socket) -> Request:
    """Serves requests, and returns in each fork when that looks like a new process."""
    while True:
        request, descriptors = _serve(requests)
        if request.has_session:
            os.setsid()
        if request.network:
            with open(request.network) as namespace:
                os.setns(namespace, os.CLONE_NEWNET)
        ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        if not request.forks_children or os.fork():
            break
        for descriptor in (*descriptors, requests.detach(), ours.detach()):  # This is the template of the fork.
            os.close(descriptor)
        os.dup2(1, 2)
        requests = theirs
    moved = [*descriptors, requests.detach(), ours.detach()]
    theirs.close()
    free = max(*moved, *request.numbers) + 1
    *descriptors, caller, template = (fcntl.fcntl(each, fcntl.F_DUPFD_CLOEXEC, free) for each in moved)
    os.closerange(0, free)
    for descriptor, number in zip(descriptors, request.numbers, strict=True):
        os.dup2(descriptor, number)
        os.close(descriptor)
    _inherit(request)
    if request.forks_children:
        Template(socket.socket(fileno=template))
        asyncio.create_subprocess_exec = _create_subprocess_exec
    else:
        os.close(template)
    os.write(caller, b"%d" % os.getpid())
    os.close(caller)
    return request


def _inherit(request: Request) -> None:
    os.environb.clear()
    os.environb.update(request.environment)
    os.chdir(request.directory)
    os.umask(request.umask)
    for kind, limits in zip(LIMITS, request.limits, strict=True):
        resource.setrlimit(kind, limits)
    if OOM_SCORE.read_text() != request.oom_score:
        OOM_SCORE.write_text(request.oom_score)
    for number in request.ignored:
        signal.signal(number, signal.SIG_IGN)
    signal.pthread_sigmask(signal.SIG_SETMASK, request.blocked)
    sys.stdin = sys.__stdin__ = open(0, closefd=False)  # noqa: SIM115  # The former one knows what the file was.
    sys.stdout.reconfigure(line_buffering=os.isatty(1))
    _show_in_proc(map(os.fsencode, request.words), map(b"=".join, request.environment.items()))


def _show_in_proc(words, variables) -> None:
    """Sets the files `cmdline` and `environ` of this process. The kernel takes them only with all other addresses."""
    places = []
    for text in (b"".join(each + b"\0" for each in part) for part in (words, variables)):
        ctypes.pythonapi.Py_IncRef(ctypes.py_object(buffer := ctypes.create_string_buffer(text)))  # It must stay.
        places += [ctypes.addressof(buffer), ctypes.addressof(buffer) + len(text)]
    fields = Path("/proc/self/stat").read_text().rpartition(")")[2].split()
    code, code_end, stack, data, data_end, heap = (int(fields[number - 3]) for number in (26, 27, 28, 45, 46, 47))
    addresses = struct.pack("=12QIi", code, code_end, data, data_end, heap, _libc.sbrk(0), stack, *places, 0, 0, -1)
    assert _prctl(PR_SET_MM, PR_SET_MM_MAP, addresses, len(addresses)) == 0, os.strerror(ctypes.get_errno())


def _run(words: list[str]) -> None:
    """Runs the program, and ends as Python does, but without freeing each object of all modules."""
    option, program, *arguments = _program(words)
    sys.orig_argv, sys.argv = words, [option, *arguments]
    if words[1] != "-P":
        sys.path.insert(0, os.getcwd())
    if not hasattr(sys.modules.get(program), "__path__"):
        sys.modules.pop(program, None)
    try:
        if option == "-c":
            sys.modules["__main__"] = main = types.ModuleType("__main__")
            exec(program, vars(main))
        else:
            runpy.run_module(program, run_name="__main__", alter_sys=True)
        status = 0
    except SystemExit as end:
        if not isinstance(status := end.code or 0, int):
            raise
    threading._shutdown()
    atexit._run_exitfuncs()
    with contextlib.suppress(OSError, ValueError):
        sys.stdout.flush()
        os._exit(status)
    sys.exit(status)  # Python reports the output that it cannot write.


if __name__ == "__main__":
    _import_corral()
    first = socket.socket(fileno=os.dup(0))
    os.dup2(1, 0)  # No further template may keep this socket open.
    _run(_become_program(first).words)
