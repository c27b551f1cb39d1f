"""The questions with which corrald restarts a mount, and the state of a mount that waits for its next process
(docs/internals/design/restart.md)."""

from enum import StrEnum
from typing import Final

import msgspec

from corral.base.words import count

RESTART: Final = "restart"  # This is the group of the questions. Their error is the reason for a refusal.
CHECK: Final = "check"  # With the argument QUEUE, the mount queues for its turn, and the answer is a Delay or None.
BEGIN: Final = "begin"  # The mount hands over and ends. With the argument OUTCOME, it answers only if it goes on.
LEAVE_QUEUE: Final = "leave queue"
QUEUE: Final = "queue"
OUTCOME: Final = "outcome"

HAND_OVER_SECONDS: Final = 60  # A hand-over that has not passed on its requests in this time is called off.
QUEUE_SECONDS: Final = 3600  # A restart waits so long for its turn. The longest freeze ends in this time too.


class Delay(msgspec.Struct, frozen=True):
    """An objection of a mount that ends by itself. With `for_turn`, the mounts of other nodes restart first."""

    sentence: str
    for_turn: bool = False


class WaitKind(StrEnum):
    RESTART = "restart"  # The other mounts keep its locks, and programs notice only a pause.
    FAILURE = "failure"  # Programs that had a lock or a file open for writing get errors.


class WaitingMount(msgspec.Struct, frozen=True):
    """A mount point that its guardian keeps while no process serves it."""

    kind: WaitKind
    mountpoint: str
    device: str
    options: str
    filesystem: str
    since: int  # These two are seconds since 1970. `grace_ends` is 0 after a failure.
    grace_ends: int = 0
    reason: str = ""  # This is the cause of the failure.
    attempts: int = 0  # So many processes were started to serve the mount.
    starting: int = 0  # This is the pid of the process that is starting now.
    error: str = ""  # This is the reason why the last attempt has failed, or why none begins.
    barred: int = 0  # So many processes get errors until they end.
    log: str = ""  # This is the path of the mount's log, if it has a file.
    socket: str = ""  # This is the absolute path of the socket of its corrald.

    def progress(self) -> str:
        """Returns a clause about the attempts to start its next process."""
        if not self.attempts:
            return "no process has been started yet" + f": {self.error}" * bool(self.error)
        if not self.starting:
            return f"{count(self.attempts, 'attempt')} to start one failed" + f": {self.error}" * bool(self.error)
        running = f"attempt {self.attempts} runs as process {self.starting}"
        return running + f", after this error: {self.error}" * bool(self.error)

    def sentence(self) -> str:
        cause = "a restart" if self.kind is WaitKind.RESTART else f"a failure ({self.reason})"
        return f"the mount {self.mountpoint} waits for its next process after {cause}; {self.progress()}"
