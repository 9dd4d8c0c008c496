"""What all operations that suspend the task have in common, and the simplest one: a sleep.

The others are in `signal_waits.py` and `joins.py`.
"""

import asyncio
from collections.abc import Callable, Sequence
from contextlib import nullcontext
from datetime import datetime
from functools import partial
from typing import Any, Final, NamedTuple, TypeAlias

from raftq.app.durable.code_changes.added_signals import AddedSignals
from raftq.app.durable.drivers.driver import StepDriver
from raftq.app.durable.failures.contexts import ExceptionContexts
from raftq.app.durable.mistakes.sleep_races import SleepRaces
from raftq.app.durable.operations.runner import OperationRunner, value_or_raise
from raftq.app.durable.operations.suspender import Suspender
from raftq.app.durable.records.cursor import ReplayCursor
from raftq.app.durable.records.notes import Note
from raftq.app.durable.records.record import StepRecord
from raftq.app.durable.run.attempt import DurableAttempt
from raftq.app.durable.run.calls import Calls
from raftq.app.durable.run.operation import DurableOperation
from raftq.app.durable.run.state import RunState
from raftq.app.errors import CancelRequested, InvalidStep, WaitTimeout
from raftq.app.serialization.value_types import described_type
from raftq.client.arguments.times import Duration, in_words, milliseconds, timestamp_ms
from raftq.protocol import limits
from raftq.protocol.commands import WaitItem
from raftq.protocol.errors import InvalidRequest
from raftq.protocol.steps import RecordedStep, StepKind

Timeout: TypeAlias = Duration | datetime | None


class WaitLimit(NamedTuple):
    """When a wait times out, as the fields of a `WaitItem`. By default it never does."""

    timeout_ms: int | None = None
    """A duration, counted from the start of the wait."""
    until_ms: int = 0
    """A timestamp."""


