"""Runs commands of corral as another user: `python asuser.py UID < commands.json`.

It loads all modules as root, because the interpreter may be in a place that the user cannot read. Each command then
runs in a child, which saves the time of a start. The result has the exit status and the output of each command.
"""

import gc
import json
import os
import pkgutil
import select
import signal
import sys
import tempfile
import traceback
from contextlib import suppress
from importlib import import_module
from typing import NoReturn

import corral
from corral.cli.main import main
from corral.real import syscalls

SECONDS = 60
LOADED_LATE = ("encodings.ascii", "encodings.idna", "concurrent.futures.thread", "click._textwrap", "importlib.readers")


def load_all() -> None:
    for name in LOADED_LATE:
        import_module(name)
    for module in pkgutil.walk_packages(corral.__path__, "corral."):
        if not module.name.endswith("__main__") and module.name.split(".")[1] not in ("integrations", "sim", "testing"):
            with suppress(ImportError):
                import_module(module.name)
    for module in [*sys.modules.values()]:  # Since Python 3.15, the standard library has lazy imports.
        for value in [*vars(module).values()]:
            if type(value).__name__ == "lazy_import":
                with suppress(ImportError):
                    value.resolve()


def run_here(user: int, words: list[str]) -> NoReturn:
    status = 0
    try:
        os.setgroups([])
        os.setgid(user)
        os.setuid(user)
        main(words, prog_name="corral")
    except SystemExit as end:
        status = end.code if isinstance(end.code, int) else bool(end.code)
    except BaseException:
        traceback.print_exc()
        status = 1
    finally:
        sys.stdout.flush()
        sys.stderr.flush()
        os._exit(status)


def run(user: int, words: list[str], *, is_endless: bool) -> tuple[int, str, str]:
    """An endless command gets SIGINT after its first output."""
    with tempfile.TemporaryFile("w+") as output, tempfile.TemporaryFile("w+") as errors:
        if not (child := os.fork()):
            os.dup2(output.fileno(), 1)
            os.dup2(errors.fileno(), 2)
            run_here(user, words)
        ended = syscalls.pidfd_open(child)
        for _ in range(SECONDS * 50):
            if select.select([ended], [], [], 0.02)[0]:
                break
            if is_endless and os.fstat(output.fileno()).st_size + os.fstat(errors.fileno()).st_size:
                is_endless = False
                select.select([ended], [], [], 0.5)  # A refusal ends by itself.
                os.kill(child, signal.SIGINT)
        else:
            os.kill(child, signal.SIGKILL)
        os.close(ended)
        status = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
        output.seek(0)
        errors.seek(0)
        return status, output.read(), errors.read()


if __name__ == "__main__":
    commands = json.load(sys.stdin)
    load_all()
    gc.freeze()  # Otherwise a collection in a child copies all pages.
    json.dump([run(int(sys.argv[1]), words, is_endless=is_endless) for words, is_endless in commands], sys.stdout)
