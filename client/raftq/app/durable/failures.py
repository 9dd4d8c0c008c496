"""The failures of operations that a task has received in this run, and what becomes of them.

A new failure is *held* in memory. Once another operation may have acted on it, it is *recorded*, so
that replays raise it again. A *forgotten* failure is not replayed, so its step runs again. `decide`
chooses what happens to each failure when an exception ends the attempt.
"""

import asyncio
import threading
import time
import traceback
from collections import deque
from collections.abc import Iterator, Sequence
from contextvars import Context
from dataclasses import dataclass
from enum import Enum, auto
from functools import partial
from itertools import dropwhile
from math import inf
from types import FrameType
from typing import Any, Final, NamedTuple

from msgspec import structs

from raftq.app.durable import asyncio_internals, exception_records, notes
from raftq.app.durable.exceptions.interpreter_internals import calling_frames
from raftq.app.durable.notes import Note
from raftq.app.durable.operation import DurableOperation
from raftq.app.errors import (
    CancelRequested,
    DoNotRetry,
    InvalidStep,
    RetryLater,
    TaskFailed,
    UnreadableResult,
    WaitTimeout,
)
from raftq.app.errors.frozen import set_context
from raftq.app.errors.groups import drop_tracebacks, leaves, paths
from raftq.app.errors.remote_error import headline, type_name
from raftq.app.serialization.secrets import SecretMask
from raftq.protocol import limits
from raftq.protocol.steps import FailedStep, RecordedStep, StepKind

_CANCELLED: Final = "cancelled by the task"
_LATEST_MAX: Final = 16
_DETAILED_BYTES_MAX: Final = 1 * limits.MIB
"""Once the failures of a task take this much, further ones keep only their classes."""
_OPERATION_ERRORS: Final = (WaitTimeout, TaskFailed, CancelRequested, UnreadableResult, InvalidStep)
"""What an operation raises, other than the failure of a step's function."""
_WAIT_ERRORS: Final = {StepKind.TIMEOUT: WaitTimeout, StepKind.TASKS: TaskFailed}


class FailureState(Enum):
    """What has become of a failure that the task has received.

    A failure *escapes* if the attempt ends with it, or with an exception that its handler raised.
    `decide` chooses among the five final states.

        the step raises                       a replay raises it again
              |                                          |
              v        another operation begins          v
            HELD ----------------------------------> RECORDED
              | |                                      | |
      escapes | '------------> FORGOTTEN <-------------' | escapes
              v                                  .-------+-------.
           ESCAPED                               v               v
                                              HANDLED     SETTLED or KEPT
    """

    HELD = auto()
    """Nothing has acted on it yet, so a crash lets the step run again."""
    RECORDED = auto()
    """An operation may have acted on it, so every replay raises it."""
    ESCAPED = auto()
    """The next attempt runs the step again."""
    FORGOTTEN = auto()
    """The same, because of `RetryLater`, or because it followed from a step that runs again."""
    HANDLED = auto()
    """The same with a warning, because a lenient task has acted on it."""
    SETTLED = auto()
    """It stays recorded, and the task is dead, because a retry would only raise it again."""
    KEPT = auto()
    """It stays recorded, and the retry repeats its handler, which raised an unrelated exception."""


_STAYING: Final = (FailureState.SETTLED, FailureState.KEPT)


class Thrown(NamedTuple):
    """An exception that has left an asyncio task, or the cancellation of an operation."""

    error: BaseException
    context: BaseException | None
    waiting_frames: list[FrameType]
    """The frames that a TaskGroup or a timeout may reach with another exception in its place."""


@dataclass(slots=True, eq=False)
class StepFailure:
    operation: DurableOperation
    error: BaseException
    stored: FailedStep
    note: Note
    state: FailureState
    number: int = 0
    """How many failures the task had received before this one."""
    task: asyncio.Task[Any] | None = None

    @property
    def is_cancellation(self) -> bool:
        return self.note.cancelled_ms is not None


