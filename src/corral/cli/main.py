"""corral: the command line. It has one sub-command per package; each file beside this one has one group of commands.

Exit status: 0 done, 1 the cluster refused or failed, 2 wrong usage, 3 wrong configuration.
"""

import atexit
import errno
import gc
import os
import sys
from importlib import import_module
from typing import Any, Final

import click

import corral
from corral.base.errors import ClusterError, ConfigurationError
from corral.base.troubles import lines_of
from corral.cli.commands import Commands
from corral.cli.output import escaped_usage_errors, tell
from corral.real.systemd import escape_last_resorts

ENGINES = "compiled engines" if corral.compiled() else "engines in pure Python"
# These modules are imported when they are used. So a command starts quickly, and Ctrl-C does not meet a half-imported
# module.
COMMANDS: Final = {
    "cert": "corral.cli.cert",
    "cman": "corral.cli.cman",
    "config": "corral.cli.config",
    "demo": "corral.cli.setup.demo",
    "dlm": "corral.cli.dlm",
    "down": "corral.cli.setup.local",
    "event": "corral.cli.event",
    "explain": "corral.cli.monitor.explain",
    "fence": "corral.cli.fence",
    "gfs": "corral.cli.gfs.commands",
    "group": "corral.cli.group",
    "health": "corral.cli.monitor.health",
    "init": "corral.cli.setup.init",
    "init-step": "corral.cli.setup.initstep",
    "install-mount-helper": "corral.cli.gfs.mounthelper",
    "link": "corral.cli.link",
    "join": "corral.cli.node.join",
    "metrics": "corral.cli.monitor.metrics",
    "node": "corral.cli.node.commands",
    "node-step": "corral.cli.node.step",
    "providers": "corral.cli.setup.providers",
    "renew": "corral.cli.cert",
    "report": "corral.cli.monitor.report",
    "status": "corral.cli.setup.local",
    "top": "corral.cli.monitor.top",
    "up": "corral.cli.setup.local",
    "upgrade": "corral.cli.setup.upgrade",
    "watch": "corral.cli.event",
    "web": "corral.cli.monitor.web",
}
# The messages of the kernel and of click end so if the user lacks a right.
DENIALS: Final = (os.strerror(errno.EACCES), os.strerror(errno.EPERM), "is not readable.", "is not writable.")


def _refuse(first: str, *more: str) -> None:
    """Prints an error. A denial that names no next step gets one."""
    if first.endswith(DENIALS) and os.geteuid() != 0:
        first = f"{first.removesuffix('.')}; use sudo, or run this as a user who has access"
    tell(f"corral: {first}", *more)


class Sentences(Commands):
    """Shows errors as one sentence with the cause and the next step, never as a traceback."""

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        """Runs as the program of this process. At its end, Python would search all modules for cycles several times,
        which takes a quarter of the time of a short command."""
        atexit.register(gc.freeze)
        return super().__call__(*args, **kwargs)

    def list_commands(self, ctx: click.Context) -> list[str]:
        return list(COMMANDS)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        if cmd_name not in COMMANDS:
            return None
        command = getattr(import_module(COMMANDS[cmd_name]), cmd_name.replace("-", "_"))
        assert isinstance(command, click.Command)
        return command

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        with escaped_usage_errors():
            return super().parse_args(ctx, args)

    def invoke(self, ctx: click.Context) -> Any:
        with escaped_usage_errors():
            return self._invoke(ctx)

    def _invoke(self, ctx: click.Context) -> Any:
        try:
            return super().invoke(ctx)
        except click.NoSuchOption as error:
            if error.ctx is not None and any(error.option_name in option.opts for option in self.params):
                rest = error.ctx.command_path.removeprefix(ctx.command_path).strip()
                error.ctx.fail(f"{error.option_name} goes before the command: corral {error.option_name} ... {rest}")
            raise
        except click.BadParameter as error:
            if not error.message.endswith(DENIALS):
                raise
            _refuse(error.message)
            ctx.exit(1)
        except ConfigurationError as error:
            _refuse(*lines_of(error))
            ctx.exit(3)
        except ClusterError as error:
            _refuse(*lines_of(error))
            ctx.exit(1)
        except BrokenPipeError:
            # The reader of our output has ended, as `head` does, so there is nothing to report and no reader for it.
            os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
            ctx.exit(1)
        except OSError as error:
            # Errors that were not expected where they occurred, such as a full disk or a directory of another user.
            where = f"{error.filename}: " if error.filename is not None else ""
            _refuse(f"{where}{error.strerror or error}")
            ctx.exit(1)
        return None


@click.group(cls=Sentences, context_settings={"help_option_names": ["-h", "--help"]})
@click.option(
    "--socket",
    envvar="CORRAL_SOCKET",
    default="/run/corral/corrald.sock",
    show_default=True,
    show_envvar=True,
    help="Unix socket of the corrald that receives the command.",
)
@click.version_option(package_name="corral", message=f"%(prog)s %(version)s, {ENGINES}")
@click.pass_context
def main(context: click.Context, socket: str) -> None:
    """Cluster services for Linux: membership, fencing, locks and a shared-disk filesystem."""
    context.obj = socket
    escape_last_resorts()


if __name__ == "__main__":
    main()
