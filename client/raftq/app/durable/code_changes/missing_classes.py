"""Leaves a strict task to newer code if this worker lacks a class of a recorded exception.

The class may belong to newer code, or it may have been deleted, so the wait is limited. Its start
is stored in the task's divergence message, which all workers read. The first replay that gets past
the exception clears the message.
"""

import re
import sys
import time
from collections.abc import Iterable, Iterator
from datetime import UTC, datetime
from typing import Final

from raftq.app.durable.code_changes.newer_code import backoff_for_code, retry_delay_ms
from raftq.app.durable.failures import verdict
from raftq.app.durable.failures.contexts import ExceptionContexts
from raftq.app.durable.failures.exceptions.unstored import SubstituteBase
from raftq.app.durable.failures.received import Failures
from raftq.app.durable.recording.outbox import RecordOutbox
from raftq.app.durable.recording.recorder import StepRecorder
from raftq.app.durable.records.cursor import ReplayCursor
from raftq.app.durable.run.attempt import DurableAttempt
from raftq.app.durable.run.state import RunState
from raftq.app.durable.run.stops import Stop
from raftq.app.durable.run.texts import shortened
from raftq.app.errors.groups import leaves
from raftq.protocol.steps import CLASS_PREFIX, TEMPORARY_DIVERGENCE_PREFIX
from raftq.protocol.waiting import CLASS_ADVICE

_SINCE_PREFIX: Final = f"{TEMPORARY_DIVERGENCE_PREFIX}since "
"""With the timestamp after it, this is a stored format, which must not be reworded."""
_SINCE: Final = re.compile(re.escape(_SINCE_PREFIX) + r"([\d-]{10}T[\d:]{8}\+00:00)")


