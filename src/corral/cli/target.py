"""Finds the corrald through which a command reaches its cluster, on this machine, in the directory of `corral up`,
or by ssh with the directory of `corral init`."""

import asyncio
import os
from contextlib import closing, suppress
from pathlib import Path
from typing import Final

import click
from click.core import ParameterSource

from corral.asking import answer_to, ask, is_served
from corral.base.errors import AccessDenied, ClusterError, ConfigurationError
from corral.base.text import shell_word
from corral.cli.output import ask_secret, tell
from corral.deploy.directory import InitDirectory
from corral.ipc.answers import MEMBERSHIP, MembershipState
from corral.localcluster.layout import Layout
from corral.real.installation import local_node_of

ANSWER_SECONDS: Final = 1.5  # A paused node never answers.


def cluster_socket(directory: Path) -> str:
    """Returns the socket of a member, for a command that has `dir_option`. --dir comes first, then --socket, then
    ./corral-local, and last the node on this machine. It does not read cluster.toml, which may have a wrong edit."""
    context = click.get_current_context()
    named_socket = context.find_root().get_parameter_source("socket") is ParameterSource.COMMANDLINE
    named_directory = context.get_parameter_source("directory") is not ParameterSource.DEFAULT
    if not named_directory and (named_socket or not os.path.exists(directory / "cluster.toml")):
        return str(context.obj)
    if (init := init_directory_at(directory)) is not None:
        return _by_ssh(init)
    found = (local_node_of(str(path)) for path in directory.glob("node*/corrald.sock"))
    sockets = [str(each.socket) for each in sorted(filter(None, found))]
    if (socket := asyncio.run(_best(sockets))) is None:
        raise ClusterError(
            f"no node of a cluster in {directory} answers; `corral up --dir {shell_word(str(directory))}` starts them"
        )
    return socket


def init_directory_at(directory: Path) -> InitDirectory | None:
    """Returns the directory if it is one of `corral init`, which has no directories of nodes."""
    init = InitDirectory(directory.absolute())
    return init if init.exists and not Layout(directory).node_directories() else None


def init_directory_here(socket: str) -> InitDirectory | None:
    """Returns the only directory of `corral init` in or at the present directory. If this machine is a node, only the
    directories of its cluster count."""
    own = answer_to(MEMBERSHIP, socket).cluster if asyncio.run(is_served(socket)) else None
    try:
        places = [Path.cwd(), *sorted(Path.cwd().iterdir())]
    except OSError:
        return None
    found = []
    for path in places:
        with suppress(ClusterError):
            if (init := init_directory_at(path)) and init.has_authority and own in (None, init.config().name):
                found.append(init)
    if len(found) > 1:
        listed = ", ".join(each.root.name for each in found)
        raise ConfigurationError(f"there are several directories of clusters here ({listed}); name one with --dir")
    if found:
        tell(f"cluster {found[0].config().name}, with its directory {found[0].root}")
    return found[0] if found else None


def _by_ssh(init: InitDirectory) -> str:
    """Returns a socket that leads to a member until the command ends."""
    from corral.deploy import changing  # Only this way needs their large libraries.
    from corral.deploy.ssh.site import InstalledSite, Ways

    context = click.get_current_context()
    socket = context.with_resource(closing(InstalledSite(Ways(str(context.obj), init), ask_secret))).socket()
    init.require_cluster(changing.current(socket))
    return socket


async def _best(sockets: list[str]) -> str | None:
    """Returns the first node that is active, or otherwise the first that answers."""
    answering = None
    for socket in sockets:
        state = await _state(socket)
        if state is not None and state.active and state.lease:
            return socket
        if state is not None:
            answering = answering or socket
    return answering


async def _state(socket: str) -> MembershipState | None:
    try:
        return MEMBERSHIP.read(await asyncio.wait_for(ask(socket, MEMBERSHIP.what), ANSWER_SECONDS))
    except AccessDenied:
        raise
    except (ClusterError, TimeoutError):
        return None
