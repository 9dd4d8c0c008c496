"""The path that every step, spawn and wait takes, from its call to its outcome.

Whatever a task has acted on is recorded, and every replay sees it again. So a call is first
*opened* (`opener.py`), which looks for its record. A record is *replayed* (`replayer.py`). Without
one, the operation is new, and is *performed* (`performer.py`). See also `interruptions.py`.
"""

import asyncio
from collections.abc import Callable, Collection
from typing import Final, TypeVar

from raftq.app.durable.drivers.driver import StepDriver
from raftq.app.durable.failures.received import Failures
from raftq.app.durable.mistakes.sleep_races import SleepRaces
from raftq.app.durable.operations.interruptions import Interruptions
from raftq.app.durable.operations.opener import Opener
from raftq.app.durable.operations.performer import Performer
from raftq.app.durable.operations.replayer import BeforeReturn, RecordReplayer
from raftq.app.durable.ordering.tickets import Turn
from raftq.app.durable.ordering.turns import POLL_SECONDS
from raftq.app.durable.records.notes import Note
from raftq.app.durable.records.record import StepRecord
from raftq.app.durable.run.calls import Calls
from raftq.app.durable.run.operation import DurableOperation, Outcome, Perform, SettleTransaction
from raftq.app.errors.frozen import set_context
from raftq.protocol.steps import StepKind

T = TypeVar("T")


class OperationRunner:
    """Opens each operation, replays or performs it, and closes it."""

    def __init__(
        self,
        calls: Calls,
        failures: Failures,
        sleep_races: SleepRaces,
        opener: Opener,
        replayer: RecordReplayer,
        performer: Performer,
        interruptions: Interruptions,
    ) -> None:
        self._calls: Final = calls
        self._failures: Final = failures
        self._sleep_races: Final = sleep_races
        self._opener: Final = opener
        self._replayer: Final = replayer
        self._performer: Final = performer
        self._interruptions: Final = interruptions

    async def replay_or_perform(
        self,
        driver: StepDriver,
        name: str,
        kinds: Collection[StepKind],
        note: Note,
        *,
        perform: Perform,
        resolve_interruption: SettleTransaction | None = None,
        find_substitute: Callable[[], str | None] | None = None,
        before_return: BeforeReturn | None = None,
    ) -> Outcome:
        """Replay a step, a spawn or a wait from its record, or perform it if it has no record.

        Args:
            name: The operation's name, already validated.
            kinds: The kinds of record that this call can make, such as SLEEP for a sleep.
            note: What is stored with the outcome for later replays.
            perform: Does the work of a new operation, such as calling a step's function.
            resolve_interruption: Only for a SQL step. Finds out whether the interrupted step has
                committed, and stops the run if it has.
            find_substitute: Only for a signal wait. Returns another name under which a previous
                deployment has recorded the wait, if there is one.
            before_return: Only for a wait. Adapts its record to changed code, before the replay.

        Returns:
            The operation's record, or the exception with which the operation has failed.

        Raises:
            InvalidStep: The call is invalid, exceeds a limit, or diverges from the records.
            BaseException: An interruption, such as a cancellation or a suspension.
        """
        operation = self._opener.open(driver, name, kinds, note)
        outcome: Outcome | None = None
        try:
            if resolve_interruption is not None and operation.is_new:
                operation.resolve_interruption = resolve_interruption
                self._calls.watch_sql_step(operation)
            record = operation.loaded_record
            if record is None and (driver.turns is not None or find_substitute is not None):
                record = await self._wait_for_turn_and_find_substitute(
                    driver, operation, find_substitute
                )
            if record is None:
                outcome = await self._performer.perform(driver, operation, perform)
            else:
                outcome = await self._replayer.replay(driver, operation, record, before_return)
            return outcome
        except GeneratorExit:
            raise  # The coroutine is being closed, so it must not await anything.
        except BaseException as interruption:
            if operation.resolve_interruption is not None:
                await operation.resolve_interruption(operation)
            self._interruptions.end_run_or_keep_as_failure(driver, operation, interruption)
            raise
        finally:
            self._close(driver, operation, outcome)

    async def _wait_for_turn_and_find_substitute(
        self,
        driver: StepDriver,
        operation: DurableOperation,
        find_substitute: Callable[[], str | None] | None,
    ) -> StepRecord | None:
        """Wait until a call without a record may begin, and return a substitute record, if any.

        Args:
            find_substitute: Only for a signal wait. Returns the name of a record to replay instead.
                For example, a wait for "a" replays "signal:a|b", which previous code has recorded.
        """
        if self._calls.open_sql_steps:
            await self._wait_for_cancelled_sql_steps(operation)
        await driver.wait_to_begin(operation)  # Concurrent calls with records return first.

        substitute_name = None if find_substitute is None else find_substitute()
        if substitute_name is not None:
            return self._opener.assign_substitute_record(operation, substitute_name)

        if driver.turns is not None and self._opener.has_older_code_and_uncalled_records():
            # Another subtask may have just found a substitute, and may replay the remaining records
            # next. Wait for one more turn, so that this call does not seem to skip those records.
            await driver.turns.wait(operation, Turn.BEGIN)
        return None

    async def _wait_for_cancelled_sql_steps(self, operation: DurableOperation) -> None:
        """Delay a new operation until it is known whether cancelled SQL steps have committed.

        For example, a timeout cancels the SQL step "debit", and the handler calls "refund". If
        "debit" has not committed, it fails while "refund" waits here. That failure must be recorded
        before "refund" begins.
        """
        while self._calls.must_wait_for_cancelled_transaction(operation):
            await asyncio.sleep(POLL_SECONDS)
            # An operation first records the failures that precede its call. Treat this call as made
            # just now, so that it also records any failure that has occurred during the sleep.
            operation.failure_count_at_call = self._failures.next_failure_number

    def _close(
        self, driver: StepDriver, operation: DurableOperation, outcome: Outcome | None
    ) -> None:
        """Report that a call has ended, and break the reference cycles of its operation.

        Args:
            outcome: None if the call was interrupted.
        """
        self._calls.close(operation, outcome)
        if self._sleep_races.sleeps_by_asyncio_task:
            self._sleep_races.on_outcome(operation, outcome)
        # A SQL step has the cycle operation -> `resolve_interruption` -> transaction -> operation.
        operation.resolve_interruption = None
        if driver.turns is not None:  # Only an async call has a turn and an asyncio task.
            driver.turns.on_ended(operation)
            # An async call has the cycle operation -> asyncio task -> its exception or its
            # context -> operation.
            operation.asyncio_task = None


def value_or_raise(outcome: T | BaseException) -> T:
    """Return `outcome`, or raise it with its original `__context__` if it is an exception."""
    if not isinstance(outcome, BaseException):
        return outcome
    original_context = outcome.__context__
    try:
        raise outcome
    finally:  # If the task is in an `except` block, `raise` has just overwritten the context.
        set_context(outcome, original_context or outcome.__context__)