class Failures:
    """The threads of a task may share this."""

    def __init__(self, secrets: SecretMask) -> None:
        self._secrets: Final = secrets
        self._lock: Final = threading.RLock()
        self._count = self._bytes = 0
        self._held: list[StepFailure] = []
        self.received: Final[list[StepFailure]] = []
        """The held and the recorded failures, in the order in which the task received them."""
        self.received_count = 0
        self._latest: Final = deque[BaseException](maxlen=_LATEST_MAX)
        """For `release`. They include retried and dropped failures, which `received` lacks."""
        self.periods: Final[dict[int, tuple[float, float]]] = {}
        """By position, when the new failures of this run began and ended."""
        self.contexts: Final = _ExceptionContexts()

    def load(self, recorded: Sequence[FailedStep]) -> None:
        self._count, self._bytes = len(recorded), sum(map(_bytes_of, recorded))

    def hold(self, operation: DurableOperation, error: BaseException, note: Note) -> None:
        """Hold a new failure, or raise InvalidStep if the task has too many."""
        self.drop_inner(operation)
        with self._lock:
            if self._is_full:  # A loop that polls one step loses only its count of calls.
                self._drop([held for held in self._held if held.stored.name == operation.name][-1:])
            stored = self.describe(operation, operation.position, error, note)
            self._receive(StepFailure(operation, error, stored, note, FailureState.HELD))

    def note_replayed(self, operation: DurableOperation, error: BaseException) -> None:
        """Add the failure that a replay has raised again from an operation's record."""
        record = operation.record
        assert record is not None
        assert isinstance(record.stored, FailedStep)
        failure = StepFailure(operation, error, record.stored, record.note, FailureState.RECORDED)
        with self._lock:
            self._receive(failure)

    def _receive(self, failure: StepFailure) -> None:
        operation = failure.operation
        failure.number, failure.task = self.received_count, operation.task
        self.received.append(failure)
        self.received_count += 1
        if failure.is_cancellation:
            self.contexts.thrown.append(Thrown(failure.error, None, calling_frames()))
        if operation.task is not None and operation.note.is_branch:
            self.contexts.watch(operation.task)
        if failure.state is FailureState.HELD:
            self._held.append(failure)

    def describe(
        self,
        operation: DurableOperation,
        position: int,
        error: BaseException,
        note: Note,
        prefix: str = "",
    ) -> FailedStep:
        """Return the record of a failure, and count it towards the task's limits."""
        with self._lock:
            if self._is_full:
                raise InvalidStep(
                    f"step {operation.name!r} failed, and a task can record "
                    f"{limits.STEP_FAILURES_MAX} failures: continue with run.again"
                ) from error
            is_brief = self._bytes > _DETAILED_BYTES_MAX
            text = _CANCELLED
            if note.cancelled_ms is None:
                shown, message = headline(error)
                text = type_name(type(shown)) + ("" if is_brief else f": {message}")
                exception = exception_records.record_of(error, only_class=is_brief)
                note = structs.replace(
                    note, exception=exception, children=None, child_calls=b"", child_tasks=None
                )
            text = shortened(prefix + self._secrets.text(text))
            stored = FailedStep(operation.name, position, text, True, notes.encode(note))
            if operation.began_at:
                self.periods[position] = operation.began_at, operation.ended_at or time.monotonic()
            self._latest.append(error)
            self._count += 1
            self._bytes += _bytes_of(stored)
            return stored

    @property
    def _is_full(self) -> bool:
        return self._count >= limits.STEP_FAILURES_MAX

    def held(self) -> list[StepFailure]:
        return list(self._held)

    def held_before(self, operation: DurableOperation) -> list[StepFailure]:
        """Return the held failures that the task may have acted on by calling an operation."""
        enclosing = [operation.outer]  # It ends with None, which stands for the task's body.
        while (step := enclosing[-1]) is not None:
            enclosing.append(step.outer)
        seen = [failure for failure in self.held() if failure.number < operation.seen_failures]
        # A failure inside a concurrent step is not visible to this operation.
        return [failure for failure in seen if failure.operation.outer in enclosing]

    def note_recorded(self, failures: Sequence[StepFailure]) -> None:
        with self._lock:
            for failure in failures:
                failure.state = FailureState.RECORDED
            self._held = [failure for failure in self._held if failure.state is FailureState.HELD]

    def release(self) -> None:
        """Drop the references to the frames and asyncio tasks of a run that has ended."""
        drop_tracebacks([*self._latest, *(failure.error for failure in self.received)])
        for failure in self.received:
            failure.task = None
        self.contexts.clear()

    def drop_inner(self, outer: DurableOperation) -> None:
        """Drop the held failures inside a step that has ended. Its own outcome replaces them."""
        if self._held:
            with self._lock:
                self._drop([failure for failure in self._held if failure.operation.outer is outer])

    def _drop(self, failures: Sequence[StepFailure]) -> None:
        for failure in failures:
            self._held.remove(failure)
            self.received.remove(failure)
            self.periods.pop(failure.stored.position, None)
            self._count -= 1
            self._bytes -= _bytes_of(failure.stored)


