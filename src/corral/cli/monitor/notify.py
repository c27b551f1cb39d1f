"""The command `corral notify` runs an operator's program when the health changes or a guest is restarted."""

import asyncio
import shutil
import signal
from contextlib import suppress

import click

from corral.asking import Corrald
from corral.base.errors import ClusterError, ConfigurationError
from corral.base.text import quoted
from corral.cli.output import tell
from corral.cli.target import acts_on_own_node
from corral.monitor.notifying import ASK_S, Notifying, run_program
from corral.monitor.snapshot import take_snapshot
from corral.real.systemd import start_logging

TEST = "This is a test of the notices of corral."


@click.command(context_settings={"allow_interspersed_args": False})
@click.argument("program", nargs=-1, required=True)
@click.option("--test", is_flag=True, help="Run the program once with a test notice, and end.")
@acts_on_own_node
def notify(socket: str, program: tuple[str, ...], *, test: bool) -> None:
    """Run PROGRAM when the verdict of health changes or a guest is restarted, as the unit corral-notify does.

    The program gets one JSON object on its standard input. Run the command on all nodes; one of them sends each
    notice."""
    if shutil.which(program[0]) is None:
        raise ConfigurationError(f"{quoted(program[0])} is not a program; create it, and make it executable")

    async def run() -> None:
        corrald = Corrald(socket, limit_s=ASK_S)
        try:
            if not test:
                task = asyncio.create_task(Notifying(corrald, program).run())
                for number in (signal.SIGTERM, signal.SIGINT):
                    asyncio.get_running_loop().add_signal_handler(number, task.cancel)
                with suppress(asyncio.CancelledError):
                    await task
            elif error := await run_program(
                program, await take_snapshot(corrald), {"event": "test", "summary": TEST, "text": TEST}
            ):
                raise ClusterError(error)
            else:
                tell("the program has taken the notice")
        finally:
            await corrald.close()

    start_logging("corral-notify")
    asyncio.run(run())
