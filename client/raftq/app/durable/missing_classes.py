"""Leaves a strict task to newer code if this worker lacks a class of a recorded exception.

The class may belong to a newer release, or it may have been deleted, so the wait is limited. Its
start is stored in the task's temporary divergence. All workers share that, and the first replay
that gets past the class clears it.
"""

import random
import re
import time
from datetime import UTC, datetime
from typing import Final

from raftq.app.durable.failures import shortened
from raftq.app.durable.journal import StepJournal
from raftq.app.durable.state import Stop
from raftq.protocol.commands import WaitItem
from raftq.protocol.steps import CLASS_PREFIX, NEEDS_PREFIX, TEMPORARY_DIVERGENCE_PREFIX
from raftq.protocol.waiting import CLASS_ADVICE

_SINCE_PREFIX: Final = f"{TEMPORARY_DIVERGENCE_PREFIX}since "
"""With the timestamp after it, this is a stored format, which must not be reworded."""
_SINCE: Final = re.compile(re.escape(_SINCE_PREFIX) + r"([\d-]{10}T[\d:]{8}\+00:00)")
_DELAY_SECONDS_MIN: Final = 2.0
_DELAY_SECONDS_MAX: Final = 60.0
_NAME_CHARACTERS_MAX: Final = 128
_random: Final = random.SystemRandom()
"""Tasks may seed the global generator."""


def missing_since(journal: StepJournal) -> datetime | None:
    """If this run lacks a class as earlier runs did, return when the first of them found that."""
    if not journal.state.missing_class or journal.recorder.has_new_steps:
        return None
    match = _SINCE.match(journal.recorder.earlier_divergence)
    return datetime.fromisoformat(match[1]) if match else None


def stop_if_missing(journal: StepJournal) -> None:
    """Replace the failure of a run that lacks a class with a backoff, until `--unread` expires."""
    state, attempt = journal.state, journal.attempt
    if not state.missing_class or state.stop is not None:
        return
    now, earlier = time.time(), missing_since(journal)
    since = earlier or datetime.fromtimestamp(int(now), UTC)
    waited_seconds = max(now - since.timestamp(), 0)
    if waited_seconds >= attempt.unread_seconds:
        return
    # The delay is short during a rolling deployment, and grows after a rollback.
    delay_seconds = min(max(waited_seconds / 5, _DELAY_SECONDS_MIN), _DELAY_SECONDS_MAX)
    delay_seconds *= _random.uniform(0.5, 1)
    delay_ms = 1 + int(1_000 * min(delay_seconds, attempt.unread_seconds - waited_seconds))
    needed = CLASS_PREFIX + state.missing_class
    name = (NEEDS_PREFIX + needed)[:_NAME_CHARACTERS_MAX]
    state.divergence = shortened(
        f"{_SINCE_PREFIX}{since.isoformat()}, a recorded exception needs the {needed}"
    )
    state.is_left_to_newer_code = True
    backoff = WaitItem(attempt.token, name, delay_ms, is_backoff=True)
    state.request_stop(Stop(f"the task needs the {needed}", backoff))
    if earlier is None:
        attempt.warn("newer_code_needed", needs=needed, error=str(state.fatal), advice=CLASS_ADVICE)