class _ExceptionContexts:
    """Keeps the `__context__` with which an exception left an asyncio task.

    If the coroutine that awaits the task is handling another exception, Python overwrites that
    attribute. It would then no longer show in which handler the exception was raised.
    """

    def __init__(self) -> None:
        self._watched: Final[set[asyncio.Task[Any]]] = set()
        self.thrown: Final[list[Thrown]] = []
        """Those of the whole run, in order. A handler may have caught them instead of a failure."""

    def watch(self, task: asyncio.Task[Any]) -> None:
        if task not in self._watched:
            self._watched.add(task)
            # This callback must precede the one that wakes a coroutine which awaits the task.
            earlier = asyncio_internals.done_callbacks(task)
            keep = partial(self._keep, asyncio_internals.group_parent(task))
            for callback, _ in earlier:
                task.remove_done_callback(callback)
            task.add_done_callback(keep, context=Context())
            for callback, context in earlier:
                task.add_done_callback(callback, context=context)

    def _keep(self, parent: asyncio.Task[Any] | None, task: Any) -> None:
        if (error := asyncio_internals.peek_exception(task)) is not None:
            frames = [] if parent is None else list(asyncio_internals.waiting_frames(parent))
            self.thrown.append(Thrown(error, error.__context__, frames))

    def clear(self) -> None:
        self._watched.clear()
        self.thrown.clear()

    def restore(self) -> None:
        """Give each exception the context that it had in the first task that it left."""
        for error, context, _ in reversed(self.thrown):
            set_context(error, context or error.__context__)


def shortened(text: str) -> str:
    """Truncate a string, so that the cluster accepts it with a failure."""
    return text[: limits.STEP_ERROR_CHARACTERS_MAX].encode(errors="replace").decode()


def _bytes_of(stored: FailedStep) -> int:
    return len(stored.error) + len(stored.note)


# ---------------------------------------------------------------- failures that end an attempt


@dataclass(slots=True)
class Verdict:
    states: list[tuple[StepFailure, FailureState]]
    """The final states. A failure has several if it has escaped as several members of a group."""

    @property
    def is_final(self) -> bool:
        """Whether the task is dead: a failure is settled, or a step's last try has escaped."""
        is_settled = any(state is FailureState.SETTLED for _, state in self.states)
        escaped = [failure for failure, state in self.states if state is FailureState.ESCAPED]
        return is_settled or any(failure.note.is_final for failure in escaped)

    def first_step(self, wanted: FailureState) -> str | None:
        return next((x.stored.name for x, state in self.states if state is wanted), None)

    def staying(self) -> list[StepFailure]:
        """Return the failures that have escaped, and that the next attempt raises again."""
        return [failure for failure, state in self.states if state in _STAYING]

    def repeated(self) -> list[StepFailure]:
        """Return the failures whose steps run again in the next attempt, in order."""
        failures = {failure for failure, state in self.states if state not in _STAYING}
        return sorted(failures, key=lambda failure: failure.number)

    def forgotten_records(self) -> Iterator[tuple[FailedStep, bool]]:
        """Yield (record, has_dependents) for each failure that replays must no longer raise."""
        for failure in self.repeated():
            for record in failure.operation.tries:
                assert isinstance(record.stored, FailedStep)
                yield record.stored, False  # The task never saw the step's own retries.
            is_recorded = failure.state is FailureState.RECORDED  # Later steps may depend on it.
            if is_recorded or not failure.is_cancellation:
                yield failure.stored, is_recorded


