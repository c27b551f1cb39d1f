"""Runs `corral` commands that only look, all in this process: asker.py ADDRESS PORT

A guest needs seconds to start a command, so one that is repeated during a wait would take its only processor. The
requests and answers are those of shell.sh. This program ends without an answer when corral was replaced.
"""

import os
import shlex
import socket
import sys

from click.testing import CliRunner

import corral
from corral.cli.main import main


def installation() -> tuple[int, int]:
    status = os.stat(corral.__file__)
    return status.st_ino, status.st_ctime_ns


def serve(address: str, port: str) -> None:
    loaded = installation()
    listener = socket.create_server((address, int(port)))
    while True:
        with listener.accept()[0] as connection:
            words = b""
            while not words.endswith(b"\0") and (more := connection.recv(4096)):
                words += more
            if installation() != loaded:
                return
            done = CliRunner().invoke(main, shlex.split(words[:-1].decode()), env={"COLUMNS": "1000"})
            crash = "" if isinstance(done.exception, SystemExit | None) else repr(done.exception)
            connection.sendall(f"{done.exit_code}\n{done.output}{crash}".encode())


if __name__ == "__main__":
    serve(*sys.argv[1:])
