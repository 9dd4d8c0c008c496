"""`raftq worker`: run an App's tasks."""

import asyncio
from pathlib import Path
from typing import Annotated

import typer

from raftq.app.execution.logs import Level, LogRouting, Style
from raftq.cli import output
from raftq.cli.inputs.options import Debug, option
from raftq.client.arguments.sizes import size_bytes
from raftq.client.arguments.task_options import read_option
from raftq.client.arguments.times import seconds
from raftq.protocol import limits
from raftq.protocol.errors import InvalidRequest
from raftq.worker.loop.settings import (
    CONCURRENCY_DEFAULT,
    DRAIN_SECONDS_DEFAULT,
    UNREAD_SECONDS_DEFAULT,
    WorkerSettings,
    parse_queue,
)
from raftq.worker.supervision.supervisor import require_watchfiles, supervise

Includes = Annotated[
    list[str] | None,
    option("MODULE", "Also import this module for its tasks. Repeatable.", "--include", "-I"),
]


def worker(
    app: Annotated[
        str | None, typer.Argument(description="The App, such as mail:app for `app` in mail.py.")
    ] = None,
    app_option: Annotated[
        str | None, option("MODULE:APP", "The App, given as in Celery.", "--app", "-A")
    ] = None,
    queue: Annotated[
        list[str] | None,
        option(
            "NAME",
            "A queue, or NAME:LIMIT to run at most LIMIT of its tasks at a time. "
            "Several queues, repeated or separated by commas, are tried in order. "
            "Defaults to all of the App's queues.",
            "--queue",
            "-q",
            "-Q",
        ),
    ] = None,
    include: Includes = None,
    concurrency: Annotated[
        int | None,
        typer.Option(
            "--concurrency",
            "-c",
            ge=1,
            description="Concurrent tasks per process. Defaults to 16, or to 1 with --debug.",
        ),
    ] = None,
    processes: Annotated[int, typer.Option(ge=1, description="Worker processes.")] = 1,
    threads: Annotated[
        int | None,
        typer.Option(
            ge=1, description="Threads per process for non-async tasks. Defaults to --concurrency."
        ),
    ] = None,
    children: Annotated[
        int | None,
        typer.Option(
            ge=1,
            description="Child processes per process, for tasks that run in one. Defaults to the "
            "usable CPUs.",
        ),
    ] = None,
    prefetch: Annotated[
        int | None,
        typer.Option(
            ge=0,
            description="Tasks that each process prefetches. By default, 0.1 s of work is "
            "prefetched while tasks are short.",
        ),
    ] = None,
    lease: Annotated[
        str,
        typer.Option(description="The lease duration: how soon a dead worker's task is retried."),
    ] = f"{limits.LEASE_MS_DEFAULT // 1_000}s",
    drain: Annotated[
        str, typer.Option(description="How long running tasks may take to finish at shutdown.")
    ] = f"{DRAIN_SECONDS_DEFAULT:g}s",
    unread: Annotated[
        str,
        typer.Option(
            description="How long a task that this App cannot decode, for example from a newer "
            "version, is requeued before it is dead. The same applies to a durable task that "
            "lacks the class of a recorded exception."
        ),
    ] = f"{UNREAD_SECONDS_DEFAULT / 3_600:g}h",
    child_tasks_max: Annotated[
        int | None,
        typer.Option(
            "--max-child-tasks",
            ge=1,
            description="Replace a child process after this many tasks.",
        ),
    ] = None,
    child_memory_max: Annotated[
        str | None,
        option(
            "SIZE",
            "Replace a child process that uses this much memory, such as 2GiB. A plain "
            "number is MiB.",
            "--max-child-memory",
        ),
    ] = None,
    process_tasks_max: Annotated[
        int | None,
        typer.Option(
            "--max-process-tasks",
            ge=1,
            description="Replace a worker process after this many tasks. Its running tasks finish.",
        ),
    ] = None,
    process_memory_max: Annotated[
        str | None,
        option(
            "SIZE",
            "Replace a worker process that uses this much memory, such as 2GiB. A plain "
            "number is MiB. Its running tasks finish.",
            "--max-process-memory",
        ),
    ] = None,
    reload: Annotated[
        bool,
        typer.Option(
            "--reload", description="Restart when a Python file in this directory changes."
        ),
    ] = False,
    log_level: Annotated[
        Level, typer.Option(case_sensitive=False, description="The minimum log level.")
    ] = "info",
    log_style: Annotated[
        Style,
        typer.Option(description="auto selects text on a terminal and json otherwise."),
    ] = "auto",
    log_runs: Annotated[
        bool, typer.Option("--log-runs", "-v", description="Also log each successful attempt.")
    ] = False,
    health_file: Annotated[
        str | None,
        option("FILE", "Write `starting` or `ready` here every 5 s.", envvar="RAFTQ_HEALTH_FILE"),
    ] = None,
    declare_only: Annotated[
        bool,
        typer.Option(
            "--declare-only", description="Store schedules, bindings and limits, and exit."
        ),
    ] = False,
    burst: Annotated[
        bool,
        typer.Option(
            "--burst", description="Exit once the queues have no task that is ready or running."
        ),
    ] = False,
    debug: Debug = False,
) -> None:
    """Run the tasks of an App until stopped by a signal.

    The first SIGTERM or Ctrl-C lets running tasks finish, and the second requeues them immediately.
    SIGHUP reloads the code. The worker connects to the App's addresses, or else to RAFTQ_ADDRESSES.
    It exits with status 0 if every attempt was settled. `raftq worker list` shows running workers.
    """
    target = app or app_option
    if not target or (app and app_option):
        problem = "the App is given twice" if target else "missing argument 'app'"
        output.abort(problem, "use `raftq worker mail:app` or `raftq worker -A mail:app`")
    if burst and reload:
        output.abort("--burst exits, so it cannot be combined with --reload")
    needs_supervisor = processes > 1 or reload or process_tasks_max or process_memory_max
    if debug and needs_supervisor:
        problem = "--debug runs a single process, and does not replace it"
        output.abort(problem, "omit --processes, --reload and the --max-process options")
    if debug and health_file is not None:  # Only warn: RAFTQ_HEALTH_FILE may have set it.
        output.notify("raftq: --debug has no supervisor, so the health file is not written")
    queues = [parse_queue(text) for text in _listed(queue)]
    settings = WorkerSettings(
        target=with_modules(target, include),
        queues=queues,
        concurrency=concurrency or (_slots_needed(queues) if debug else CONCURRENCY_DEFAULT),
        threads=threads,
        children=children,
        prefetch=prefetch,
        lease_seconds=read_option("--lease", lease, seconds),
        drain_seconds=read_option("--drain", drain, seconds),
        unread_seconds=read_option("--unread", unread, seconds),
        tasks_max=child_tasks_max,
        memory_max_bytes=_memory_limit("--max-child-memory", child_memory_max),
        process_tasks_max=process_tasks_max,
        process_memory_max_bytes=_memory_limit("--max-process-memory", process_memory_max),
        log_level=log_level,
        log_style=log_style,
        log_runs=log_runs,
        health_file=health_file,
        is_burst=burst,
        is_debugged=debug,
    )
    raise typer.Exit(_declare(settings) if declare_only else _run(settings, processes, reload))


