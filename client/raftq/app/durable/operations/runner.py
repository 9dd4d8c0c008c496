"""The path that every step, spawn and wait takes, from its call to its outcome.

Whatever a task has acted on is recorded, and every replay sees it again. So a call is first
*opened*, which finds its record. If it has one, that is *replayed*. Otherwise the operation is new,
and is *performed*. Each of these has a module of its own, and so have interruptions.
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
from raftq.app.durable.ordering.turns import POLL_SECONDS
from raftq.app.durable.records.notes import Note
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
        """Replay a call from its record, or else perform it, and return its step or its exception.

        Args:
            name: The operation's name, already validated.
            kinds: The kinds of record that this call can make, such as SLEEP for a sleep.
            note: What is stored with the outcome for later replays.
            perform: Does the operation's own work if it is new.
            resolve_interruption: For a SQL step. After an interruption, it finds out whether the
                step has committed, and stops the run if so.
            find_substitute: For a signal wait without a record. It returns the name under which
                code with other signals has recorded the wait, if any.
            before_return: For a replayed wait. It checks the record, and may change it in place.
        """
        operation = self._opener.open(driver, name, kinds, note)
        outcome: Outcome | None = None
        try:
            record = operation.loaded_record
            if record is None:
                if resolve_interruption is not None:
                    self._watch_transaction(operation, resolve_interruption)
                await self._wait_for_cancelled_transactions(operation)
                record = await self._opener.wait_to_begin_or_adopt_record(
                    driver, operation, find_substitute
                )
            if record is None:
                outcome = await self._performer.perform(driver, operation, perform)
            else:
                outcome = await self._replayer.replay(driver, operation, record, before_return)
            return outcome
        except GeneratorExit:
            raise  # The coroutine is being closed, so it must not await anything.
        except BaseException as interruption:  # A step's own failure is returned, not raised.
            if operation.resolve_interruption is not None:  # It is a new SQL step.
                await operation.resolve_interruption(operation)
            self._interruptions.hold_unless_run_ends(driver, operation, interruption)
            raise
        finally:
            self._close(driver, operation, outcome)

    def _watch_transaction(self, step: DurableOperation, settle: SettleTransaction) -> None:
        """Register a new SQL step, so that an interruption first finds out if it has committed."""
        step.resolve_interruption = settle
        self._calls.watch_sql_step(step)

    async def _wait_for_cancelled_transactions(self, operation: DurableOperation) -> None:
        """Delay a new operation until it is known whether cancelled SQL steps have committed.

        For example, a timeout cancels the SQL step "debit", and the handler calls "refund". If
        "debit" has not committed, it ends with a failure while "refund" waits here.
        """
        while self._calls.must_wait_for_cancelled_transaction(operation):
            await asyncio.sleep(POLL_SECONDS)
            # Only the failures that precede a call are recorded before it begins. Treat the call as
            # made just now, so that they include the failure of "debit".
            operation.failure_count_at_call = self._failures.next_failure_number

    def _close(
        self, driver: StepDriver, operation: DurableOperation, outcome: Outcome | None
    ) -> None:
        """Report the end of a call to the parts that track calls, and break its reference cycles.

        Args:
            outcome: None if the call was interrupted.
        """
        self._calls.close(operation, outcome)
        self._sleep_races.on_outcome(operation, outcome)
        # The cycle is: operation -> this bound method -> SQL transaction -> operation.
        operation.resolve_interruption = None
        if driver.turns is not None:  # Only an async call has a turn and an asyncio task.
            driver.turns.on_ended(operation)
            # The cycle is: operation -> asyncio task -> its exception or context -> operation.
            operation.asyncio_task = None


def value_or_raise(outcome: T | BaseException) -> T:
    """Return a value, or raise an exception with the context in which it was first raised."""
    if not isinstance(outcome, BaseException):
        return outcome
    original_context = outcome.__context__
    try:
        raise outcome
    finally:  # Inside an `except` block, `raise` has overwritten the context.
        set_context(outcome, original_context or outcome.__context__)
