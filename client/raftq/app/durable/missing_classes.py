"""Leaves a strict task to newer code if this worker lacks a class of a recorded exception.

The class may belong to a newer release, or it may have been deleted, so the wait is limited. Its
start is stored in the task's temporary divergence. All workers share that, and the first replay
that gets past the class clears it.
"""

import random
import re
import sys
import time
from collections.abc import Iterable, Iterator
from datetime import UTC, datetime
from typing import Final

from raftq.app.durable.exceptions.unstored import StandIn
from raftq.app.durable.failures import decide, shortened
from raftq.app.durable.journal import StepJournal
from raftq.app.durable.state import Stop
from raftq.app.errors.groups import leaves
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


def note_stand_in(journal: StepJournal, error: BaseException | None) -> None:
    """Regard a class whose module is not imported as missing, if the replay has failed without it.

    Its stand-in usually suffices, but it matches no `except` clause for a class that has moved.
    """
    state, received = journal.state, journal.failures.received
    if state.missing_class or journal.recorder.unrecorded or not journal.replay.unreached:
        return
    is_diverged = state.fatal is not None and state.divergence is not None
    if is_diverged or (error is not None and decide(journal.failures, error, True).is_final):
        state.missing_class = next(_unimported_classes(x.error for x in received), "")


def _unimported_classes(errors: Iterable[BaseException]) -> Iterator[str]:
    pending, visited_ids = list(errors), set[int]()
    while pending:
        for error in leaves(pending.pop()):
            kind = type(error)
            if issubclass(kind, StandIn) and kind.__module__ not in sys.modules:
                yield f"{kind.__module__}.{kind.__qualname__}"
            if error.__cause__ is not None and id(error) not in visited_ids:
                visited_ids.add(id(error))
                pending.append(error.__cause__)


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
        error = str(state.fatal or state.divergence)
        attempt.warn("newer_code_needed", needs=needed, error=error, advice=CLASS_ADVICE)
