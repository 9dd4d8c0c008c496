"""One call of `emit` or `aemit`: validating the item, finding its step, and back-pressure."""

import asyncio
import re
import threading
import time
from collections.abc import Callable
from typing import Final

from raftq.app.durable.drivers.driver import StepDriver, run_blocking
from raftq.app.durable.feeds.run_feed import RunFeed
from raftq.app.durable.feeds.writer import FeedWriter
from raftq.app.durable.run.attempt import DurableAttempt
from raftq.app.durable.run.calls import Calls
from raftq.app.durable.run.operation import DurableOperation, running_step
from raftq.app.durable.run.state import RunState
from raftq.app.errors import InvalidStep, NotRunning
from raftq.app.jobs.run_control import current_run
from raftq.app.serialization.sent_values import encode_item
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


class Emitter:
    """Implements `emit` and `aemit`: validates and buffers an item, and slows a fast caller down.

    The rate limit protects a real cluster, so it does not apply in testing mode (`is_on_real_cluster`).
    """

    def __init__(
        self, attempt: DurableAttempt, state: RunState, calls: Calls, feed: RunFeed
    ) -> None:
        self._attempt: Final = attempt
        self._state: Final = state
        self._calls: Final = calls
        self._feed: Final = feed

    def emit(self, name: str, value: object, driver: StepDriver) -> None:
        """Add an item, and block if the buffer is full or the rate limit is exceeded.

        On an event loop, which must not be blocked, it raises RateLimited instead once the caller
        is far ahead. `driver` sends a full buffer to the cluster.
        """
        writer = self._feed.writer or self._feed.open()
        if running_loop() is not None:
            self._raise_if_far_ahead(writer, name)
            self._append(writer, name, value)
            return
        must_wait = self._append(writer, name, value)
        if must_wait:
            if writer.buffer.size_bytes > UNCONFIRMED_BYTES_MAX:
                run_blocking(self._feed.flush(driver))
            if self._attempt.is_on_real_cluster:  # Sleep until the rate limit allows more items.
                _sleep_interruptibly(writer.paced_until - time.monotonic())

    async def aemit(self, name: str, value: object, *, driver: Callable[[], StepDriver]) -> None:
        """Async version of `emit`. It rarely needs a driver, so it asks for one only then."""
        writer = self._feed.writer or self._feed.open()
        must_wait = self._append(writer, name, value)
        if must_wait:
            if writer.buffer.size_bytes > UNCONFIRMED_BYTES_MAX:
                await self._feed.flush(driver())
            if self._attempt.is_on_real_cluster:
                await asyncio.sleep(writer.paced_until - time.monotonic())

    def _raise_if_far_ahead(self, writer: FeedWriter, name: str) -> None:
        """Raise RateLimited if too many bytes exceed the rate limit, or are still in the buffer.

        A blocking `emit` on an event loop cannot be slowed down, so only this bounds its backlog.
        """
        bytes_over_rate = (writer.paced_until - time.monotonic()) * limits.FEED_BYTES_PER_SECOND_MAX
        is_too_fast = bytes_over_rate > UNPACED_BYTES_MAX and self._attempt.is_on_real_cluster
        if is_too_fast or writer.buffer.size_bytes > UNPACED_BYTES_MAX:
            raise RateLimited(
                f"the item {name!r} was not emitted, because the task is {UNPACED_BYTES_MAX} bytes "
                "ahead of its feed, and emit cannot wait on an event loop: use `await run.aemit(…)`"
            )

    def _append(self, writer: FeedWriter, name: str, value: object) -> bool:
        """Validate an item and buffer it, unless the run is ending or is replaying it.

        Returns:
            Whether the caller must wait, because of the rate limit or a full buffer.
        """
        # A name that the feed already has was validated then, but secrets must always be masked.
        is_known_name = type(name) is str and name in writer.latest_bytes
        if self._attempt.secrets or not is_known_name:
            name = self._checked_name(name)
        if _forked_tokens and self._attempt.token in _forked_tokens:
            raise NotRunning(
                "a process that a task has forked cannot emit; emit in the task itself"
            )
        stored = self._encoded(name, value)

        if (step := self._emitting_step()) is not None:
            self._check_may_emit_in(step)  # A replayed step does not run, so this item is new.
        elif self._state.stop is not None or self._state.fatal_error is not None:
            return False  # The run is stopping, and a `finally` block, for example, has emitted.
        elif (
            self._state.has_function_ended and not self._attempt.is_in_task_function
        ):  # A hook may still emit.
            raise NotRunning("the task's function has ended, so code that outlives it cannot emit")
        elif self._feed.is_replaying:
            writer.keep_replayed(name, stored)  # An earlier run has probably sent it.
            return False

        writer.add(name, stored, step, self._feed.call_number)
        is_ahead_of_rate = writer.paced_until - time.monotonic() > _PAUSE_SECONDS_MIN
        return is_ahead_of_rate or writer.buffer.size_bytes > UNCONFIRMED_BYTES_MAX

    def _checked_name(self, name: object) -> str:
        """Validate a name, and return it as a plain `str` in which secrets are masked."""
        if not isinstance(name, str) or not _NAME.match(name) or not _is_encodable(name):
            raise InvalidRequest(
                f"invalid item name {name!r}: expected a string of 1 to 128 characters without "
                "control characters"
            )
        plain = str.__str__(name)  # Unlike `str(name)`, this ignores a subclass's own `__str__`.
        return self._attempt.secrets.text(plain)[:128]  # Masking can lengthen it.

    def _encoded(self, name: str, value: object) -> bytes:
        """Return the stored form of an item's value, or raise if it is invalid or too large."""
        attempt, app = self._attempt, self._attempt.app
        masked = attempt.secrets.value(value) if attempt.secrets else value
        stored = encode_item(app.serializer, name, masked, attempt.task_name, attempt.context)
        if app._codecs.is_active:
            stored = app._codecs.encode_inline(stored)
        if len(stored) > limits.FEED_ITEM_BYTES_MAX:
            raise PayloadTooLarge(
                f"the item {name!r} takes {len(stored)} bytes, and the limit is "
                f"{limits.FEED_ITEM_BYTES_MAX}: split it, or store it elsewhere and emit a "
                "reference"
            )
        return stored

    def _emitting_step(self) -> DurableOperation | None:
        """Return the step to which the calling code belongs, or None for the task's body."""
        token = self._attempt.token  # The context variables count only if this attempt set them.
        if (step := running_step.get()) is not None and step.token == token:
            return step
        if (run := current_run.get()) is not None and run.token == token:
            return None  # The caller has the task's context, and is in none of its steps.
        return self._step_of_other_thread()

    def _step_of_other_thread(self) -> DurableOperation | None:
        """Return the running step, if any, for a thread that lacks the task's context variables.

        For example, a step uploads a file, and the library emits the progress from its own thread.
        Those items must belong to the step, so that they stay in the feed when a replay skips it.
        """
        running = self._calls.running_steps()
        enclosing_steps = [step.enclosing_step for step in running]
        innermost = [step for step in running if step not in enclosing_steps]
        if len(innermost) > 1:
            raise InvalidStep(
                "emit was called from another thread while several steps are running, so its step "
                "is unknown: start the thread with asyncio.to_thread or "
                "contextvars.copy_context().run"
            )
        return innermost[0] if innermost else None

    def _check_may_emit_in(self, step: DurableOperation) -> None:
        """Raise InvalidStep if a step is a SQL transaction, or has ended."""
        if step.settle_transaction is not None:
            raise InvalidStep(
                f"step {step.name!r} is a transaction, which cannot include feed items: return the "
                "value, and emit it after the step"
            )
        if not (step.is_running and step in self._calls.open):
            raise InvalidStep(
                f"step {step.name!r} has ended, so code that it has left running cannot emit: wait "
                "for that code inside the step"
            )


def _sleep_interruptibly(seconds: float) -> None:
    """Block like `time.sleep`, but let the worker interrupt the thread."""
    never_released = threading.Lock()
    never_released.acquire()
    acquire_within(never_released, seconds)


def _is_encodable(text: str) -> bool:
    """Return whether a string is valid UTF-8, which has no lone surrogates."""
    return text.encode(errors="replace").decode() == text


def _on_fork() -> None:
    """In a new process, remember the attempt that has forked it."""
    if (run := current_run.get()) is not None:
        _forked_tokens.add(run.token)


after_fork(_on_fork)
