"""The meaning of the state in which libvirt reports an active guest. This is pure code.

Only a guest that runs, or that a user has paused, needs no explanation. Every other state gets one, also a state or a
reason that a later libvirt adds.
"""

from typing import Final

from corral.guests.pure.records import Domain

State = tuple[int, int]  # These are the numbers of a virDomainState and of its reason.

RUNNING: Final = 1
PAUSED: Final = 3
ENDING: Final = 4
CRASHED: Final = 6
ASLEEP: Final = 7
WOKEN: Final = (RUNNING, 8)
BY_USER: Final = (PAUSED, 1)
MIGRATING: Final = (PAUSED, 2)
IO_ERROR: Final = (PAUSED, 5)
PANICKED: Final = (PAUSED, 10)
NOT_UP: Final = (0, 2, 11, 12, 13)  # A paused guest with one of these reasons starts or migrates.
# A guest in any other pause cannot go on, or must not, because another host or a job of libvirt may have its disks.
RESUMABLE: Final = (BY_USER, (PAUSED, 6), (PAUSED, 7), (PAUSED, 14))
PASSING_S: Final = 60

# libvirt ends these states by itself, so they are explained only after PASSING_S.
PASSING: Final = {
    MIGRATING: "a migration",
    (PAUSED, 3): "the saving of its memory",
    (PAUSED, 4): "a dump of its memory",
    (PAUSED, 8): "its shutdown",
    (PAUSED, 9): "a snapshot",
    (PAUSED, 11): "its start",
    (PAUSED, 12): "a post-copy migration",
    (ENDING, 0): "its shutdown",
    (ENDING, 1): "its shutdown",
}
LASTING: Final = {
    (RUNNING, 11): "its post-copy migration has failed",
    (PAUSED, 0): "QEMU has paused it for a cause that only its log shows",
    (PAUSED, 6): "its own watchdog has paused it",
    (PAUSED, 7): "it was reverted to a snapshot, and waits for `virsh resume`",
    PANICKED: "its operating system has crashed",
    (PAUSED, 13): "its post-copy migration has failed",
    (PAUSED, 14): "an operation of libvirt has failed to continue it",
    (CRASHED, 0): "its operating system has crashed",
    (CRASHED, 1): "its operating system has crashed",
    (ASLEEP, 0): "it has suspended itself to memory (S3), and sleeps until `virsh dompmwakeup`",
}
UNKNOWN: Final = "libvirt reports the state {} with the reason {}, which `virsh domstate --reason` explains"


def _explanation(state: State, seconds: float) -> str:
    if state in LASTING:
        return LASTING[state]
    if state in PASSING:
        return f"libvirt has held it for {PASSING[state]} for more than {PASSING_S} s" if seconds > PASSING_S else ""
    is_explained = state[0] == RUNNING or state in (BY_USER, IO_ERROR)  # The service asks libvirt for the I/O error.
    return "" if is_explained else UNKNOWN.format(*state)


def active_domain(name: str, memory: int, state: State, seconds: float) -> Domain:
    """Describes an active guest that has been in this `state` for the given `seconds`."""
    is_up = state[0] != ENDING and (state[0] != PAUSED or state[1] not in NOT_UP)  # The source of a migration ends too.
    return Domain(
        name, None, is_up, memory, has_io_error=state == IO_ERROR, pause=_explanation(state, seconds),
        can_resume=state in RESUMABLE, has_crashed=state[0] == CRASHED or state == PANICKED,
    )  # fmt: skip
