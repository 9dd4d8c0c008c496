"""Chooses what a task waits for once all of its open operations are waits.

1. The longest backoff of a step comes first, because it serves all of them.
2. If one of the waits is for a signal, the task waits for all of them, and the earliest event wins.
3. Otherwise it waits for the one that it called first, so that two sleeps add up.

A signal that has already arrived is received under the current lease, which saves a replay.
"""

import asyncio
from collections.abc import Sequence
from typing import Any, Final

from msgspec import structs

from raftq.app.durable import notes
from raftq.app.durable.drivers import StepDriver
from raftq.app.durable.journal import StepJournal
from raftq.app.durable.operation import DurableOperation
from raftq.app.durable.state import Stop
from raftq.app.durable.turns import Turn
from raftq.app.errors import InvalidStep
from raftq.protocol.commands import AnyWaitItem, SuspendItem, WaitItem, waits_of
from raftq.protocol.steps import RecordedStep, StepKind

_BACKGROUND_ADVICE: Final = (
    "a wait that nothing awaits has stopped the run, while the function is awaiting something that "
    "is not an operation; move I/O into steps, and start the listener in an asyncio.TaskGroup"
)
_SEQUENCE_ADVICE: Final = (
    "these waits happen one after the other, so their times add up; use run.first for a race, and "
    "child tasks for independent timers"
)


async def suspend(
    journal: StepJournal, driver: StepDriver, operation: DurableOperation, item: WaitItem
) -> RecordedStep:
    """Stop the run once no step is running, or return the signal that ends the wait at once."""
    operation.wait, operation.is_running = item, False
    while operation.new_step is None:
        if driver.turns is not None:
            await driver.turns.wait(operation, Turn.SUSPEND)
        journal.state.check_is_open()
        if operation.new_step is not None:  # The request of another wait has ended this one.
            break
        if (running := journal.calls.running_step_name()) is not None:
            raise InvalidStep(
                f"a task cannot sleep or wait while step {running!r} is running; let it finish "
                "first, or use the async methods, which wait for it"
            )
        if not await journal.recorder.record_failures(driver, journal.failures.held()):
            await _stop_or_receive(journal, driver, operation, item)
    return operation.new_step


async def _stop_or_receive(
    journal: StepJournal, driver: StepDriver, first: DurableOperation, item: WaitItem
) -> None:
    state, turns = journal.state, driver.turns
    waits = [first] * (not item.is_backoff) if turns is None else turns.open_waits()
    if not (item.is_backoff or _awaited(journal, waits)):
        journal.attempt.warn("suspended_in_background", step=item.name, advice=_BACKGROUND_ADVICE)
    position = journal.recorder.next_position()
    combined = _combined(journal, waits, position)
    suspension: SuspendItem
    if combined is not None and not item.is_backoff and (len(waits) > 1 or first.signal_type):
        suspension = combined
    elif journal.attempt.keeps_failures:
        suspension = structs.replace(item, position=position, note=notes.encode(first.note))
    else:
        suspension = SuspendItem(*structs.astuple(item)[: len(SuspendItem.__struct_fields__)])
    stop = Stop(f"the task is suspended at {suspension.name!r}", suspension)
    if combined is None or not any(journal.signals.arrivals(x.signals) for x in combined.waits):
        state.halt(stop)
    # Whatever else happens during the request stops the run, and the replay then finds its record.
    with state.stopping_if_disturbed(stop):
        step = await journal.recorder.end_wait(driver, combined)
    is_disturbed = state.has_ended or (turns is not None and turns.open_waits() != waits)
    if step is None or step.kind is not StepKind.SIGNAL or is_disturbed:
        state.halt(stop)
    journal.attempt.restart_time_limit()
    winner = next(operation for operation in waits if operation.name == step.name)
    winner.new_step, winner.position = step, step.position
    if turns is not None:
        turns.end_wait(winner)


def _combined(
    journal: StepJournal, operations: Sequence[DurableOperation], position: int
) -> AnyWaitItem | None:
    """Return the item that waits for all operations, unless they happen one at a time."""
    waits = [
        structs.replace(wait, note=notes.encode(operation.note), value_type=operation.signal_type)
        for operation in operations
        if operation.wait is not None
        for wait in waits_of(operation.wait)
    ]
    if journal.attempt.combines_waits and any(wait.signals for wait in waits):
        # A background listener must not take a cancellation request, which nothing would see.
        main = (_awaited(journal, operations) or operations)[0]
        return AnyWaitItem(journal.attempt.token, main.name, position=position, waits=waits)
    if len(waits) > 1 and not all(wait.tasks for wait in waits):
        names = f"{waits[0].name}, {waits[1].name}"
        journal.attempt.warn("waits_in_sequence", steps=names, advice=_SEQUENCE_ADVICE)
    return None


def _awaited(journal: StepJournal, waits: Sequence[DurableOperation]) -> Sequence[DurableOperation]:
    def is_awaited(task: Any) -> bool:
        """raftq's own callbacks on an asyncio task have an empty context."""
        return any(context for _, context in task._callbacks or ())

    if not isinstance(journal.attempt.caller, asyncio.Task):
        return waits  # A thread may be waiting for any of their asyncio tasks.
    return [wait for wait in waits if not wait.note.is_branch or is_awaited(wait.task)]
