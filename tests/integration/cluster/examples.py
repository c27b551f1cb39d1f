"""Runs examples of the manual in forks of one Python, because the imports take most of their time.

Each line of input is a JSON list: the code, its directory, more environment, and its limit in seconds. The answer is a
line with the exit status, the output and the errors.
"""

import asyncio
import gc
import json
import os
import signal
import sys
import tempfile
import types

import corral


async def load() -> None:
    async with corral.local() as cluster:
        await cluster.lockspace("loaded")


def next_example() -> str:
    """Returns only in a child, which then ends as any program does, with its warnings and tracebacks."""
    for line in sys.stdin:
        code, directory, environment, seconds = json.loads(line)
        with tempfile.TemporaryFile("w+") as output, tempfile.TemporaryFile("w+") as errors:
            if not (child := os.fork()):
                os.dup2(output.fileno(), 1)
                os.dup2(errors.fileno(), 2)
                os.chdir(directory)
                os.environ.update(environment)
                sys.path.insert(0, directory)
                signal.alarm(seconds)
                return code
            status = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
            output.seek(0)
            errors.seek(0)
            print(json.dumps([status, output.read(), errors.read()]), flush=True)
    sys.exit()


if __name__ == "__main__":
    asyncio.run(load())
    gc.freeze()
    example = next_example()
    sys.modules["__main__"] = program = types.ModuleType("__main__")
    exec(example, vars(program))