def with_modules(target: str, include: list[str] | None) -> str:
    return ",".join([target, *filter(None, _listed(include))])


def _listed(given: list[str] | None) -> list[str]:
    """Split a repeatable option whose values may also be separated by commas, as in Celery."""
    return [name.strip() for text in given or [] for name in text.strip(", ").split(",")]


def _slots_needed(queues: list[tuple[str, int | None]]) -> int:
    """Return the least concurrency: a slot for each queue with a limit, and one for the others."""
    return len({name if limit else None for name, limit in queues}) or 1


def _memory_limit(flag: str, text: str | None) -> int | None:
    return None if text is None else read_option(flag, text, _memory_bytes)


def _memory_bytes(text: str) -> int:
    size = size_bytes(f"{text}MiB" if text.strip().isdecimal() else text)
    if size < limits.MIB:
        raise InvalidRequest("it must be at least 1MiB")
    return size


def _declare(settings: WorkerSettings) -> int:
    from raftq.worker.supervision.registration import declare_once
    from raftq.worker.supervision.validation import load_and_validate

    logs = LogRouting(settings.log_level, settings.log_style, "parent")
    app, plan = load_and_validate(settings)
    logs.finish_startup()
    return output.run(lambda: declare_once(app, plan.queues))


def _run(settings: WorkerSettings, processes: int, reload: bool) -> int:
    if settings.is_debugged:
        from raftq.worker.supervision.debugging import run_for_debugger

        return run_for_debugger(settings)
    if reload:
        require_watchfiles()
    # `manage.py` may have configured logging already.
    LogRouting(settings.log_level, settings.log_style, "parent").finish_startup()
    return asyncio.run(supervise(settings, processes, Path.cwd() if reload else None))
