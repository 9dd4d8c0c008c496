"""One call of `emit` or `aemit`: validating the item, finding its step, and back-pressure.

A feed is *paced* to its rate limit: `paced_until` is when that limit allows the items so far.
"""

import asyncio
import re
import threading
import time
from typing import Final

from raftq.app.durable.drivers import run_blocking
from raftq.app.durable.feed import FeedWriter
from raftq.app.durable.journal import StepJournal
from raftq.app.durable.operation import DurableOperation, running_step
from raftq.app.errors import InvalidStep, NotRunning
from raftq.app.jobs.run_control import current_run
from raftq.app.serialization.stored_results import encode_item
from raftq.client.interrupts import acquire_within
from raftq.client.transport.forks import after_fork
from raftq.common.asyncio_internals import running_loop
from raftq.protocol import limits
from raftq.protocol.errors import InvalidRequest, PayloadTooLarge, RateLimited
from raftq.protocol.fields import TASK_NAME_PATTERN

UNCONFIRMED_BYTES_MAX: Final = 1 * limits.MIB
"""Above this, as during an outage, `emit` waits until the cluster has the attempt's items."""
UNPACED_BYTES_MAX: Final = 4 * limits.MIB
"""How far a blocking `emit` on an event loop, which cannot wait, may get ahead."""
_PAUSE_SECONDS_MIN: Final = 0.02
"""Shorter pauses are left to add up, because each one costs a timer."""
_NAME: Final = re.compile(TASK_NAME_PATTERN)
_forked_tokens: Final[set[int]] = set()
"""The attempts whose code has forked this process. No worker would send their items."""


def emit(journal: StepJournal, name: str, value: object) -> None:
    feed = journal.feed.writer or journal.feed.open()
    if running_loop() is not None:
        _reject_if_far_ahead(journal, feed, name)
        _append(journal, feed, name, value)
    elif _append(journal, feed, name, value):
        if feed.buffer.size_bytes > UNCONFIRMED_BYTES_MAX:
            run_blocking(journal.feed.flush(journal.blocking))
        if _is_paced(journal):
            never_released = threading.Lock()
            never_released.acquire()
            # Unlike a sleep, this can be interrupted.
            acquire_within(never_released, feed.paced_until - time.monotonic())


def _reject_if_far_ahead(journal: StepJournal, feed: FeedWriter, name: str) -> None:
    bytes_over_rate = (feed.paced_until - time.monotonic()) * limits.FEED_BYTES_PER_SECOND_MAX
    is_too_fast = bytes_over_rate > UNPACED_BYTES_MAX and _is_paced(journal)
    if is_too_fast or feed.buffer.size_bytes > UNPACED_BYTES_MAX:
        raise RateLimited(
            f"the item {name!r} was not emitted, because the task is {UNPACED_BYTES_MAX} bytes "
            "ahead of its feed, and emit cannot wait on an event loop: use `await run.aemit(…)`"
        )


async def aemit(journal: StepJournal, name: str, value: object) -> None:
    """Add an item to the feed, and wait if the buffer is full or the rate limit is exceeded."""
    feed = journal.feed.writer or journal.feed.open()
    must_wait = _append(journal, feed, name, value)
    if must_wait:
        if feed.buffer.size_bytes > UNCONFIRMED_BYTES_MAX:
            await journal.feed.flush(journal.async_driver())
        if _is_paced(journal):
            await asyncio.sleep(feed.paced_until - time.monotonic())


def _is_paced(journal: StepJournal) -> bool:
    """The rate limit protects a real cluster, and would only slow down a test."""
    return journal.attempt.app._access.is_live


def _append(journal: StepJournal, feed: FeedWriter, name: str, value: object) -> bool:
    """Add an item to the feed unless a replay drops it, and return whether the caller must wait."""
    if journal.attempt.secrets or type(name) is not str or name not in feed.latest_bytes:
        name = _checked_name(journal, name)
    if _forked_tokens and journal.attempt.token in _forked_tokens:
        raise NotRunning("a process that a task has forked cannot emit; emit in the task itself")
    stored = _encoded(journal, name, value)
    step = running_step.get()
    if step is None or step.token != journal.attempt.token:
        run = current_run.get()
        is_own_context = run is not None and run.token == journal.attempt.token
        step = None if is_own_context else _step_of_other_thread(journal)
    if step is not None:
        _check_may_emit_in(journal, step)
    elif journal.state.stop is not None or journal.state.fatal is not None:
        return False  # The function is only being unwound, and gets here again in its next run.
    elif journal.state.is_closed and not journal.attempt.is_caller:  # A hook may still emit.
        raise NotRunning("the task's function has ended, so code that outlives it cannot emit")
    elif journal.feed.is_replaying:
        feed.hold(name, stored)
        return False
    feed.add(name, stored, step, journal.feed.stretch)
    is_early = feed.paced_until - time.monotonic() > _PAUSE_SECONDS_MIN
    return is_early or feed.buffer.size_bytes > UNCONFIRMED_BYTES_MAX


def _checked_name(journal: StepJournal, name: object) -> str:
    """Validate a name, and return it as a plain `str`, with secrets masked, cut to the limit."""
    if not isinstance(name, str) or not _NAME.match(name) or not _is_encodable(name):
        raise InvalidRequest(
            f"invalid item name {name!r}: expected a string of 1 to 128 characters without control "
            "characters"
        )
    return journal.attempt.secrets.text(str.__str__(name))[:128]  # Masking can lengthen it.


def _is_encodable(text: str) -> bool:
    return text.encode(errors="replace").decode() == text


def _encoded(journal: StepJournal, name: str, value: object) -> bytes:
    app, secrets = journal.attempt.app, journal.attempt.secrets
    masked = secrets.value(value) if secrets else value
    stored = encode_item(
        app.serializer, name, masked, journal.attempt.task_name, journal.attempt.context
    )
    if app._codecs.is_active:
        stored = app._codecs.encode_inline(stored)
    if len(stored) > limits.FEED_ITEM_BYTES_MAX:
        raise PayloadTooLarge(
            f"the item {name!r} takes {len(stored)} bytes, and the limit is "
            f"{limits.FEED_ITEM_BYTES_MAX}: split it, or store it elsewhere and emit a reference"
        )
    return stored


def _step_of_other_thread(journal: StepJournal) -> DurableOperation | None:
    """Return the step that a thread without the task's context variables works for.

    Libraries call back from threads of their own. If such an item did not belong to the running
    step, a replay would discard it although the step does not run again.
    """
    running = [operation for operation in list(journal.calls.open) if operation.is_running]
    outers = [operation.outer for operation in running]
    innermost = [operation for operation in running if operation not in outers]
    if len(innermost) > 1:
        raise InvalidStep(
            "emit was called from another thread while several steps are running, so its step is "
            "unknown: start the thread with asyncio.to_thread or contextvars.copy_context().run"
        )
    return innermost[0] if innermost else None


def _check_may_emit_in(journal: StepJournal, step: DurableOperation) -> None:
    if step.settle is not None:
        raise InvalidStep(
            f"step {step.name!r} is a transaction, which cannot include feed items: return the "
            "value, and emit it after the step"
        )
    if not (step.is_running and step in journal.calls.open):
        raise InvalidStep(
            f"step {step.name!r} has ended, so code that it has left running cannot emit: wait for "
            "that code inside the step"
        )


def _after_fork() -> None:
    if (run := current_run.get()) is not None:
        _forked_tokens.add(run.token)


after_fork(_after_fork)
