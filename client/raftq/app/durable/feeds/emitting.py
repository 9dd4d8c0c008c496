"""One call of `emit` or `aemit`: validating the item, finding its step, and back-pressure."""

import asyncio
import re
import threading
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
"""The largest backlog of a blocking `emit` on an event loop, where it cannot wait."""
_PAUSE_SECONDS_MIN: Final = 0.02
"""A pause costs a timer, so a task pauses only once it is this far ahead of the rate limit."""
_NAME_LENGTH_MAX: Final = 128
_NAME: Final = re.compile(TASK_NAME_PATTERN)
_tokens_of_attempts_in_parent_process: Final[set[int]] = set()
"""The lease tokens of the attempts that have forked this process. In the parent it stays empty."""


class Emitter:
    """Implements `emit` and `aemit`: validates and buffers an item, and slows a fast task down."""

    def __init__(
        self, attempt: DurableAttempt, state: RunState, calls: Calls, feed: RunFeed
    ) -> None:
        self._attempt: Final = attempt
        self._state: Final = state
        self._calls: Final = calls
        self._feed: Final = feed

    def emit(self, name: str, value: object, driver: StepDriver) -> None:
        """Add an item, and block if the buffer is full or the rate limit is exceeded.

        On an event loop, which must not be blocked, raise RateLimited instead once the task has
        emitted several megabytes more than can be sent.
        """
        writer = self._feed.writer or self._feed.create_writer()
        is_on_event_loop = running_loop() is not None
        if is_on_event_loop:
            self._raise_if_backlog_is_too_large(writer, name)
        is_buffered = self._validate_and_buffer(writer, name, value)
        # An item is not buffered if, for example, a replay repeats it. It then needs no pause.
        if is_buffered and not is_on_event_loop and _must_slow_down(writer):
            self._block_until_caught_up(writer, driver)

    async def aemit(self, name: str, value: object, *, driver: Callable[[], StepDriver]) -> None:
        """Add an item, and wait if the buffer is full or the rate limit is exceeded.

        Args:
            driver: Returns the driver for requests, which is only needed if the buffer is full.
        """
        writer = self._feed.writer or self._feed.create_writer()
        is_buffered = self._validate_and_buffer(writer, name, value)
        if is_buffered and _must_slow_down(writer):
            await self._wait_until_caught_up(writer, get_driver=driver)

    # ------------------------------------------------------------ back-pressure

    @property
    def _has_rate_limit(self) -> bool:
        """The rate limit protects a real cluster, so testing mode has none."""
        return self._attempt.is_on_real_cluster

    def _block_until_caught_up(self, writer: FeedWriter, driver: StepDriver) -> None:
        """Send the buffer if it is full, and sleep until the rate limit allows more items."""
        if writer.buffer.size_bytes > UNCONFIRMED_BYTES_MAX:
            run_blocking(self._feed.flush(driver))
        if self._has_rate_limit:
            _sleep_interruptibly(writer.seconds_ahead_of_rate_limit())

    async def _wait_until_caught_up(
        self, writer: FeedWriter, get_driver: Callable[[], StepDriver]
    ) -> None:
        """Send the buffer if it is full, and sleep until the rate limit allows more items."""
        if writer.buffer.size_bytes > UNCONFIRMED_BYTES_MAX:
            await self._feed.flush(get_driver())
        if self._has_rate_limit:
            await asyncio.sleep(writer.seconds_ahead_of_rate_limit())

    def _raise_if_backlog_is_too_large(self, writer: FeedWriter, name: str) -> None:
        """Raise RateLimited if the task has emitted far more than can be sent.

        A blocking `emit` on an event loop cannot be slowed down, so only this bounds its backlog:
        the bytes beyond the rate limit, or the bytes in the buffer, whichever is more.
        """
        bytes_beyond_rate_limit = writer.bytes_ahead_of_rate_limit() if self._has_rate_limit else 0
        backlog_bytes = max(bytes_beyond_rate_limit, writer.buffer.size_bytes)
        if backlog_bytes > UNPACED_BYTES_MAX:
            raise RateLimited(
                f"the item {name!r} was not emitted, because the task is {UNPACED_BYTES_MAX} bytes "
                "ahead of its feed, and emit cannot wait on an event loop: use `await run.aemit(…)`"
            )

    # ------------------------------------------------------------ the item

    def _validate_and_buffer(self, writer: FeedWriter, name: str, value: object) -> bool:
        """Validate an item, and buffer it for sending. Return whether it was buffered.

        An item from a step's function is always buffered, because a replay does not call that
        function. Any other item is left out while the run is replaying or stopping.
        """
        was_name_emitted_before = type(name) is str and name in writer.latest_size_by_name
        # A name that was emitted before is known to be valid, but may still contain a secret.
        if self._attempt.secrets or not was_name_emitted_before:
            name = self._validate_and_mask_name(name)
        is_forked_child_process = self._attempt.token in _tokens_of_attempts_in_parent_process
        if is_forked_child_process:  # The worker sends only the buffer of the parent process.
            raise NotRunning(
                "a process that a task has forked cannot emit; emit in the task itself"
            )
        stored = self._encode_value(name, value)

        step = self._emitting_step()
        if step is None:
            return self._buffer_outside_steps(writer, name, stored)
        self._raise_if_step_cannot_emit(step)
        writer.add(name, stored, step, self._feed.last_call_number)
        return True

    def _buffer_outside_steps(self, writer: FeedWriter, name: str, stored: bytes) -> bool:
        """Buffer an item unless the run is stopping or replaying. Return whether it is buffered."""
        state = self._state
        is_run_stopping = state.stop is not None or state.fatal_error is not None
        if is_run_stopping:
            return False  # For example, a `finally` block emits while the task is being suspended.
        if state.has_function_ended:
            self._raise_unless_called_by_hook()
        if self._feed.is_replaying:
            # An earlier run has probably sent the item. If not, `RunFeed.end_replay` sends it.
            writer.withhold_item(name, stored)
            return False
        writer.add(name, stored, step=None, call_number=self._feed.last_call_number)
        return True

    def _raise_unless_called_by_hook(self) -> None:
        """After the task's function has ended, let only the App's hooks emit.

        Hooks run in the function's own thread or asyncio task, unlike code that outlives it.
        """
        is_on_function_thread_or_task = self._attempt.is_in_task_function
        if not is_on_function_thread_or_task:
            raise NotRunning("the task's function has ended, so code that outlives it cannot emit")

    def _validate_and_mask_name(self, name: object) -> str:
        """Validate a name, and return it as a plain `str` in which secrets are masked."""
        if not isinstance(name, str) or not _NAME.match(name) or not _is_encodable(name):
            raise InvalidRequest(
                f"invalid item name {name!r}: expected a string of 1 to 128 characters without "
                "control characters"
            )
        plain = str.__str__(name)  # Unlike `str(name)`, this ignores a subclass's own `__str__`.
        return self._attempt.secrets.text(plain)[:_NAME_LENGTH_MAX]  # Masking can lengthen it.

    def _encode_value(self, name: str, value: object) -> bytes:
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
        """Return the step to which the calling code belongs, or None outside of steps."""
        token = self._attempt.token  # The context variables count only if this attempt set them.
        if (step := running_step.get()) is not None and step.token == token:
            return step
        if (run := current_run.get()) is not None and run.token == token:
            return None  # The code has the task's context variables, and is in none of its steps.
        return self._innermost_running_step()  # This thread lacks the task's context variables.

    def _innermost_running_step(self) -> DurableOperation | None:
        """Return the running step with no running step inside it. Raise if there are several.

        This finds the step of a thread that lacks the task's context variables. For example, a step
        uploads a file, and the library emits the progress from its own thread. The items must
        belong to the step, so that they stay in the feed when a replay skips the step.
        """
        running_steps = self._calls.running_steps()
        enclosing_steps = [step.enclosing_step for step in running_steps]
        innermost_steps = [step for step in running_steps if step not in enclosing_steps]
        if len(innermost_steps) > 1:
            raise InvalidStep(
                "emit was called from another thread while several steps are running, so its step "
                "is unknown: start the thread with asyncio.to_thread or "
                "contextvars.copy_context().run"
            )
        return innermost_steps[0] if innermost_steps else None

    def _raise_if_step_cannot_emit(self, step: DurableOperation) -> None:
        """Raise InvalidStep if a step is a SQL transaction, or has ended."""
        is_sql_step = step.resolve_interruption is not None  # Only a SQL step has this callback.
        if is_sql_step:
            raise InvalidStep(
                f"step {step.name!r} is a transaction, which cannot include feed items: return the "
                "value, and emit it after the step"
            )
        # Both checks are needed: a cancelled step keeps `is_running`, but is no longer open.
        if not step.is_running or step not in self._calls.open_operations:
            raise InvalidStep(
                f"step {step.name!r} has ended, so code that it has left running cannot emit: wait "
                "for that code inside the step"
            )


def _must_slow_down(writer: FeedWriter) -> bool:
    """Return whether the task is noticeably ahead of the rate limit, or its buffer is full."""
    return (
        writer.seconds_ahead_of_rate_limit() > _PAUSE_SECONDS_MIN
        or writer.buffer.size_bytes > UNCONFIRMED_BYTES_MAX
    )


def _sleep_interruptibly(seconds: float) -> None:
    """Block like `time.sleep`, but let the worker interrupt the thread."""
    never_released = threading.Lock()
    never_released.acquire()
    acquire_within(never_released, seconds)  # It polls for the lock, and always times out.


def _is_encodable(text: str) -> bool:
    """Return whether a string is valid UTF-8, which has no lone surrogates."""
    return text.encode(errors="replace").decode() == text


def _on_fork() -> None:
    """In a new process, remember the attempt that has forked it, so that `emit` raises there."""
    if (run := current_run.get()) is not None:
        _tokens_of_attempts_in_parent_process.add(run.token)


after_fork(_on_fork)
