"""Logs the signals of a step that the cluster drops because of their automatic idempotency key.

A retried step may resend an event, or send the next one with equal content. The requests are
identical, so raftq cannot know whether an event was lost, and warns about each dropped signal.
"""

import logging
from typing import Final
from uuid import UUID

from raftq.app.durable.failures.received import Failures
from raftq.app.durable.records.loaded import LoadedRecords
from raftq.app.durable.run.attempt import DurableAttempt
from raftq.app.durable.run.operation import DurableOperation

_log: Final = logging.getLogger("raftq.app.durable.dropped_signals")
"""Log configurations may name this logger."""
_ADVICE: Final = (
    "a signal is dropped if an earlier try of its step has sent an equal one, which loses it if it "
    "is another event; pass each event's id as idempotency_key"
)


class DroppedSignals:
    """Warns when the cluster drops a step's signal as a duplicate of an earlier try's."""

    def __init__(self, attempt: DurableAttempt, records: LoadedRecords, failures: Failures) -> None:
        self._attempt: Final = attempt
        self._records: Final = records
        self._failures: Final = failures

    def warn_if_dropped(
        self, step: DurableOperation, receiver: UUID, name: str, is_certain: bool
    ) -> None:
        """Warn that the cluster has dropped a step's signal as a duplicate, or may have.

        For example, a step sends "paid", fails, and sends "paid" again in its next try. The second
        signal is dropped, which loses it if it was about another payment.

        Args:
            receiver: The id of the task to which the signal was sent.
            name: The name of the signal.
            is_certain: Whether the cluster has reported the drop. False means that the reply does
                not show it either way, so this warns only if the step may have run before.
        """
        if is_certain or self._may_have_run_before(step):
            fields = {
                "task_name": self._attempt.task_name,
                "task_id": str(self._attempt.task_id),
                "step": step.name,
                "receiver": str(receiver),
                "signal": self._attempt.secrets.text(name),
                "advice": _ADVICE,
            }
            _log.warning("signal_dropped" if is_certain else "signal_maybe_dropped", extra=fields)

    def _may_have_run_before(self, step: DurableOperation) -> bool:
        """Return whether this may be a repeated try of a step, or of a step that encloses it."""
        if self._attempt.number > 1:  # A crash leaves no record, but it counts as an attempt.
            return True
        if self._has_record_or_failure(step.name):  # The current try has neither yet.
            return True
        return step.enclosing_step is not None and self._may_have_run_before(step.enclosing_step)

    def _has_record_or_failure(self, step_name: str) -> bool:
        """Return whether a step has a record from an earlier run, or has failed in this one."""
        recorded_names = [record.name for record in self._records.call_records]
        failed_names = [failure.stored.name for failure in self._failures.received]
        return step_name in recorded_names or step_name in failed_names
