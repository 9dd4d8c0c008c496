"""The table of `raftq` commands, and the function that runs the requested one.

Only the module of that command is imported.
"""

import os
import sys
from collections.abc import Sequence
from importlib import import_module
from typing import Annotated, Any, Final

import typer

from raftq.cli import output
from raftq.cli.inputs.options import Commands
from raftq.cli.output import usage
from raftq.cli.output.typer_internals import CommandLineError

_GROUPS: Final[dict[str, dict[str, tuple[str, str]]]] = {
    "Commands": {
        "dev": ("commands.dev:dev", "Start a cluster on this machine."),
        "worker": ("commands.worker:worker", "Run the tasks of an App."),
        "call": ("commands.call:call", "Enqueue or schedule a call of an App's task."),
        "enqueue": ("commands.enqueue:enqueue", "Enqueue a raw payload."),
        "replay": ("commands.replay:replay", "Check new code against unfinished tasks."),
    },
    "Monitor and manage": {
        "doctor": ("commands.doctor:doctor", "Find problems and suggest fixes."),
        "top": ("top.command:top", "Watch nodes and queues."),
        "search": ("commands.search:search", "Search all tasks, including the history."),
        "stats": ("commands.statistics:stats", "Show failures and run times by task name."),
        "errors": ("commands.statistics:errors", "Show the most frequent errors."),
        "task": ("commands.task:app", "List, show, retry and cancel tasks."),
        "workflow": ("commands.workflow:app", "List and show workflows."),
        "queue": ("commands.queue:app", "List, configure, pause and purge queues."),
        "worker list": (
            "commands.worker_list:worker_list",
            "List workers and their running tasks.",
        ),
        "events": ("commands.events:app", "Stream task events."),
        "schedule": ("commands.schedule:app", "Manage periodic tasks."),
        "topic": ("commands.topic:app", "Publish, and bind queues to topics."),
        "limit": ("commands.limit:app", "Manage the limits of a limit key."),
        "quota": ("commands.quota:app", "Manage the cluster-wide quota."),
    },
    "Run a cluster": {
        "host": ("commands.host:app", "Set up, grow and change hosts."),
        "cluster": ("commands.cluster:app", "Show, add and remove nodes."),
        "group": ("commands.group:app", "Add capacity with more Raft groups."),
        "node": ("commands.node:app", "Check whether a node is ready."),
        "config": ("commands.config:app", "Show the connection settings."),
        "certs": ("commands.certs:app", "Create TLS certificates for nodes."),
        "token": ("commands.token:app", "Create API tokens for clients."),
        "backup": ("commands.backup:app", "Take, list and verify backups."),
        "restore": ("commands.restore:restore", "Restore a backup into a new cluster."),
        "recover": ("commands.restore:recover", "Create a backup from a surviving node."),
        "inspect": ("commands.restore:inspect", "Inspect a data directory or a backup."),
        "bench": ("commands.selftest:bench", "Measure this machine."),
    },
    "Process tasks from a script": {
        "lease": ("commands.lease:lease", "Lease tasks."),
        "extend": ("commands.lease:extend", "Extend a lease."),
        "ack": ("commands.lease:ack", "Record a task as done."),
        "fail": ("commands.lease:fail", "Record a failed attempt."),
        "requeue": ("commands.lease:requeue", "Return a leased task to its queue."),
    },
    "Test raftq itself": {
        "sim": ("commands.selftest:sim", "Simulate faults in virtual time."),
        "chaos": ("commands.selftest:chaos", "Inject faults into real processes."),
    },
}
"""Help panel → command name → (module and attribute, one-line summary)."""
_HIDDEN: Final = {"status": "commands.task_show:show"}
"""Released commands that the help shows under another name."""
_COMMANDS: Final = {
    **{name: place for panel in _GROUPS.values() for name, (place, _) in panel.items()},
    **_HIDDEN,
}
_NOT_ON_WINDOWS: Final = frozenset(
    {"dev", "worker", "replay", "bench", "sim", "chaos"}
    | {"host", "certs", "backup", "restore", "recover", "inspect"}
)
"""These run or import nodes or workers, or need Unix file locks and permissions."""


def build(only: str | None = None) -> typer.Typer:
    """Build the Typer application with all commands, or with just the command `only`."""
    app = _without_commands()
    for name, place in _COMMANDS.items():
        if (only is None or name == only) and _is_available(name):
            module, _, attribute = place.partition(":")
            command: Any = getattr(import_module(f"raftq.cli.{module}"), attribute)
            if isinstance(command, typer.Typer):
                app.add_typer(command, name=name)
            else:
                # `raftq call` passes unknown options on to the task.
                settings = {"ignore_unknown_options": True} if name == "call" else None
                app.command(name, context_settings=settings, hidden=name in _HIDDEN)(command)
    return app


def _is_available(name: str) -> bool:
    return sys.platform != "win32" or name not in _NOT_ON_WINDOWS


def _overview() -> typer.Typer:
    """Build placeholder commands for the top-level help and suggestions, without importing any."""
    app = _without_commands()
    for heading, commands in _GROUPS.items():
        for name, (_, summary) in commands.items():
            app.command(name, description=summary, rich_help_panel=heading)(lambda: None)
    return app


def _without_commands() -> typer.Typer:
    app = Commands(
        name="raftq",
        pretty_exceptions_enable=False,
        context_settings={
            "help_option_names": ["-h", "--help"],
            "token_normalize_func": usage.spelling,
        },
    )
    app.callback()(_root)
    return app


def print_version(wanted: bool) -> None:
    if wanted:
        from importlib.metadata import version

        print(f"raftq {version('raftq')}")
        raise typer.Exit


def _root(
    version: Annotated[
        bool,
        typer.Option(
            "--version", callback=print_version, is_eager=True, description="Print the version."
        ),
    ] = False,
) -> None:
    """A fault-tolerant task queue, replicated with Raft."""


def run(arguments: Sequence[str]) -> None:
    """Run the command line with these arguments and exit."""
    usage.ARGUMENTS.set(arguments)
    if list(arguments[:2]) == ["worker", "list"]:
        arguments = ["worker list", *arguments[2:]]  # Any other second word names an App.
    first = usage.spelling(next((word for word in arguments if word != "--"), ""))
    if not _is_available(first):
        from raftq.common.platforms import not_on_windows

        output.notify(f"raftq: {not_on_windows(f'`raftq {first}`')}")
        sys.exit(output.EXIT_FAILED)
    if first in _COMMANDS:
        app = build(first)
    else:
        app = build() if "_RAFTQ_COMPLETE" in os.environ else _overview()

    command = typer.main.get_command(app)
    try:
        sys.exit(command(list(arguments), prog_name="raftq", standalone_mode=False))
    except OSError as error:
        from raftq.common.system_errors import explained

        output.notify(f"raftq: {explained(error)}")
        sys.exit(output.EXIT_FAILED)
    except typer.Abort:
        output.notify("nothing was done")
        sys.exit(output.EXIT_FAILED)
    except CommandLineError as error:
        sentence, advice = usage.explain(error)
        if sentence:  # A group without a subcommand has already printed its help.
            output.notify(f"raftq: {sentence}\n  {advice}")
        sys.exit(error.exit_code)
