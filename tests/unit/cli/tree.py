"""Walks all commands, also the hidden ones."""

import click

from corral.cli.main import main


def commands(command=main, path=()):
    yield " ".join(path), command
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            yield from commands(command.get_command(context, name), (*path, name))