class Waits:
    """Performs a wait as an operation, and turns a recorded timeout into its exception."""

    def __init__(
        self,
        attempt: DurableAttempt,
        state: RunState,
        calls: Calls,
        cursor: ReplayCursor,
        contexts: ExceptionContexts,
        sleep_races: SleepRaces,
        added_signals: AddedSignals,
        suspender: Suspender,
        runner: OperationRunner,
    ) -> None:
        self._attempt: Final = attempt
        self._state: Final = state
        self._calls: Final = calls
        self._cursor: Final = cursor
        self._contexts: Final = contexts
        self._sleep_races: Final = sleep_races
        self._added_signals: Final = added_signals
        self._suspender: Final = suspender
        self._runner: Final = runner

    async def sleep(self, driver: StepDriver, name: str, duration: Timeout) -> None:
        """Implement `run.sleep`."""
        if duration is None:
            raise InvalidStep(f"the sleep {name!r} needs a duration or a datetime, but got None")
        name = self._attempt.checked_name(name)
        item = WaitItem(self._attempt.token, name, *parse_timeout(duration))
        # Only a new async sleep can be raced against a running step, which is a mistake.
        is_new_async_sleep = not driver.is_blocking and not self._cursor.has_record_to_replay(name)
        warn_if_used_as_step_timeout = self._sleep_races.warn_if_used_as_step_timeout
        with warn_if_used_as_step_timeout(item) if is_new_async_sleep else nullcontext():
            await self.wait(driver, item, (StepKind.SLEEP,))

    async def wait(
        self,
        driver: StepDriver,
        item: WaitItem,
        kinds: Sequence[StepKind],
        signal_type: Any = Any,
        *,
        find_substitute: Callable[[], str | None] | None = None,
    ) -> RecordedStep:
        """Return the record of what ended a wait. If it has not ended, suspend the task.

        Args:
            kinds: The ways in which the wait can end, such as SIGNAL and TIMEOUT.
            signal_type: The type that a signal's value should have.
            find_substitute: Is called if `item.name` has no record, and returns the name of a
                record to use instead. A deployment may have renamed "signal:a" to "signal:a|b".

        Raises:
            WaitTimeout: The wait has timed out.
            CancelRequested: Someone has cancelled the task gracefully during the wait.
        """
        self._raise_if_inside_step()
        self._calls.waits[item.name] = item, signal_type  # `raftq replay` reads these.
        outcome = await self._runner.replay_or_perform(
            driver,
            item.name,
            kinds,
            Note(),
            perform=partial(self._perform_new_wait, driver, item, signal_type),
            find_substitute=find_substitute,
            before_return=partial(self._reconcile_with_changed_code, driver, item),
        )
        record = value_or_raise(outcome)
        # A timeout raises below, and a wait for child tasks raises later if a child has failed.
        if record.kind in (StepKind.TIMEOUT, StepKind.TASKS):
            self._save_exception_if_subtask_fails(driver)
        if record.kind is StepKind.TIMEOUT:
            if record.is_cancel_request:  # The cluster stores a graceful cancellation as a timeout.
                self._begin_graceful_cancellation(driver)
                raise CancelRequested(f"the task was cancelled at step {item.name!r}")
            missing_event = _describe_missing_event(item)
            raise WaitTimeout(f"{missing_event} before the timeout of step {item.name!r}")
        return record

    def skip(self, name: str) -> None:
        """Validate and reserve the name of a wait that has nothing to wait for."""
        self._raise_if_inside_step()
        self._state.raise_if_ending()
        self._calls.reserve_name(name)

    def _raise_if_inside_step(self) -> None:
        if (step := self._attempt.current_step) is not None:
            raise InvalidStep(
                f"a task cannot sleep or wait inside step {step.name!r}, whose function would run "
                "again; wait between two steps"
            )

    async def _perform_new_wait(
        self, driver: StepDriver, item: WaitItem, signal_type: Any, operation: DurableOperation
    ) -> RecordedStep:
        """Suspend the task for a wait without a record, unless its signal has already arrived."""
        operation.signal_type = described_type(signal_type)
        self._added_signals.annotate_new_wait(operation.note, item)
        return await self._suspender.suspend_or_receive_signal(driver, operation, item)

    async def _reconcile_with_changed_code(
        self, driver: StepDriver, item: WaitItem, record: StepRecord
    ) -> None:
        """Check and update a wait's record before its replay, in case the code has changed."""
        self._added_signals.diverge_if_recorded_timeout_does_not_fit(item, record)
        # For example, "a" has woken the task, but the wait now accepts "b", which arrived first.
        replacement = await self._added_signals.rerecord_if_added_signal_arrived(
            driver, item.signals, record
        )
        if replacement is not None:
            record.stored = replacement

    def _save_exception_if_subtask_fails(self, driver: StepDriver) -> None:
        """If a subtask has called this wait, save any exception that later ends that subtask.

        Whether the task is retried depends on the exception's `__context__`, such as the wait's
        `WaitTimeout`. The exception is saved with its original `__context__`, because Python
        overwrites that attribute if the subtask is awaited inside an `except` block.
        """
        if driver.is_blocking or self._attempt.is_in_task_function:
            return  # A thread or the task's function has called the wait, and not a subtask.
        if (subtask := asyncio.current_task()) is not None:
            self._contexts.save_exception_when_done(subtask)

    def _begin_graceful_cancellation(self, driver: StepDriver) -> None:
        """Prepare the run for the task's `except CancelRequested` block, which may wait again."""
        self._state.has_cancel_request = True
        if driver.turns is not None:
            # `gather` leaves the waits of other subtasks open, and they must not delay that block.
            driver.turns.on_cancel_request()


def parse_timeout(timeout: Timeout) -> WaitLimit:
    """Convert the user's `timeout=`, such as "5s" or a datetime, or raise InvalidStep."""
    if timeout is None:
        return WaitLimit()
    try:
        if isinstance(timeout, datetime):
            return WaitLimit(until_ms=timestamp_ms(timeout))
        timeout_ms = milliseconds(timeout)
    except InvalidRequest as error:
        raise InvalidStep(error.message) from None
    if timeout_ms > limits.DELAY_MS_MAX:
        longest = in_words(limits.DELAY_MS_MAX)
        raise InvalidStep(f"a task can wait for {longest}, not for {timeout!r}")
    return WaitLimit(timeout_ms=timeout_ms)


def _describe_missing_event(item: WaitItem) -> str:
    """Describe what did not happen before a wait timed out, as in "no signal 'a' arrived"."""
    no_signal = f"no signal {' or '.join(map(repr, item.signals))} arrived"
    # `run.first` needs one finished task, and `run.join` needs all.
    no_tasks = "no task finished" if item.is_first else "the tasks did not finish"
    if item.signals and item.tasks:
        return f"{no_signal} and {no_tasks}"
    return no_signal if item.signals else no_tasks
