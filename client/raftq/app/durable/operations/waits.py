"""What all operations that suspend the task have in common, and the simplest one: a sleep.

The others are in `signal_waits.py` and `joins.py`.
"""

import asyncio
from collections.abc import Callable, Sequence
from contextlib import nullcontext
from datetime import datetime
from functools import partial
from typing import Any, Final, TypeAlias

from raftq.app.durable.code_changes.added_signals import AddedSignals
from raftq.app.durable.drivers.driver import StepDriver
from raftq.app.durable.failures.contexts import ExceptionContexts
from raftq.app.durable.mistakes.sleep_races import SleepRaces
from raftq.app.durable.operations.runner import OperationRunner, unwrap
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


class Waits:
    """Runs a wait as an operation, and turns a recorded timeout into its exception."""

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
        item = WaitItem(self._attempt.token, self._attempt.checked_name(name), *expiry(duration))
        # Watch a new async sleep, to warn if the task mistakes it for a timer in a race.
        may_race = not driver.is_blocking and not self._cursor.has_record_to_replay(item.name)
        with self._sleep_races.watching(item) if may_race else nullcontext():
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
        """Return what ended a wait, or raise its error. If it has not ended, suspend the task.

        Args:
            kinds: The ways in which the wait can end, such as SIGNAL and TIMEOUT.
            signal_type: The type that a signal's value should have.
            find_substitute: Returns the name of another record, if the wait's own name has none.
        """
        self._check_may_wait()
        self._calls.waits[item.name] = item, signal_type  # For `raftq replay`.
        outcome = await self._runner.run(
            driver,
            item.name,
            kinds,
            Note(),
            perform=partial(self._suspend, driver, item, signal_type),
            find_substitute=find_substitute,
            before_return=partial(self._adapt_record, driver, item),
        )
        ended = unwrap(outcome)
        if ended.kind is StepKind.TIMEOUT or ended.kind is StepKind.TASKS:
            # An exception may follow: `WaitTimeout`, or a child's `TaskFailed`.
            self._keep_exception_context(driver)
        if ended.kind is StepKind.TIMEOUT:
            raise self._error_of_timeout(driver, item, ended)
        return ended

    def skip(self, name: str) -> None:
        """Validate and reserve the name of a wait that has nothing to wait for."""
        self._check_may_wait()
        self._state.raise_if_ending()
        self._calls.reserve_name(name)

    def _check_may_wait(self) -> None:
        if (step := self._attempt.current_step) is not None:
            raise InvalidStep(
                f"a task cannot sleep or wait inside step {step.name!r}, whose function would run "
                "again; wait between two steps"
            )

    async def _suspend(
        self, driver: StepDriver, item: WaitItem, signal_type: Any, operation: DurableOperation
    ) -> RecordedStep:
        """Perform a new wait, which normally suspends the task."""
        operation.signal_type = described_type(signal_type)
        self._added_signals.annotate_new_wait(operation.note, item)
        return await self._suspender.suspend(driver, operation, item)

    async def _adapt_record(self, driver: StepDriver, item: WaitItem, record: StepRecord) -> None:
        """Adapt a wait's record to changed code, or diverge if its timeout is another wait's.

        Old code waited for "a", which has just woken the task. New code waits for "a" or "b". If
        "b" arrived first, it replaces "a" in the record.
        """
        self._added_signals.diverge_if_timeout_of_other_wait(item, record)
        await self._added_signals.replace_with_earlier_signal(driver, item.signals, record)

    def _keep_exception_context(self, driver: StepDriver) -> None:
        """If the wait is in a branch, keep the `__context__` of an exception that ends the branch.

        It shows in which handler the exception was raised, and Python overwrites it if the branch
        is awaited inside an `except` block.
        """
        is_from_subtask = not driver.is_blocking and not self._attempt.is_in_task_function
        if is_from_subtask and (task := asyncio.current_task()):
            self._contexts.save_exception_when_done(task)

    def _error_of_timeout(
        self, driver: StepDriver, item: WaitItem, ended: RecordedStep
    ) -> BaseException:
        """Return the error for a recorded timeout, which may stand for a graceful cancellation."""
        if not ended.is_cancel_request:
            return WaitTimeout(f"{_missing_event(item)} before the timeout of step {item.name!r}")
        self._state.has_cancel_request = True
        if driver.turns is not None:
            # `gather` leaves the other branches running, and they must not block the handler.
            driver.turns.on_cancel_request()
        return CancelRequested(f"the task was cancelled at step {item.name!r}")


def expiry(timeout: Timeout) -> tuple[int | None, int]:
    """Return the `timeout_ms` and `until_ms` of a wait, or raise InvalidStep.

    "5s" gives (5000, 0), a datetime gives (None, its timestamp), and None gives (None, 0).
    """
    if timeout is None:
        return None, 0
    try:
        if isinstance(timeout, datetime):
            return None, timestamp_ms(timeout)
        timeout_ms = milliseconds(timeout)
    except InvalidRequest as error:
        raise InvalidStep(error.message) from None
    if timeout_ms > limits.DELAY_MS_MAX:
        longest = in_words(limits.DELAY_MS_MAX)
        raise InvalidStep(f"a task can wait for {longest}, not for {timeout!r}")
    return timeout_ms, 0


def _missing_event(item: WaitItem) -> str:
    """Describe what a wait that has timed out was waiting for."""
    events = [f"no signal {' or '.join(map(repr, item.signals))} arrived"] if item.signals else []
    if item.tasks or not events:
        events.append("no task finished" if item.is_first else "the tasks did not finish")
    return " and ".join(events)
