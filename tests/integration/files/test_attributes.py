"""Extended attributes, ACLs and the flags of chattr on the mounts of two nodes, beside a local filesystem."""

import ctypes
import fcntl
import os
import subprocess
from random import Random

import pytest

from tests.integration.commands import command
from tests.support.forms import sized
from tests.support.gfs.acls import ACCESS, DEFAULT, acl_of, minimal

pytestmark = [pytest.mark.fuse, pytest.mark.root]

NAMES = ("a", "b", "d", "d/a", "d/b")
USERS = (0, 7, 8, 9)
FS_IOC_SETFLAGS = 0x40086602
libc = ctypes.CDLL(None, use_errno=True)


def shell(script, cwd):
    done = subprocess.run(["sh", "-ec", script], cwd=cwd, capture_output=True, text=True, timeout=120)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def random_call(rng):
    """Returns a description and a function of no arguments, whose paths begin in the working directory."""
    name, other, mode, user = rng.choice(NAMES), rng.choice(NAMES), rng.randrange(0o1000), rng.choice(USERS)
    key, value = rng.choice(["user.a", "user.b", "trusted.c"]), rng.randbytes(rng.choice([0, 1, 300]))
    acl = rng.choice([minimal(mode), *(acl_of(mode, {each: rng.randrange(8)}) for each in USERS)])
    flags, how = rng.choice([0, os.XATTR_CREATE, os.XATTR_REPLACE]), rng.choice([os.O_RDONLY, os.O_WRONLY])
    directory = rng.choice([".", "d"])
    calls = {
        "create": lambda: os.close(os.open(name, os.O_CREAT | os.O_EXCL, mode | 0o600)),
        "mkdir": lambda: os.mkdir("d", mode | 0o711),
        "unlink": lambda: os.unlink(name),
        "link": lambda: os.link(name, other),
        "open": lambda: os.close(os.open(name, how)),
        "access": lambda: [os.access(name, wanted, effective_ids=True) for wanted in (os.R_OK, os.W_OK, os.X_OK)],
        "chmod": lambda: os.chmod(name, mode | 0o2000 * (flags == 0)),
        "chown": lambda: os.chown(name, user, user),
        "mode": lambda: os.stat(name).st_mode,
        "set": lambda: os.setxattr(name, key, value, flags),
        "remove": lambda: os.removexattr(name, key),
        "all": lambda: {each: os.getxattr(name, each) for each in os.listxattr(name)},
        "acl": lambda: os.setxattr(name, ACCESS, acl),
        "default": lambda: os.setxattr(directory, DEFAULT, acl),
        "no acl": lambda: os.removexattr(name, DEFAULT if flags else ACCESS),
    }
    kind = rng.choice([*calls, "acl", "all", "open", "access"])
    return f"{kind} {name} {other} {mode:o} {user}", calls[kind]


def result_of(call, directory, user):
    os.chdir(directory)
    os.setegid(user)
    os.seteuid(user)
    try:
        return call()
    except OSError as error:
        return os.strerror(error.errno)
    finally:
        os.seteuid(0)
        os.setegid(0)


def test_users_get_on_every_node_what_they_get_on_a_local_filesystem(mounted, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for seed in range(sized(1, 3)):
        rng = Random(seed)
        here, mounts = tmp_path / f"{seed}", [mounted.mount(node) / f"same{seed}" for node in (1, 2)]
        for directory in (here, mounts[0]):
            directory.mkdir()
            directory.chmod(0o777)
        for step in range(500):
            (what, call), user = random_call(rng), rng.choice((0, *USERS))
            assert result_of(call, rng.choice(mounts), user) == result_of(call, here, user), (seed, step, user, what)


def test_a_working_directory_follows_the_acl_that_another_node_sets(mounted, monkeypatch):
    """No lookup of the directory comes in between, so only a notification drops the kernel's copy of its ACL."""
    (mounted.mount(1) / "private").mkdir()
    monkeypatch.chdir(mounted.mount(2) / "private")
    for rights in (7, 0, 7, 0):
        os.setxattr(mounted.mount(1) / "private", ACCESS, acl_of(0o770, {7: rights}))
        assert result_of(os.listdir, ".", 7) == ([] if rights else "Permission denied"), "GFS-59"


def test_writes_do_not_ask_for_capabilities_and_end_those_of_another_node(mounted):
    def asked():
        (requests,) = (
            each["requests"]
            for one in mounted.ask(1, "figures")
            for each in one["figures"].values()
            if "requests" in each
        )
        return requests.get("GETXATTR", 0)

    with open(mounted.mount(1) / "program", "wb", 0) as file:
        file.write(b"x")
        before = asked()
        for _ in range(100):
            file.write(b"x")
        assert asked() == before
        shell("setcap cap_net_raw+ep program", mounted.mount(2))
        assert "cap_net_raw" in shell("getcap program", mounted.mount(2))
        file.write(b"x")
        assert shell("getcap program", mounted.mount(2)) == ""


def test_chattr_on_one_node_protects_a_file_on_all(mounted):
    shell("echo one > log; echo one > fixed; chattr +a log; chattr +id fixed", mounted.mount(1))
    refused = ["rm -f log", "echo two > log", "echo two >> fixed", "mv fixed moved", "chmod 777 fixed", "chattr +c log"]
    shell("echo two >> log\n" + "\n".join(f"if ({each}); then exit 1; fi" for each in refused), mounted.mount(2))
    assert shell("lsattr log fixed | tr -d -; cat log fixed", mounted.mount(2)) == "a log\nid fixed\none\ntwo\none\n"
    with open(mounted.mount(2) / "log") as file:
        before = os.fstat(file.fileno()).st_ctime_ns
        shell("chattr +d log", mounted.mount(2))
        before, earlier = os.fstat(file.fileno()).st_ctime_ns, before
        fcntl.ioctl(file, FS_IOC_SETFLAGS, bytes(8))
        assert os.fstat(file.fileno()).st_ctime_ns > before > earlier
    shell("chattr -i fixed; rm log fixed", mounted.mount(2))


def test_a_temporary_file_gets_its_name_after_a_restart_of_its_node(mounted):
    file = os.open(mounted.mount(1), os.O_TMPFILE | os.O_WRONLY, 0o600)
    try:
        os.write(file, b"complete")
        assert os.fstat(file).st_nlink == 0
        command("node", "restart", "1", f"--dir={mounted.layout.root}")
        assert libc.linkat(file, b"", -1, bytes(mounted.mount(1) / "named"), 0x1000) == 0  # AT_EMPTY_PATH
    finally:
        os.close(file)
    assert (mounted.mount(2) / "named").read_bytes() == b"complete"
