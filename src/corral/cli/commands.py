"""A group of commands that suggests the nearest name for a misspelt command, with every version of click."""

from copy import copy
from difflib import get_close_matches

import click


class Commands(click.Group):
    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        name, known = args[0], self.list_commands(ctx)
        close = get_close_matches(name, known, n=1)
        if name not in known and not name.startswith("-") and close and not ctx.resilient_parsing:
            ctx.fail(f"No such command {name!r}. Did you mean {close[0]!r}?")
        return super().resolve_command(ctx, args)

    def add_hidden_alias(self, name: str, command: click.Command) -> None:
        """Keeps the released name of a command that has a better one now."""
        alias = copy(command)
        alias.name, alias.hidden = name, True
        self.add_command(alias)
