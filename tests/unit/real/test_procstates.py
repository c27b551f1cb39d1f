"""The states of real processes, as `corral explain` reports them."""

import os
import signal
import subprocess
import sys

from corral.real.proc.procstates import states_of
from tests.support.real.stories import until

# After its thread has ended, it waits in vfork() while its child opens a pipe that has no writer.
PROGRAM = """
import os, sys, threading
open("/proc/self/comm", "w").write("a\\rState:\\tR")
thread = threading.Thread(target=sys.stdin.readline)
thread.start()
print(thread.native_id, flush=True)
thread.join()
os.posix_spawn("/bin/true", ["true"], {}, file_actions=[(os.POSIX_SPAWN_OPEN, 0, sys.argv[1], os.O_RDONLY, 0)])
"""


def test_a_process_is_found_by_its_thread_and_sleeps_is_stopped_or_waits_in_the_kernel(tmp_path):
    os.mkfifo(pipe := tmp_path / "pipe")
    argv = [sys.executable, "-c", PROGRAM, pipe]
    with subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as program:

        def has(state):
            return until(lambda: states_of([program.pid])[program.pid].state == state, f"the state {state}")

        try:
            thread = int(program.stdout.readline())
            found = states_of([thread])[thread]
            assert (found.pid, found.name, found.parent) == (program.pid, "a\rState:\tR", os.getpid())
            assert has("S")
            program.send_signal(signal.SIGSTOP)
            assert has("T")
            program.send_signal(signal.SIGCONT)
            program.stdin.close()
            assert has("D")
            pipe.write_bytes(b"")
        finally:
            program.kill()
    assert states_of([program.pid]) == {}
