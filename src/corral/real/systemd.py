"""The two protocols of systemd that a daemon uses: sd_notify(3) for its state, and the one of the journal for its log.
Without systemd nothing is sent, and the log goes to standard error.

The journal gets each line with fields, so that `journalctl CORRAL_EVENT=fence` finds it (docs/operate/monitoring.md). A
journal that does not read must not delay a heartbeat, so lines are dropped then, and counted in the next one.
"""

import logging
import os
import socket
import sys
from collections.abc import Mapping
from contextlib import suppress
from types import TracebackType
from typing import Final, NamedTuple, final

from corral.base.limits import LOG_LINE_MAX
from corral.base.text import excerpt, printable
from corral.base.time import SECOND, Nanoseconds

JOURNAL: Final = "/run/systemd/journal/socket"
LINE: Final = "%(asctime)s.%(msecs)03d %(message)s"


def is_notified() -> bool:
    """Returns whether the service manager waits for the state of this process (Type=notify)."""
    return bool(os.environ.get("NOTIFY_SOCKET"))


def notify(state: str) -> None:
    """Sends a state such as READY=1 to the service manager."""
    if is_notified():
        address = os.environ["NOTIFY_SOCKET"]
        with suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as channel:
            channel.sendto(state.encode(), "\0" + address[1:] if address.startswith("@") else address)


class Timeouts(NamedTuple):
    """The limits that systemd must grant to corrald, in seconds."""

    start: int
    stop: int
    watchdog: int


def timeouts(recover_ns: Nanoseconds) -> Timeouts:
    recover = recover_ns // SECOND + 1
    return Timeouts(start=recover + 60, stop=4 * recover + 10, watchdog=recover + 30)


def extend_timeout(seconds: int) -> None:
    """Asks for this much time for the start or stop under way. A longer limit of the unit stays."""
    notify(f"EXTEND_TIMEOUT_USEC={seconds * 1_000_000}")


def watchdog_seconds() -> float:
    """The time after which systemd ends this process if it receives no WATCHDOG=1. 0: it does not."""
    limit = os.environ.get("WATCHDOG_USEC", "")
    process = os.environ.get("WATCHDOG_PID", str(os.getpid()))  # another one: the variables were inherited
    return int(limit) / 1e6 if limit.isdecimal() and process == str(os.getpid()) else 0.0


def is_journal(descriptor: int) -> bool:
    """Returns whether this open file is the connection to the journal that systemd made for the service."""
    try:
        found = os.fstat(descriptor)
    except OSError:
        return False
    return os.environ.get("JOURNAL_STREAM") == f"{found.st_dev}:{found.st_ino}"


def start_logging(identifier: str, **fields: str | int) -> None:
    """Logs to the journal if standard error is the journal, and otherwise to standard error. `fields` belong to every
    line."""
    handler: logging.Handler
    if is_journal(2):
        handler = JournalHandler(identifier, fields)
    else:
        handler = logging.StreamHandler()
        handler.setFormatter(LineFormatter(LINE, "%H:%M:%S"))
    logging.basicConfig(level=logging.INFO, handlers=[handler])  # noqa: TID251
    escape_last_resorts()


def escape_last_resorts() -> None:
    """Passes through the formatter what Python prints itself: records that no handler takes, and the exception that
    ends the process."""
    last = logging.lastResort
    assert last is not None, "corral does not remove it"
    last.setFormatter(LineFormatter())

    def report(kind: type[BaseException], error: BaseException, trace: TracebackType | None) -> None:
        message = f"stopped by {kind.__name__}"
        last.handle(logging.LogRecord("corral", logging.CRITICAL, "", 0, message, (), (kind, error, trace)))

    sys.excepthook = report


@final
class LineFormatter(logging.Formatter):
    """Makes one printable line of a record. The lines of a traceback follow it with an indent, so that the text of an
    exception cannot look like another record."""

    def format(self, record: logging.LogRecord) -> str:
        record.message = record.getMessage()
        record.asctime = self.formatTime(record, self.datefmt)
        trace = self.formatException(record.exc_info).split("\n") if record.exc_info else []
        return "\n    ".join(excerpt(line, LOG_LINE_MAX) for line in [self.formatMessage(record), *trace])[
            :LOG_LINE_MAX
        ]


@final
class JournalHandler(logging.Handler):
    """A record that was logged with `extra={"event": kind}` gets the field CORRAL_EVENT."""

    def __init__(self, identifier: str, fields: Mapping[str, str | int], path: str = JOURNAL) -> None:
        super().__init__()
        self.setFormatter(LineFormatter())
        self._path = path
        self._fields = {"SYSLOG_IDENTIFIER": identifier}
        self._fields |= {f"CORRAL_{name.upper()}": printable(str(value)) for name, value in fields.items()}
        self._channel = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
        self._lost = 0  # lines since the last one that was sent

    def emit(self, record: logging.LogRecord) -> None:
        try:
            fields = {"MESSAGE": self.format(record), "PRIORITY": str(_priority(record.levelno))}
            fields |= self._fields | {"LOGGER": record.name}
            if event := getattr(record, "event", ""):
                fields["CORRAL_EVENT"] = event
            if self._lost:
                fields["CORRAL_LINES_LOST"] = str(self._lost)
            self._channel.sendto(b"".join(_field(name, value) for name, value in fields.items()), self._path)
            self._lost = 0
        except OSError:
            self._lost += 1
        except Exception:
            self.handleError(record)

    def close(self) -> None:
        self._channel.close()
        super().close()


def _priority(level: int) -> int:
    """The level of syslog(3)."""
    return next(priority for least, priority in ((50, 2), (40, 3), (30, 4), (20, 6), (0, 7)) if level >= least)


def _field(name: str, value: str) -> bytes:
    """A value of several lines has its length in front."""
    data = value.encode(errors="replace")
    if b"\n" in data:
        return name.encode() + b"\n" + len(data).to_bytes(8, "little") + data + b"\n"
    return name.encode() + b"=" + data + b"\n"
