"""Leaves a strict task to newer code if this worker lacks a class of a recorded exception.

The class may belong to newer code, or it may have been deleted, so the wait is limited. Its start
is stored in the task's temporary divergence. All workers share that, and the first replay that gets
past the class clears it.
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
from raftq.app.durable.failures.exceptions.unstored import StandIn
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

    def detect_unimported_class(self, error: BaseException | None) -> None:
        """Set `missing_class_name` if a replay may have failed because a module is not imported.

        A step raised `billing.Declined`, and this worker has not imported `billing`, so the replay
        raises a substitute with the same bases. That usually suffices. But if the class has moved,
        `except Declined` misses the substitute, and the task would die.

        Args:
            error: What the task's function has raised, if anything.
        """
        if self._state.missing_class_name:
            return  # One is known already.
        if not self._cursor.uncalled_required:
            return  # The replay has repeated all required calls, so the substitutes have sufficed.
        if self._outbox.has_unrecorded_steps:
            return  # While the task waited for the class, each replay would run them again.
        if self._would_end_task(error):
            errors = [failure.error for failure in self._failures.received]
            self._state.missing_class_name = next(_unimported_classes(errors), "")

    def _would_end_task(self, error: BaseException | None) -> bool:
        """Return whether the task would be dead, after a divergence or after its own error."""
        if self._state.fatal_error is not None and self._state.divergence is not None:
            return True
        if error is None:
            return False
        received = self._failures.received
        return verdict.decide(error, received, self._contexts, is_strict=True).is_final

    def missing_since(self) -> datetime | None:
        """Return when the task began to wait for a missing class, or None if it has not yet."""
        has_made_progress = self._recorder.has_new_steps  # That ends any earlier wait.
        if not self._state.missing_class_name or has_made_progress:
            return None
        # The run that began the wait has put the time into the divergence message that it stored.
        match = _SINCE.match(self._recorder.earlier_divergence)
        return datetime.fromisoformat(match[1]) if match else None

    def stop_if_missing(self) -> None:
        """If this run lacks an exception class, suspend the task so that any worker tries again.

        Once the task has waited for too long, this does nothing, and the run's failure stands.
        """
        state = self._state
        if not state.missing_class_name or state.stop is not None:
            return
        now = time.time()
        first_noticed = self.missing_since()
        since = first_noticed or datetime.fromtimestamp(int(now), UTC)
        waited_seconds = max(now - since.timestamp(), 0)
        wait_limit_seconds = self._attempt.class_wait_seconds_max
        seconds_left = wait_limit_seconds - waited_seconds
        if seconds_left <= 0:
            return

        needed = CLASS_PREFIX + state.missing_class_name
        # Later runs read the start of the wait from this message.
        state.divergence = shortened(
            f"{_SINCE_PREFIX}{since.isoformat()}, a recorded exception needs the {needed}"
        )
        state.is_waiting_for_other_code = True
        usual_delay_ms = retry_delay_ms(int(1_000 * waited_seconds))
        # The last delay ends just after the limit, which is infinite in a deployment check.
        delay_ms = 1 + int(min(usual_delay_ms, 1_000 * seconds_left))
        backoff = backoff_for_code(self._attempt.token, needed, delay_ms)
        state.stop_unless_stopped(Stop(f"the task needs the {needed}", backoff))
        if first_noticed is None:  # Warn only at the start of the wait.
            error = str(state.fatal_error or state.divergence)
            self._attempt.warn("newer_code_needed", needs=needed, error=error, advice=CLASS_ADVICE)


def _unimported_classes(errors: Iterable[BaseException]) -> Iterator[str]:
    """Yield the class names of replayed exceptions and causes whose modules are not imported."""
    pending = list(errors)
    visited_ids: set[int] = set()
    while pending:
        for error in leaves(pending.pop()):  # The members of a group, or the exception itself.
            kind = type(error)
            # A `StandIn` is a substitute that has the name and the module of a recorded class.
            if issubclass(kind, StandIn) and kind.__module__ not in sys.modules:
                yield f"{kind.__module__}.{kind.__qualname__}"
            if error.__cause__ is not None and id(error) not in visited_ids:
                visited_ids.add(id(error))
                pending.append(error.__cause__)
