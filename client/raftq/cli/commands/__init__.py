"""The commands of `raftq`, each in the module of its name.

Only the module of the command that was asked for is imported.
"""

import os
import sys
from collections.abc import Sequence
from importlib import import_module
from typing import Annotated, Any, Final

import typer

from raftq.cli import output, usage

_GROUPS: Final[dict[str, dict[str, tuple[str, str]]]] = {
    "Commands": {
        "dev": ("commands.dev:dev", "Start a cluster on this machine."),
        "worker": ("commands.worker:worker", "Run the tasks of an App."),
        "call": ("commands.call:app", "Enqueue or schedule a call of an App's task."),
        "enqueue": ("commands.enqueue:enqueue", "Enqueue a payload of your own."),
        "status": ("commands.task:show", "Show a task, with its result or error."),
    },
    "See what happens, and step in": {
        "doctor": ("commands.doctor:doctor", "Say what is wrong, and what mends it."),
        "top": ("top.command:top", "Watch nodes and queues."),
        "task": ("commands.task:app", "List, show, retry and cancel tasks."),
        "queue": ("commands.queue:app", "List, pause, set and empty queues."),
        "worker list": ("commands.worker_list:worker_list", "List workers and what they run."),
        "events": ("commands.events:app", "Follow what becomes of tasks."),
        "schedule": ("commands.schedule:app", "Enqueue tasks again and again."),
        "topic": ("commands.topic:app", "Publish, and bind queues to topics."),
        "limit": ("commands.limit:app", "Limit the tasks of a key."),
        "quota": ("commands.quota:app", "Limit what the cluster takes in."),
    },
    "Run a cluster": {
        "cluster": ("commands.cluster:app", "Show, add and remove nodes."),
        "node": ("commands.node:app", "Ask whether a node is ready."),
        "config": ("commands.config:app", "Show which cluster commands go to."),
        "certs": ("commands.certs:app", "Make certificates for nodes."),
        "token": ("commands.token:app", "Make tokens for clients."),
        "backup": ("commands.backup:app", "Take and verify backups."),
        "restore": ("commands.restore:restore", "Make a new cluster of a backup."),
        "recover": ("commands.restore:recover", "Make a backup of a surviving node."),
        "inspect": ("commands.inspect:inspect", "Look into a data folder or a backup."),
        "bench": ("bench.command:bench", "Measure this machine."),
    },
    "Be a worker, from a script": {
        "lease": ("commands.lease:lease", "Take tasks."),
        "extend": ("commands.lease:extend", "Prolong a lease."),
        "ack": ("commands.lease:ack", "Record a task as done."),
        "fail": ("commands.lease:fail", "Record a failed run."),
        "requeue": ("commands.lease:requeue", "Give a task back."),
    },
    "For work on raftq itself": {
        "sim": ("commands.selftest:sim", "Simulate disasters in virtual time."),
        "chaos": ("commands.selftest:chaos", "Hurt a cluster of real processes."),
    },
}
"""Heading of the help → command → its module and function or group, and its line in the help."""
_COMMANDS: Final = {name: place for each in _GROUPS.values() for name, (place, _) in each.items()}


def build(only: str | None = None) -> typer.Typer:
    """Return the command line; with `only`, the part of it that this command needs."""
    app = _without_commands()
    for name, place in _COMMANDS.items():
        if only is None or name == only:
            module, _, attribute = place.partition(":")
            command: Any = getattr(import_module(f"raftq.cli.{module}"), attribute)
            if isinstance(command, typer.Typer):
                # Without a name, the one command of a Typer becomes one of ours.
                is_group = command.registered_callback or len(command.registered_commands) > 1
                app.add_typer(command, name=name if is_group else None)
            else:
                app.command(name)(command)
    return app


def _overview() -> typer.Typer:
    """Return the commands by name alone, for the help and for suggestions; none is imported."""
    app = _without_commands()
    for heading, commands in _GROUPS.items():
        for name, (_, summary) in commands.items():
            app.command(name, help=summary, rich_help_panel=heading)(lambda: None)
    return app


def _without_commands() -> typer.Typer:
    app = typer.Typer(
        name="raftq",
        no_args_is_help=True,
        pretty_exceptions_enable=False,
        context_settings={
            "help_option_names": ["-h", "--help"],
            "token_normalize_func": usage.spelling,
        },
    )
    app.callback()(_root)
    return app


def print_version(wanted: bool) -> None:
    """Print the version and end, if that is wanted."""
    if wanted:
        from importlib.metadata import version

        print(f"raftq {version('raftq')}")
        raise typer.Exit


def _root(
    version: Annotated[
        bool,
        typer.Option("--version", callback=print_version, is_eager=True, help="Print the version."),
    ] = False,
) -> None:
    """A task queue that survives its own servers."""


def run(arguments: Sequence[str]) -> None:
    """Run the command line with these arguments; ends the process."""
    usage.ARGUMENTS.set(arguments)
    if list(arguments[:2]) == ["worker", "list"]:
        arguments = ["worker list", *arguments[2:]]  # Any other word there names an App.
    first = usage.spelling(next((each for each in arguments if each != "--"), ""))
    if first in _COMMANDS:
        app = build(first)
    else:
        app = build() if "_RAFTQ_COMPLETE" in os.environ else _overview()
    try:
        sys.exit(app(list(arguments), prog_name="raftq", standalone_mode=False))
    except OSError as error:
        from raftq.protocol.system_errors import explained

        output.say(f"raftq: {explained(error)}")
        sys.exit(output.EXIT_FAILED)
    except typer.Abort:
        output.say("nothing was done")
        sys.exit(output.EXIT_FAILED)
    except typer.TyperException as error:
        sentence, advice = usage.explain(error)
        if sentence:  # A group without a command has printed its help instead.
            output.say(f"raftq: {sentence}\n  {advice}")
        sys.exit(error.exit_code)
