"""The commands of `raftq`, as Typer builds them."""

from functools import cache

import typer.main

from raftq.cli.commands import build


@cache
def commands():
    """Return every command and group by its name, such as `task list`, including hidden ones."""
    tree = {}
    for name, command in typer.main.get_command(build()).commands.items():
        tree[name] = command
        for child, subcommand in getattr(command, "commands", {}).items():
            tree[f"{name} {child}"] = subcommand
    return tree
