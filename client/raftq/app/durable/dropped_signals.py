"""Logs the signals of a step that the cluster drops because of their automatic idempotency key.

A step that starts over and one that resumes an outbox send identical requests, so raftq cannot know
whether a dropped signal was a retry or another event. Each one therefore gets its own warning.
"""

import logging
from typing import Final
from uuid import UUID

from raftq.app.durable.journal import StepJournal
from raftq.app.durable.operation import DurableOperation

_log: Final = logging.getLogger(__name__)
_ADVICE: Final = (
    "a signal is dropped if an earlier try of its step has sent an equal one, which loses it if it "
    "is another event; pass each event's id as idempotency_key"
)


def log_duplicate(
    journal: StepJournal, step: DurableOperation, receiver: UUID, name: str, is_certain: bool
) -> None:
    """The reply to `draft.signal` is never certain, so it counts only in a step that is retried."""
    if is_certain or _may_have_run_before(journal, step):
        attempt = journal.attempt
        fields = {
            "task_name": attempt.task_name,
            "task_id": str(attempt.task_id),
            "step": step.name,
            "receiver": str(receiver),
            "signal": attempt.secrets.text(name),
            "advice": _ADVICE,
        }
        _log.warning("signal_dropped" if is_certain else "signal_maybe_dropped", extra=fields)


def _may_have_run_before(journal: StepJournal, step: DurableOperation) -> bool:
    replay = journal.replay
    failed = [record.name for record in (*replay.tries, *replay.records)]
    failed += [failure.stored.name for failure in journal.failures.received]
    # A crash leaves no record, but it counts as an attempt.
    if step.name in failed or journal.attempt.number > 1:
        return True
    return step.outer is not None and _may_have_run_before(journal, step.outer)
