"""The protocols of systemd, with a test in the place of the service manager and of the journal."""

import logging
import os
import socket

import pytest

from corral.base.limits import LOG_LINE_MAX
from corral.real import systemd


@pytest.fixture
def journal(tmp_path):
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as found:
        found.bind(str(tmp_path / "journal"))
        found.settimeout(60)
        yield found


@pytest.fixture
def logger(tmp_path):
    handler = systemd.JournalHandler("corrald", {"node": 2, "cluster": "home"}, str(tmp_path / "journal"))
    found = logging.Logger("corral.test")
    found.addHandler(handler)
    yield found
    handler.close()


def fields(journal):
    """The fields of one message, by the rules of the journal's native protocol."""
    data, found = journal.recv(1 << 20), {}
    while data:
        name, _, rest = data.partition(b"\n")
        if b"=" in name:
            name, _, value = name.partition(b"=")
            data = rest
        else:
            size = int.from_bytes(rest[:8], "little")
            value, end, data = rest[8 : 8 + size], rest[8 + size : 9 + size], rest[9 + size :]
            assert end == b"\n"
        found[name.decode()] = value.decode()
    return found


def test_a_line_of_the_log_has_fields(journal, logger):
    logger.info("%s", "link to node 3 is up", extra={"event": "link"})
    assert fields(journal) == {
        "MESSAGE": "link to node 3 is up", "PRIORITY": "6", "SYSLOG_IDENTIFIER": "corrald", "LOGGER": "corral.test",
        "CORRAL_NODE": "2", "CORRAL_CLUSTER": "home", "CORRAL_EVENT": "link",
    }  # fmt: skip


def test_a_name_cannot_forge_a_line(journal, logger):
    logger.info("lock %s", "a\nnode 3 is fenced\x1b[2J")
    assert fields(journal)["MESSAGE"] == r"lock a\nnode 3 is fenced\x1b[2J"


def test_a_traceback_is_one_message(journal, logger):
    try:
        raise ValueError("a=b\nMESSAGE=forged \udcff")
    except ValueError:
        logger.critical("stopped by a bug", exc_info=True)
    found = fields(journal)
    assert found["MESSAGE"].startswith("stopped by a bug\n    Traceback")
    assert found["MESSAGE"].endswith("\n    MESSAGE=forged \\xff")
    assert (found["PRIORITY"], len(found)) == ("2", 6)
    logger.error("x" * (10 << 20))
    assert len(fields(journal)["MESSAGE"]) == LOG_LINE_MAX


def test_a_journal_that_does_not_read_delays_nothing(journal, logger):
    lines = 5000
    for number in range(lines):
        logger.info("line %d", number)
    received = 0
    journal.setblocking(False)
    while True:
        try:
            fields(journal)
        except BlockingIOError:
            break
        received += 1
    assert 0 < received < lines
    logger.info("it reads again")
    assert fields(journal)["CORRAL_LINES_LOST"] == str(lines - received)
    logger.info("and nothing was lost since")
    assert "CORRAL_LINES_LOST" not in fields(journal)


def test_only_the_socket_of_the_service_is_the_journal(monkeypatch):
    ours, theirs = socket.socketpair()
    with ours, theirs:
        found = os.fstat(ours.fileno())
        monkeypatch.setenv("JOURNAL_STREAM", f"{found.st_dev}:{found.st_ino}")
        assert systemd.is_journal(ours.fileno())
        assert not systemd.is_journal(theirs.fileno())  # standard error was redirected
        monkeypatch.delenv("JOURNAL_STREAM")
        assert not systemd.is_journal(ours.fileno())
    assert not systemd.is_journal(ours.fileno())


@pytest.mark.parametrize(
    ("limit", "process", "seconds"),
    [("3000000", None, 3.0), ("3000000", "self", 3.0), ("3000000", "1", 0.0), ("", None, 0.0), ("soon", None, 0.0)],
)
def test_the_watchdog_is_that_of_this_process(monkeypatch, limit, process, seconds):
    monkeypatch.setenv("WATCHDOG_USEC", limit)
    monkeypatch.delenv("WATCHDOG_PID", raising=False)
    if process is not None:
        monkeypatch.setenv("WATCHDOG_PID", str(os.getpid()) if process == "self" else process)
    assert systemd.watchdog_seconds() == seconds


def test_the_socket_of_the_service_manager_may_be_abstract_or_gone(monkeypatch):
    name = f"corral-test-{os.getpid()}"
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        manager.bind(f"\0{name}")
        manager.settimeout(60)
        monkeypatch.setenv("NOTIFY_SOCKET", f"@{name}")
        systemd.notify("READY=1")
        assert manager.recv(100) == b"READY=1"
    systemd.notify("STOPPING=1")
    monkeypatch.delenv("NOTIFY_SOCKET")
    systemd.notify("STOPPING=1")
    assert not systemd.is_notified()