def decide(failures: Failures, error: BaseException, is_strict: bool) -> Verdict:
    """Apply the rules for each failure that has escaped as `error`, or as a part of it."""
    failures.contexts.restore()
    search, verdict = _Search(failures), Verdict([])
    for raised, *groups in paths(error):
        for failure in search.causes_of(raised, *groups):
            verdict.states.append((failure, _final_state(failure, raised, is_strict)))
    causes = verdict.repeated()
    for failure in _with_consequences(causes, failures.received):
        if failure not in causes:
            verdict.states.append((failure, FailureState.FORGOTTEN))
    return verdict


def ending_branches(failures: Failures) -> list[StepFailure]:
    """Return the recorded failures that have ended an asyncio task, also as another exception."""
    failures.contexts.restore()
    search = _Search(failures)
    errors = [x.error for x in failures.contexts.thrown if isinstance(x.error, Exception)]
    causes = [
        cause for error in errors for path in paths(error) for cause in search.causes_of(*path)
    ]
    return [cause for cause in causes if cause.state is FailureState.RECORDED]


def _final_state(failure: StepFailure, raised: BaseException, is_strict: bool) -> FailureState:
    """Decide whether a step runs again after its failure has ended the attempt as `raised`."""
    is_replaced = raised not in leaves(failure.error)  # A handler raised another exception.
    if is_replaced and isinstance(raised, RetryLater):
        return FailureState.FORGOTTEN  # The handler asked for a retry, so the step runs again.
    if failure.state is FailureState.HELD:
        return FailureState.ESCAPED  # Nothing has acted on it, so the step runs again.
    if is_strict and not (isinstance(raised, DoNotRetry) or _is_raised_from(raised, failure)):
        return FailureState.KEPT  # The handler itself has failed, so only that runs again.
    if is_strict or failure.note.is_final or (is_replaced and isinstance(raised, DoNotRetry)):
        return FailureState.SETTLED  # It stays recorded, and the task is dead.
    return FailureState.HANDLED  # The step runs again, with a warning.


def _is_raised_from(raised: BaseException, failure: StepFailure) -> bool:
    """Return whether `raised` is the failure itself, or leads to it through `from` clauses."""
    own_ids, visited_ids = set(map(id, leaves(failure.error))), set[int]()
    pending = [raised]
    while pending:
        error = pending.pop()
        if id(error) in own_ids or (failure.is_cancellation and _reports_cancellation(error)):
            return True
        if error.__cause__ is not None and id(error) not in visited_ids:
            visited_ids.add(id(error))
            pending += leaves(error.__cause__)
    return False


def _reports_cancellation(error: BaseException) -> bool:
    """`gather`, a TaskGroup and `asyncio.timeout` raise a new exception for a cancelled step."""
    return isinstance(error, asyncio.CancelledError) or _TracebackDepths(error).has_timeout_exit()


def _with_consequences(
    forgotten: Sequence[StepFailure], received: Sequence[StepFailure]
) -> list[StepFailure]:
    """Return the `forgotten` failures, whose steps run again, and the failures that followed.

    These are later failures of the same steps, and later cancellations, such as a TaskGroup's.
    """
    earliest_by_step: dict[str, float] = {}  # Failures are numbered in order of receipt.
    for failure in forgotten:  # They are in that order.
        earliest_by_step.setdefault(failure.stored.name, failure.number)
    earliest = min(earliest_by_step.values(), default=inf)
    return [
        failure
        for failure in received
        if failure.number >= earliest_by_step.get(failure.stored.name, inf)
        or (_is_cancelled_by_outcome(failure) and failure.number > earliest)
    ]


