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

    async def run(
        self,
        driver: StepDriver,
        name: str,
        kinds: Collection[StepKind],
        note: Note,
        *,
        perform: Perform,
        settle_transaction: SettleTransaction | None = None,
        find_substitute: Callable[[], str | None] | None = None,
        before_return: BeforeReturn | None = None,
    ) -> Outcome:
        """Replay a call from its record, or else perform it, and return its step or its exception.

        Args:
            name: The operation's name, already validated.
            kinds: The kinds of step that the operation can end in.
            note: What is stored with the outcome for later replays.
            perform: Carries out the operation if it is new.
            settle_transaction: For a SQL step. After an interruption, it finds out whether the
                step has committed, and stops the run if so.
            find_substitute: For a signal wait without a record. It returns the name under which
                code with other signals has recorded the wait, if any.
            before_return: For a replayed wait. It checks the record, and may replace its outcome.
        """
        operation = self._opener.open(driver, name, kinds, note)
        outcome: Outcome | None = None
        try:
            if operation.loaded_record is None:
                if settle_transaction is not None:
                    operation.settle_transaction = settle_transaction
                    self._calls.add_transaction(operation)
                await self._wait_for_cancelled_transactions(operation)
                await self._opener.wait_for_replay(driver, operation, find_substitute)
            # Check again, because `wait_for_replay` may have found a substitute record.
            if (record := operation.loaded_record) is None:
                outcome = await self._performer.perform(driver, operation, perform)
            else:
                outcome = await self._replayer.replay(driver, operation, record, before_return)
            return outcome
        except GeneratorExit:
            raise  # The coroutine is being closed, so it must not await anything.
        except BaseException as error:  # A step's own failure is returned, and never gets here.
            if operation.settle_transaction is not None:
                await operation.settle_transaction(operation)
            self._interruptions.handle(driver, operation, error)
            raise
        finally:
            self._close(driver, operation, outcome)

    async def _wait_for_cancelled_transactions(self, operation: DurableOperation) -> None:
        """Delay a new operation until it is known whether cancelled SQL steps have committed."""
        while self._calls.follows_cancelled_transaction(operation):
            await asyncio.sleep(POLL_SECONDS)
            # Count a SQL step that has failed meanwhile as seen by this call, so that its
            # cancellation is recorded before this operation begins.
            operation.failure_count_at_call = self._failures.next_failure_number

    def _close(
        self, driver: StepDriver, operation: DurableOperation, outcome: Outcome | None
    ) -> None:
        """End a call and break its reference cycles. It has no outcome if it was interrupted."""
        self._calls.close(operation, outcome)
        self._sleep_races.on_outcome(operation, outcome)
        operation.settle_transaction = None  # Its transaction refers to the operation.
        if driver.turns is not None:
            driver.turns.on_ended(operation)
            operation.asyncio_task = (
                None  # Its exception or its context would refer to the operation.
            )


def unwrap(outcome: T | BaseException) -> T:
    """Return a value, or raise an exception with the context in which it was first raised."""
    if not isinstance(outcome, BaseException):
        return outcome
    context = outcome.__context__
    try:
        raise outcome
    finally:  # Inside an `except` block, `raise` has overwritten the context.
        set_context(outcome, context or outcome.__context__)
