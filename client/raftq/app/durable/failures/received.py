"""The failures of operations that a task has received in this run.

A new failure is *held* in memory. Once another operation may have acted on it, it is *recorded*, so
that replays raise it again. `verdict.py` decides what happens to it if the attempt then fails.
"""

import asyncio
import threading
import time
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Final

from msgspec import structs

from raftq.app.durable.failures import exception_records
from raftq.app.durable.failures.contexts import ExceptionContexts
from raftq.app.durable.records import notes
from raftq.app.durable.records.notes import Note
from raftq.app.durable.records.record import StepRecord
from raftq.app.durable.run.operation import DurableOperation
from raftq.app.durable.run.texts import shortened
from raftq.app.errors import InvalidStep
from raftq.app.errors.groups import drop_tracebacks
from raftq.app.errors.remote_error import headline, type_name
from raftq.app.serialization.secrets import SecretMask
from raftq.protocol import limits
from raftq.protocol.steps import FailedStep

_CANCELLED_TEXT: Final = "cancelled by the task"
_RECENT_ERRORS_MAX: Final = 16
_DETAILED_BYTES_MAX: Final = 1 * limits.MIB
"""Once a task's failures exceed this size, later ones store only their exception classes."""


@dataclass(slots=True, eq=False)
class StepFailure:
    """An exception that an operation has raised in the task."""

    operation: DurableOperation
    error: BaseException
    stored: FailedStep
    """The form in which it is sent to the cluster, whether or not that has happened yet."""
    note: Note
    is_recorded: bool
    """Whether every replay raises it. Until then, a crash lets the step run again."""
    sequence_number: int = 0
    """How many failures the task had received before this one."""
    asyncio_task: asyncio.Task[Any] | None = None
    """The asyncio task that received it."""

    @property
    def is_cancellation(self) -> bool:
        return self.note.is_cancellation