def _is_cancelled_by_outcome(failure: StepFailure) -> bool:
    return failure.is_cancellation and not failure.operation.has_ended_at_rest


class _Search:
    """Follows an exception back to the failures of steps that it stands for."""

    def __init__(self, failures: Failures) -> None:
        self._received: Final = failures.received
        self._thrown: Final = failures.contexts.thrown
        self._by_error: dict[int, list[StepFailure]] = {}
        for failure in self._received:
            for error_id in {id(error) for path in paths(failure.error) for error in path}:
                # One exception object is the failure of a step and of the steps around it.
                earlier = self._by_error.get(error_id, [])
                is_outer = bool(earlier) and earlier[-1].operation.outer is failure.operation
                self._by_error[error_id] = [*earlier, failure] if is_outer else [failure]

    def causes_of(self, error: BaseException, *groups: BaseException) -> list[StepFailure]:
        """Return the nearest step failures in the chain of `error`, which is nested in `groups`.

        If the handler of the failed step "pay" raises `Declined`, this returns that step's failure.
        The search ends at an *origin*: an error of a step or other operation, or an interruption.
        """
        causes: list[StepFailure] = []
        visited: set[int] = set()
        fallback_contexts = [group.__context__ for group in reversed(groups)]

        def follow(pending: list[BaseException]) -> bool:
            """Add the failures in these chains to `causes`. Return whether there was an origin."""
            has_other_origin = False
            while pending:
                chained = pending.pop()
                if id(chained) in visited:
                    continue
                visited.add(id(chained))
                step_failures = self._by_error.get(id(chained), [])
                if step_failures and not step_failures[0].is_cancellation:
                    causes.extend(step_failures)
                elif isinstance(chained, asyncio.CancelledError):  # Several steps may share it.
                    causes.extend(self._cancelled_together(step_failures))
                else:  # No step raised it, so continue with its cause or context.
                    context = self._context_of(chained)
                    if (cause := _replaced_by(chained, context)) is not None:
                        pending += leaves(cause)
                        fallback_contexts.append(context)
                is_interruption = not isinstance(chained, Exception)
                has_other_origin |= is_interruption or isinstance(chained, _OPERATION_ERRORS)
            return bool(causes) or has_other_origin

        has_origin = follow([error])
        # If a `from` clause or a group's member led to no origin, try what was being handled.
        while fallback_contexts and not has_origin:
            handled = fallback_contexts.pop()
            if isinstance(handled, Exception):
                has_origin = follow(leaves(handled))
        return causes

    def _context_of(self, error: BaseException) -> BaseException | None:
        """Return the exception in whose handler `error` was raised.

        Suppose that the handler of A awaits a coroutine, which catches B and raises `error`. If B
        arrived by `throw`, as from a timeout or a failed asyncio task, Python sets `__context__` to
        A. This returns B, the known exception that shares the deepest traceback frame with `error`.
        """
        context, received = error.__context__, self._received
        if context is None or not received:
            return context
        depths = _TracebackDepths(error)
        newest_first = list(reversed(received))
        if depths.has_timeout_exit():
            cancellations = [failure.error for failure in newest_first if failure.is_cancellation]
            cause = depths.deepest(context, *cancellations)
            return cause if isinstance(cause, asyncio.CancelledError) else asyncio.CancelledError()

        # The handler is in the deepest frame that any other exception has reached. `_thrown` has
        # cancellations and errors of asyncio tasks, with the frames that were waiting for each.
        thrown = [x for x in reversed(self._thrown) if error not in leaves(x.error)]
        paths_taken = [path for x in thrown for path in (_frames_of(x.error), x.waiting_frames)]
        handler_path = max([_frames_of(context), *paths_taken], key=depths.of_frames)
        handler_depth = depths.of_frames(handler_path)

        # The handler has caught the exception that reached its frame.
        if depths.of_error(context) == handler_depth:
            # A timeout around asyncio tasks leaves no frames, so start at the newest cancellation.
            newest_first = list(dropwhile(lambda x: not x.is_cancellation, newest_first))
        candidates = [x.error for x in thrown] + [x.error for x in newest_first]
        uncancelled = [x for x in candidates if not isinstance(x, asyncio.CancelledError)]
        caught = depths.deepest(context, *uncancelled)
        if depths.of_error(caught) >= handler_depth:
            return caught

        # No known exception got that far, so a TaskGroup or a timeout raised one in their place.
        group_members = [x.error for x in thrown if x.waiting_frames == handler_path]
        if group_members:
            return BaseExceptionGroup("", group_members)
        return depths.deepest(*candidates)

    def _cancelled_together(self, known: Sequence[StepFailure]) -> list[StepFailure]:
        """Return the operations that one timeout cancelled, which are adjacent in the journal.

        The search goes backwards from `known`, the failures that raised the CancelledError. If
        `gather` or a TaskGroup raised a new one, it starts at the last cancelled asyncio task.
        """
        if known and not _has_ended_its_task(known[0]):
            return list(known)  # The timeout was inside this asyncio task, and affects no other.
        newest_ended = filter(_has_ended_its_task, reversed(self._received))
        last = known[0] if known else next(newest_ended, None)
        if last is None:
            return []
        together: list[StepFailure] = []
        for failure in reversed(self._received[: self._received.index(last) + 1]):
            has_gap = together and together[-1].stored.position != failure.stored.position + 1
            if has_gap or not failure.is_cancellation:
                break
            together.append(failure)
            if failure.operation.has_ended_at_rest:  # A timer or I/O cancelled it, not an outcome.
                break  # So it is the first one that this timeout cancelled.
        return together


