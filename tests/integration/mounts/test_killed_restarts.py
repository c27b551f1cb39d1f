"""A process of a mount is killed at each step of a restart. A lock never has two holders, and the mount comes back."""

import os
import signal
from contextlib import suppress
from pathlib import Path

import pytest

from corral.base.errors import ClusterError
from tests.integration.puppets import Staying
from tests.support.forms import sized
from tests.support.real import forked
from tests.support.real.stories import until

pytestmark = [pytest.mark.fuse, pytest.mark.root, pytest.mark.slow]

KILL_POINTS = Path(__file__).parents[2] / "support" / "real" / "killpoints"

# These are the steps in their order, and whether programs go on if the process or its guardian is killed there. With
# None they go on if the guardian has started the successor by then.
STEPS = {
    "after GraceKeeper.keep": (False, True),
    "after Pausing.pause": (False, True),
    "after Pausing.kernel_state": (False, True),
    "after GraceKeeper.release": (False, True),
    "before Guard.hand_over": (False, True),
    "after Guard.hand_over": (True, None),
    "before Restarting.take_locks": (True, True),
    "after succession.void_state": (False, True),
    "after Restarting.resume": (False, True),
    "after Guard.__init__": (False, True),
    "before takeover.resume": (False, True),
    "before Resuming.look_for_unlinked": (False, True),
}
GUARDIAN_STEPS = ("after Pausing.pause", "before Guard.hand_over", "after Restarting.resume")
KILLS = sized(
    [(step, "guardian" if step in GUARDIAN_STEPS else "process") for step in STEPS],
    [(step, victim) for step in STEPS for victim in ("process", "guardian")],
)
FAILURES_MAX = 2  # The guardian doubles its pause after each failure of a mount, so a new mount saves time.
APPEND = """exec('''
def append():
    global written
    while not os.path.exists(stop):
        written += os.write(f, b'w')
        time.sleep(0.005)
    os.fsync(f)
''', globals())"""


@pytest.fixture(scope="module")
def whole(tmp_path_factory):
    cluster = Staying(tmp_path_factory.mktemp("killed") / "c", nodes=2, detect=2)
    cluster.armed = tmp_path_factory.mktemp("armed")
    cluster.failures = 0
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PYTHONPATH", str(KILL_POINTS), prepend=os.pathsep)
        forked.enable()
    try:
        yield cluster
    finally:
        cluster.end()


@pytest.fixture
def cluster(whole):
    whole.restore()
    has_points = b"KILL_POINTS" in Path(f"/proc/{whole.server(1).pid}/environ").read_bytes()
    if not has_points or whole.failures == FAILURES_MAX or forked.real_starts:
        whole.failures = 0
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("PYTHONPATH", str(KILL_POINTS), prepend=os.pathsep)
            patch.setenv("KILL_POINTS", str(whole.armed))
            whole.remount(1, "grace=20")
    yield whole
    whole.end_puppets()


@pytest.mark.parametrize(("step", "victim"), KILLS)
def test_a_kill_at_a_step_of_the_restart(cluster, tmp_path, step, victim):
    holder, standby, name, stop = cluster.puppet(1), cluster.puppet(2), f"{victim} {step}", tmp_path / "stop"
    for puppet in (holder, standby):
        puppet(f"f = os.open({name!r}, os.O_RDWR | os.O_CREAT); stop = {str(stop)!r}")
    holder("fcntl.flock(f, fcntl.LOCK_EX); written = os.write(f, b'synced'); os.fsync(f)")
    holder(APPEND.replace("\n", "\\n"))
    standby.begin("fcntl.flock(f, fcntl.LOCK_EX) or os.pread(f, 1 << 20, 0)")
    holder.begin("append()")
    old, armed = cluster.server(1), cluster.armed / step
    armed.write_text(str(cluster.guardian(1) if victim == "guardian" else 0))

    with suppress(ClusterError):
        cluster.begin_restart(1)
    until(lambda: not armed.exists(), "the step")
    cluster.server(1, other_than=old)
    stop.touch()

    error = holder.result()
    assert STEPS[step][victim == "guardian"] in (None, error is None)
    if error is None:
        assert not standby.has_result(0)
        written = holder("os.close(f) or written")
        assert standby.result() == b"synced".ljust(written, b"w")
    else:
        cluster.failures += 1
        assert error in ("EIO", "ENOTCONN", "ECONNABORTED")
        seen = standby.result()
        assert seen.startswith(b"synced")
        assert holder("os.write(f, b'late')") in ("EIO", "ENOTCONN")
        assert cluster.puppet(1)(f"open({name!r}, 'rb').read()") == standby("os.pread(f, 1 << 20, 0)") == seen


@pytest.mark.real_starts
def test_a_restart_waits_for_a_guardian_that_has_started(cluster):
    """A guardian can fail in its imports, if another version is installed at that moment."""
    holder, armed = cluster.puppet(1), cluster.armed / "the start of a guardian"
    holder("f = os.open('guarded', os.O_RDWR | os.O_CREAT); fcntl.flock(f, fcntl.LOCK_EX)")
    guardian = cluster.guardian(1)
    armed.write_text("0")
    os.kill(guardian, signal.SIGKILL)
    until(lambda: not armed.exists(), "the next guardian")
    cluster.restart(1)
    assert holder("os.write(f, b'kept')") == 4, "RESTART-26"