class Failures:
    """Keeps the failures that a task has received in one run, and enforces the limits on them.

    The threads of a task may share this.

    Args:
        secrets: Masks secrets in the text of a failure that operators see.
        contexts: Is notified of cancellations, and of the asyncio tasks that receive failures.
    """

    def __init__(self, secrets: SecretMask, contexts: ExceptionContexts) -> None:
        self._secrets: Final = secrets
        self._exception_contexts: Final = contexts
        self._lock: Final = threading.RLock()
        self._stored_count = 0
        self._stored_bytes = 0
        """What the task's failures count towards its limits, including those of earlier runs."""
        self._held: list[StepFailure] = []
        self.received: Final[list[StepFailure]] = []
        """The held and the recorded failures, in the order in which the task received them."""
        self.next_failure_number = 0
        """The next `sequence_number`. Unlike `received`, this also counts dropped failures."""
        self._recent_errors: Final = deque[BaseException](maxlen=_RECENT_ERRORS_MAX)
        """Kept to drop their tracebacks later. `received` lacks retried and dropped failures."""
        self.start_and_end_by_position: Final[dict[int, tuple[float, float]]] = {}
        """When each operation that failed in this run began and ended, for its stored duration."""

    def load(self, recorded: Sequence[FailedStep]) -> None:
        """Count the failures of earlier runs towards the task's limits."""
        self._stored_count = len(recorded)
        self._stored_bytes = sum(map(_bytes_of, recorded))

    def hold(self, operation: DurableOperation, error: BaseException, note: Note) -> None:
        """Keep a new failure in memory, until a later operation causes it to be recorded.

        Raises:
            InvalidStep: The task has reached its limit of failures.
        """
        self.drop_nested(operation)  # This failure replaces the held failures of nested steps.
        with self._lock:
            if self._has_reached_failure_limit:
                # A loop may poll one step until it succeeds. Let the new failure replace the step's
                # previous failure, so that the limit does not end such a loop.
                self._drop_latest_held_failure_if_any(operation.name)
            stored = self.count_and_serialize(operation, operation.position, error, note)
            failure = StepFailure(operation, error, stored, note, is_recorded=False)
            self._register_received(failure)
            self._held.append(failure)

    def _drop_latest_held_failure_if_any(self, step_name: str) -> None:
        failures_of_step = [failure for failure in self._held if failure.stored.name == step_name]
        self._drop(failures_of_step[-1:])

    def add_replayed_failure(
        self, operation: DurableOperation, record: StepRecord, error: BaseException
    ) -> None:
        """Add the failure that a replay has raised again from an operation's record."""
        failure = StepFailure(operation, error, record.failure, record.note, is_recorded=True)
        with self._lock:
            self._register_received(failure)

    def _register_received(self, failure: StepFailure) -> None:
        """Number and list a failure, and prepare to recognize it if it later ends the attempt."""
        operation = failure.operation
        failure.sequence_number = self.next_failure_number
        failure.asyncio_task = operation.asyncio_task
        self.received.append(failure)
        self.next_failure_number += 1
        if failure.is_cancellation:  # A timeout may replace the CancelledError with a TimeoutError.
            self._exception_contexts.save_cancellation(failure.error)
        if operation.asyncio_task is not None and operation.note.is_from_subtask:
            # Awaiting the subtask may overwrite the `__context__` of the subtask's exception.
            self._exception_contexts.save_exception_when_done(operation.asyncio_task)

    def count_and_serialize(
        self,
        operation: DurableOperation,
        position: int,
        error: BaseException,
        note: Note,
        prefix: str = "",
    ) -> FailedStep:
        """Count a new failure towards the task's limits, and return its stored form.

        Args:
            position: The number of this outcome among those of the task.
            note: The call's metadata for replays, to which this adds the serialized exception.
            prefix: Precedes the text that operators see.

        Raises:
            InvalidStep: The task has reached its limit of failures.
        """
        with self._lock:
            if self._has_reached_failure_limit:
                raise InvalidStep(
                    f"step {operation.name!r} failed, and a task can record "
                    f"{limits.STEP_FAILURES_MAX} failures: continue with run.again"
                ) from error
            text, note = self._text_and_note_to_store(error, note)
            stored = FailedStep(
                operation.name,
                position,
                shortened(prefix + self._secrets.text(text)),
                is_replayed=True,  # Every replay raises it again, unless it is withdrawn.
                note=notes.encode(note),
            )
            self._remember_period_if_started(operation, position)
            self._recent_errors.append(error)  # Its traceback is dropped when the run ends.
            self._stored_count += 1
            self._stored_bytes += _bytes_of(stored)
            return stored

    def _text_and_note_to_store(self, error: BaseException, note: Note) -> tuple[str, Note]:
        """Return the text that operators see, and the note from which a replay raises `error`."""
        if note.is_cancellation:
            return _CANCELLED_TEXT, note
        only_class = self._stored_bytes > _DETAILED_BYTES_MAX
        text = _text_of(error, only_class=only_class)
        return text, _with_exception(note, error, only_class=only_class)

    def _remember_period_if_started(self, operation: DurableOperation, position: int) -> None:
        """Remember when a failed operation began and ended, unless it never started."""
        if operation.has_started:
            self.start_and_end_by_position[position] = (
                operation.began_at,
                operation.ended_at or time.monotonic(),
            )

    @property
    def _has_reached_failure_limit(self) -> bool:
        return self._stored_count >= limits.STEP_FAILURES_MAX

    def held(self) -> list[StepFailure]:
        """Return the failures that the task has received, and that are not recorded yet."""
        return list(self._held)

    def held_before(self, operation: DurableOperation) -> list[StepFailure]:
        """Return the held failures that the task may have acted on by calling an operation.

        If the task catches the failure of "pay" and then calls "refund", the failure of "pay" is
        among those held before "refund".
        """
        # A failure inside another, concurrent step is not visible to this operation.
        visible_scopes = _enclosing_scopes(operation)
        return [
            failure
            for failure in self.held()
            if failure.sequence_number < operation.failure_count_at_call
            and failure.operation.enclosing_step in visible_scopes
        ]

    def on_recorded(self, failures: Sequence[StepFailure]) -> None:
        """Stop holding the failures that the cluster has now stored."""
        with self._lock:
            for failure in failures:
                failure.is_recorded = True
            self._held = [failure for failure in self._held if not failure.is_recorded]

    def drop_nested(self, outer: DurableOperation) -> None:
        """Drop the held failures of the steps nested in `outer`, whose outcome replaces them."""
        if self._held:
            with self._lock:
                self._drop(
                    [failure for failure in self._held if failure.operation.enclosing_step is outer]
                )

    def _drop(self, failures: Sequence[StepFailure]) -> None:
        """Remove held failures, as if the task had never received them."""
        for failure in failures:
            self._held.remove(failure)
            self.received.remove(failure)
            self.start_and_end_by_position.pop(failure.stored.position, None)
            self._stored_count -= 1
            self._stored_bytes -= _bytes_of(failure.stored)

    def drop_frames(self) -> None:
        """Break the reference cycles through the frames and asyncio tasks of a finished run."""
        drop_tracebacks([*self._recent_errors, *(failure.error for failure in self.received)])
        for failure in self.received:
            failure.asyncio_task = None
        self._exception_contexts.clear()


def _enclosing_scopes(operation: DurableOperation) -> list[DurableOperation | None]:
    """Return the steps around an operation, innermost first, then None for the task's function."""
    scopes = [operation.enclosing_step]
    while (step := scopes[-1]) is not None:
        scopes.append(step.enclosing_step)
    return scopes


def _text_of(error: BaseException, *, only_class: bool) -> str:
    """Return what operators see of an exception: its class and, normally, its message."""
    shown_error, message = headline(error)
    return type_name(type(shown_error)) + ("" if only_class else f": {message}")


def _with_exception(note: Note, error: BaseException, *, only_class: bool) -> Note:
    """Return a copy of a failed call's note with the serialized exception.

    A failed spawn has no children, so the copy omits their data.
    """
    exception = exception_records.record_of(error, only_class=only_class)
    return structs.replace(
        note, exception=exception, children=None, child_calls=b"", child_tasks=None
    )


def _bytes_of(stored: FailedStep) -> int:
    return len(stored.error) + len(stored.note)