class _TracebackDepths:
    """Measures how deep other exceptions have reached into the traceback of one error."""

    def __init__(self, error: BaseException) -> None:
        self._depths: Final = {frame: depth for depth, frame in enumerate(_frames_of(error))}

    def has_timeout_exit(self) -> bool:
        """Return whether the error was raised at the end of an `asyncio.timeout` block."""
        return any(frame.f_code is asyncio_internals.TIMEOUT_EXIT for frame in self._depths)

    def of_frames(self, frames: Sequence[FrameType]) -> int:
        """Return the depth of the deepest of `frames` in the traceback, or -1 if none is in it."""
        return max([self._depths.get(frame, -1) for frame in frames], default=-1)

    def of_error(self, other: BaseException) -> int:
        return self.of_frames(_frames_of(other))

    def deepest(self, *errors: BaseException) -> BaseException:
        """Return the error that has reached the deepest frame. The first one wins a tie."""
        return max(errors, key=self.of_error)


def _frames_of(error: BaseException) -> list[FrameType]:
    return [frame for frame, _ in traceback.walk_tb(error.__traceback__)]


def _has_ended_its_task(failure: StepFailure) -> bool:
    task = failure.task
    return failure.is_cancellation and task is not None and task.cancelled()


def _replaced_by(error: BaseException, context: BaseException | None) -> BaseException | None:
    """Return the cause or context that `error` stands for, or None if an operation raised it.

    An error such as WaitTimeout leaves its `except` block unfinished. It must not count as the
    failure that the block handles, because a retry must replay that to reach the block again.
    """
    return None if isinstance(error, _OPERATION_ERRORS) else error.__cause__ or context


def escaped_wait(last_step: RecordedStep | None, error: BaseException) -> str | None:
    """Return the name of the task's last operation, if it is a wait whose error has escaped."""
    if last_step is None or (kind := _WAIT_ERRORS.get(last_step.kind)) is None:
        return None
    return last_step.name if any(isinstance(leaf, kind) for leaf in leaves(error)) else None
