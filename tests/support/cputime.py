"""The CPU time of this thread and of all that it starts later, also of daemons, for which no process waits."""

import ctypes
import os
import platform
import struct
import time

PERF_EVENT_OPEN = {"x86_64": 298, "aarch64": 241}
SOFTWARE, TASK_CLOCK, ATTRIBUTES_SIZE = 1, 1, 64
# The clock of a task runs in the kernel too. Without the two exclusions, only root could open it.
INHERIT, EXCLUDE_KERNEL, EXCLUDE_HYPERVISOR = 1 << 1, 1 << 5, 1 << 6
CLOSE_ON_EXEC = 8


class CpuClock:
    """Uses a counter of perf_event_open(2). Where that is forbidden, it counts only the children that were awaited."""

    def __init__(self) -> None:
        flags = INHERIT | EXCLUDE_KERNEL | EXCLUDE_HYPERVISOR
        attributes = struct.pack("=IIQ24xQ16x", SOFTWARE, ATTRIBUTES_SIZE, TASK_CLOCK, flags)
        call = PERF_EVENT_OPEN.get(platform.machine())
        self._counter = ctypes.CDLL(None).syscall(call, attributes, 0, -1, -1, CLOSE_ON_EXEC) if call else -1
        self.has_daemons = self._counter >= 0

    def seconds(self) -> float:
        if self.has_daemons:
            return struct.unpack("=Q", os.read(self._counter, 8))[0] / 1e9
        return time.process_time() + sum(os.times()[2:4])