class MissingClasses:
    """Suspends a task, for a limited time, if this worker lacks a recorded exception's class."""

    def __init__(
        self,
        attempt: DurableAttempt,
        state: RunState,
        cursor: ReplayCursor,
        failures: Failures,
        contexts: ExceptionContexts,
        outbox: RecordOutbox,
        recorder: StepRecorder,
    ) -> None:
        self._attempt: Final = attempt
        self._state: Final = state
        self._cursor: Final = cursor
        self._failures: Final = failures
        self._contexts: Final = contexts
        self._outbox: Final = outbox
        self._recorder: Final = recorder

    def find_unimported_class_to_wait_for(self, error: BaseException | None) -> str | None:
        """If the task is about to die, name a recorded exception class that this worker lacks.

        For example, a step raised `billing.Declined`, and this worker's code has moved that class
        to `payments`. The replay raises a substitute class, which `except payments.Declined` does
        not catch. The task should then be suspended until a worker with `billing` takes it.

        Args:
            error: What the task's function has raised, if anything.
        """
        has_replayed_all_records = not self._cursor.uncalled_required
        if has_replayed_all_records:
            return None  # No substitute class has led the replay down another path.
        if self._outbox.has_run_steps_without_record:
            return None  # Steps have run without a record, so every further replay repeats them.
        if not self._is_task_about_to_die(error):
            return None
        step_errors = [failure.error for failure in self._failures.received]
        return next(_unimported_class_names(step_errors), None)

    def _is_task_about_to_die(self, error: BaseException | None) -> bool:
        """Return whether the task has diverged fatally, or raised an `error` that is final."""
        state = self._state
        has_fatal_divergence = state.fatal_error is not None and state.divergence is not None
        if has_fatal_divergence:
            return True
        if error is None:
            return False
        step_failures, is_strict = self._failures.received, self._attempt.is_strict
        return verdict.decide(error, step_failures, self._contexts, is_strict=is_strict).ends_task

    @property
    def is_already_waiting_for_class(self) -> bool:
        """Whether an earlier run began to wait for an exception class, and the wait continues."""
        return self._earlier_wait_start() is not None

    def _earlier_wait_start(self) -> datetime | None:
        """Return since when the task has been waiting for a worker with an exception class.

        The result is None if the task was not waiting, or if this run has ended the wait.
        """
        if not self._state.missing_class_name:
            return None  # This worker has all the classes.
        if self._recorder.has_new_steps:
            return None  # The task has made progress, which ends any earlier wait.
        # The run that began the wait has put the time into the divergence message that it stored.
        match = _SINCE.match(self._recorder.earlier_divergence)
        return datetime.fromisoformat(match[1]) if match else None

    def suspend_if_class_is_missing(self) -> None:
        """If this run lacks an exception class, suspend the task so that any worker tries again.

        Once the task has waited for too long, this does nothing, and the run fails as usual.
        """
        if not self._state.missing_class_name:
            return
        now = time.time()
        earlier_wait_start = self._earlier_wait_start()
        wait_start = earlier_wait_start or datetime.fromtimestamp(int(now), UTC)
        waited_seconds = max(now - wait_start.timestamp(), 0)
        if waited_seconds >= self._attempt.class_wait_seconds_max:
            return
        needed_class = CLASS_PREFIX + self._state.missing_class_name
        self._state.divergence = _message_with_wait_start(needed_class, wait_start)
        self._suspend_for(needed_class, self._next_delay_ms(waited_seconds))
        if earlier_wait_start is None:  # Warn only once for each wait.
            self._warn_class_is_needed(needed_class)

    def _next_delay_ms(self, waited_seconds: float) -> int:
        """Return the delay before the next replay of a task that waits for an exception class."""
        usual_delay_ms = retry_delay_ms(waited_ms=int(1_000 * waited_seconds))
        ms_until_limit = 1_000 * (self._attempt.class_wait_seconds_max - waited_seconds)
        delay_ms = min(usual_delay_ms, ms_until_limit)
        return int(delay_ms) + 1  # Round up, so that the last replay comes after the time limit.

    def _suspend_for(self, needed_class: str, delay_ms: int) -> None:
        """Suspend the task for a delay, after which a worker that has the class may take it."""
        self._state.is_waiting_for_other_code = True
        backoff = backoff_for_code(self._attempt.token, needed_class, delay_ms)
        self._state.stop_unless_stopped(Stop(f"the task needs the {needed_class}", backoff))

    def _warn_class_is_needed(self, needed_class: str) -> None:
        if self._attempt.is_deployment_check:
            return  # The check returns this as a finding.
        text = str(self._state.fatal_error or self._state.divergence)
        self._attempt.warn("newer_code_needed", needs=needed_class, error=text, advice=CLASS_ADVICE)


def _message_with_wait_start(class_description: str, wait_start: datetime) -> str:
    """Return the divergence message of a task that waits for a worker with an exception class.

    Later runs parse `wait_start` from the stored message, to limit how long the task waits.
    """
    reason = f"a recorded exception needs the {class_description}"
    return shortened(f"{_SINCE_PREFIX}{wait_start.isoformat()}, {reason}")


def _unimported_class_names(errors: Iterable[BaseException]) -> Iterator[str]:
    """Yield the class names of replayed exceptions and causes whose modules are not imported."""
    for error in _with_members_and_causes(errors):
        error_class = type(error)
        # If a recorded class is missing, a replay raises a substitute with its name and module.
        if issubclass(error_class, SubstituteBase) and error_class.__module__ not in sys.modules:
            yield f"{error_class.__module__}.{error_class.__qualname__}"


def _with_members_and_causes(errors: Iterable[BaseException]) -> Iterator[BaseException]:
    """Yield exceptions and their chains of causes, with each group replaced by its members."""
    pending = list(errors)
    followed_ids: set[int] = set()  # A chain of causes may be a cycle.
    while pending:
        for error in leaves(pending.pop()):  # The members of a group, or the exception itself.
            yield error
            if error.__cause__ is not None and id(error) not in followed_ids:
                followed_ids.add(id(error))
                pending.append(error.__cause__)
