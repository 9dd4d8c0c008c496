"""Records the steps that a stopping worker interrupts; see `durable/run/unrecorded_steps.py`."""

import logging
import time
from typing import Final

from raftq.app.durable.run.unrecorded_steps import InterruptedStep
from raftq.app.execution.run import Run
from raftq.client.async_client import AsyncClient
from raftq.protocol.errors import RaftqError
from raftq.protocol.steps import FailedStep

_log: Final = logging.getLogger(__name__)
_TEXT: Final = "interrupted by the shutdown of its worker"
_ADVICE: Final = (
    "the step may have had its effect, and a new patch would replace it; check the task's result"
)


async def record_interrupted_steps(client: AsyncClient, run: Run, timeout_seconds: float) -> None:
    """Record a try for each step without a record. Call this before the lease ends."""
    if not (run._keeps_failures and (tries := _tries_of(run))):
        return
    now = time.monotonic()
    failures = [FailedStep(step.name, step.position, _TEXT, False, step.note) for step in tries]
    durations = [(step.position, max(round(1_000 * (now - step.began_at)), 0), 0) for step in tries]
    try:
        await client.record_failures(
            run.token,
            failures,
            durations=durations if run._keeps_feeds else (),
            timeout=timeout_seconds,
        )
    except RaftqError as error:
        fields = {**run._log_fields, "step": tries[0].name, "error": str(error), "advice": _ADVICE}
        _log.warning("failure_not_recorded", extra=fields)


def _tries_of(run: Run) -> list[InterruptedStep]:
    if run._journal is None:
        return run._child_tries()
    return run._journal.outbox.interrupted_steps()
