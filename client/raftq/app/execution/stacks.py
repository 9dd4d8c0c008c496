"""Samples where the attempts in this process are. It reads no local variables.

An attempt may run in several threads and asyncio tasks, which are its *strands*. Their context
variables identify the attempt.
"""

import asyncio
import contextvars
import os
import traceback
from collections.abc import Callable, Container, Iterator
from functools import lru_cache, partial
from itertools import dropwhile
from typing import Any, Final, NamedTuple

from msgspec import Struct, structs

from raftq.app.context import Context
from raftq.app.errors.remote_error import with_own_paths
from raftq.app.execution.stack_internals import (
    SourceLine,
    awaiting_lines,
    thread_lines,
)
from raftq.app.jobs.run_control import current_run
from raftq.app.jobs.thread_contexts import thread_contexts
from raftq.presentation.tracebacks import library_of
from raftq.protocol.stacks import STEPS_MAX

STRAND_SEPARATOR: Final = "\nAt the same time:\n"
_STRANDS_MAX: Final = 5
"""How many different strands of one attempt are shown."""


class StackSample(Struct, array_like=True, frozen=True):
    """Where one attempt is. A child process sends this, so the order of fields must not change."""

    place: str
    text: str
    steps: list[str] = []
    has_time_limit: bool = False
    position: int = 0
    """A hash of the running steps, and of the application's frames in all strands."""


class _Strand(NamedTuple):
    owner: object
    """A thread's id or an asyncio task."""
    lines: tuple[SourceLine, ...]
    """Outermost first."""
    is_running: bool
    """False for a suspended asyncio task."""


class TaskLoop(NamedTuple):
    loop: asyncio.AbstractEventLoop
    thread_id: int
    is_blocked: bool


def sample_attempts(tokens: Container[int], loop: TaskLoop | None = None) -> dict[int, StackSample]:
    """Return a stack sample of each running attempt, by fencing token. This reads source files."""
    attempts: dict[int, tuple[Context, list[_Strand]]] = {}
    for variables, read_strand in _strand_readers(loop):
        context = variables.get(current_run)
        if isinstance(context, Context) and any(token in tokens for token in _tokens(context)):
            _, strands = attempts.setdefault(context.token, (context, []))
            strands.append(read_strand())
    samples: dict[int, StackSample] = {}
    for context, strands in attempts.values():
        if sample := _sample(context, strands):
            if loop and loop.is_blocked and not any(strand.is_running for strand in strands):
                sample = structs.replace(sample, place="an event loop that another task blocks")
            samples |= dict.fromkeys(_tokens(context), sample)  # A batch has a token for each item.
    return samples


def coroutine_traceback(coroutine: object) -> str:
    """Return a traceback of where a coroutine is suspended, down to the innermost one."""
    lines = tuple(awaiting_lines(coroutine))
    return "Traceback (most recent call last):\n" + _formatted(lines)


def _tokens(context: Context) -> list[int]:
    return [item.token for item in context.batch] or [context.token]


def _strand_readers(
    loop: TaskLoop | None,
) -> Iterator[tuple[contextvars.Context, Callable[[], _Strand]]]:
    """Yield the context variables and a stack reader for each thread and asyncio task."""
    for thread_id, variables in thread_contexts.copy().items():
        yield variables, partial(_thread_strand, thread_id, variables)
    if loop is not None:
        for task in asyncio.all_tasks(loop.loop):
            yield task.get_context(), partial(_task_strand, task, loop)


def _thread_strand(thread_id: int, variables: contextvars.Context) -> _Strand:
    lines = thread_lines(thread_id)
    is_same_call = thread_contexts.get(thread_id) is variables
    return _Strand(thread_id, _without_runners(lines) if is_same_call else (), is_running=True)


def _task_strand(task: asyncio.Task[Any], loop: TaskLoop) -> _Strand:
    """Read a task's stack from the loop's thread if it is running, or else from its `await`s."""
    if asyncio.current_task(loop.loop) is task:
        lines = thread_lines(loop.thread_id)
        if asyncio.current_task(loop.loop) is task:  # The loop may have switched tasks meanwhile.
            return _Strand(task, _without_runners(lines), is_running=True)
    return _Strand(task, _without_runners(awaiting_lines(task.get_coro())), is_running=False)


def _without_runners(lines: list[SourceLine]) -> tuple[SourceLine, ...]:
    """Start at the application's first frame, if there is one."""
    return tuple(dropwhile(lambda line: not _is_app_code(line), lines)) or tuple(lines)


def _relevant_stacks(strands: list[_Strand], caller: object) -> list[tuple[SourceLine, ...]]:
    """Return the stacks to show, starting with the one that most likely holds the attempt up."""

    def relevance(strand: _Strand) -> tuple[object, ...]:
        """Rank other running threads or tasks above the caller, and then by depth in libraries."""
        is_helper = strand.owner != caller  # `caller` runs the task's function itself.
        # A strand that is deep in a library is not merely waiting for the other strands.
        library_frames = sum(_library(line.path) not in (None, "raftq") for line in strand.lines)
        return is_helper and strand.is_running, library_frames, is_helper, strand.lines

    ordered = sorted(strands, key=relevance, reverse=True)
    # Omit the idle background tasks of libraries, which have only inherited the attempt's context.
    shown = [
        lines
        for owner, lines, is_running in ordered
        if lines and (_is_app_code(lines[0]) or is_running or owner is caller)
    ]
    return sorted(shown, key=lambda lines: not _is_app_code(lines[0]))  # Application code first.


def _sample(context: Context, strands: list[_Strand]) -> StackSample | None:
    """Describe an attempt by its stacks and running steps, or return None if it has no stack."""
    assert context._run is not None
    caller, journal = context._run._caller, context._run._journal
    shown = _relevant_stacks(strands, caller)
    if not shown:
        return None
    distinct = list(dict.fromkeys(shown))
    text = STRAND_SEPARATOR.join(map(_formatted, distinct[:_STRANDS_MAX]))
    app_stacks = [tuple(filter(_is_app_code, lines)) for lines in shown if _is_app_code(lines[0])]
    main_stack = app_stacks[0] if app_stacks else shown[0]
    innermost = main_stack[-1]
    steps = journal.calls.running_steps() if journal else []
    step_names = [step.name for step in steps]
    are_steps_limited = bool(steps) and all(step.has_timeout for step in steps)
    return StackSample(
        place=f"{os.path.basename(innermost.path)}:{innermost.number}",
        text=context.secrets.text(text).encode(errors="replace").decode(),  # No lone surrogates.
        steps=step_names[:STEPS_MAX],
        has_time_limit=context._control.deadline is not None or are_steps_limited,
        position=hash((*step_names, *sorted(app_stacks))),  # A change counts as progress.
    )


def _is_app_code(line: SourceLine) -> bool:
    return _library(line.path) is None


@lru_cache(maxsize=1_024)
def _library(path: str) -> str | None:
    return library_of(with_own_paths(f'File "{path}').removeprefix('File "'))


@lru_cache(maxsize=128)
def _formatted(lines: tuple[SourceLine, ...]) -> str:
    frames = [traceback.FrameSummary(*line) for line in lines]
    return with_own_paths("".join(traceback.format_list(frames)))
