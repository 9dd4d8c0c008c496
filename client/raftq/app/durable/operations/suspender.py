"""Suspends the task at a new wait, or at the backoff of a step.

The cluster records whatever ends a wait as a step, so the next run finds that record and continues.
Once all open operations are waits, the task is suspended for one or all of them:

1. The longest backoff of a step comes first, because it serves all of them.
2. If one of the waits is for a signal, the task waits for all of them, and the earliest event wins.
3. Otherwise it waits for the one that it called first, so that two sleeps add up.

A signal that has already arrived is received under the current lease, which saves a replay.
"""

from collections.abc import Sequence
from typing import Any, Final

from msgspec import structs

from raftq.app.durable.drivers.driver import StepDriver
from raftq.app.durable.failures.received import Failures
from raftq.app.durable.ordering.tickets import Turn
from raftq.app.durable.recording.outbox import Outbox
from raftq.app.durable.recording.reader import RecordReader
from raftq.app.durable.recording.recorder import StepRecorder
from raftq.app.durable.records import notes
from raftq.app.durable.records.loaded import LoadedRecords
from raftq.app.durable.run.asyncio_internals import done_callbacks
from raftq.app.durable.run.attempt import DurableAttempt
from raftq.app.durable.run.calls import Calls
from raftq.app.durable.run.operation import DurableOperation
from raftq.app.durable.run.state import RunState
from raftq.app.durable.run.stops import Stop
from raftq.app.errors import InvalidStep
from raftq.protocol.commands import AnyWaitItem, OpenWait, SuspendItem, WaitItem, waits_of
from raftq.protocol.steps import RecordedStep, StepKind

_BACKGROUND_ADVICE: Final = (
    "a wait that nothing awaits has stopped the run, while the function is awaiting something that "
    "is not an operation; move I/O into steps, and start the listener in an asyncio.TaskGroup"
)
_SEQUENCE_ADVICE: Final = (
    "these waits happen one after the other, so their times add up; use run.first for a race, and "
    "child tasks for independent timers"
)


class Suspender:
    """Chooses the request with which a waiting task gives up its lease, and stops the run."""

    def __init__(
        self,
        attempt: DurableAttempt,
        state: RunState,
        calls: Calls,
        records: LoadedRecords,
        failures: Failures,
        outbox: Outbox,
        reader: RecordReader,
        recorder: StepRecorder,
    ) -> None:
        self._attempt: Final = attempt
        self._state: Final = state
        self._calls: Final = calls
        self._records: Final = records
        self._failures: Final = failures
        self._outbox: Final = outbox
        self._reader: Final = reader
        self._recorder: Final = recorder

    async def suspend(
        self, driver: StepDriver, operation: DurableOperation, item: WaitItem
    ) -> RecordedStep:
        """Suspend the task for `item` once no step is running, which raises `Suspended`.

        This returns only if a signal that has already arrived ends the wait. Its record is then in
        `operation.new_step`, which this call or that of a concurrent wait has set.
        """
        operation.wait = item
        operation.is_running = False
        while operation.new_step is None:
            if driver.turns is not None:  # An async task must have nothing else left to do.
                await driver.turns.wait(operation, Turn.SUSPEND)
            self._state.check_is_open()
            if operation.new_step is not None:  # The request of another wait has ended this one.
                break
            self._check_no_step_is_running()
            has_sent = await self._recorder.flush(driver, self._failures.held())
            # Other operations may have begun during such a request, so the loop then starts over.
            if not has_sent:
                await self._suspend_unless_signal_arrived(driver, operation, item)
        return operation.new_step

    def _check_no_step_is_running(self) -> None:
        """Raise InvalidStep if a suspension would discard the work of a step in another thread."""
        if running := self._calls.running_steps():
            raise InvalidStep(
                f"a task cannot sleep or wait while step {running[0].name!r} is running; let it "
                "finish first, or use the async methods, which wait for it"
            )

    async def _suspend_unless_signal_arrived(
        self, driver: StepDriver, chosen: DurableOperation, item: WaitItem
    ) -> None:
        """Raise `Suspended` or, if a signal has already arrived, resume the wait that it ends.

        `chosen` has the turn to suspend the task, and `item` is its request. In an async task, the
        signal may end the wait of another branch instead.
        """
        waits = _open_waits(driver, chosen, item)
        if not item.is_backoff and not self._awaited(waits):
            self._attempt.warn("suspended_in_background", step=item.name, advice=_BACKGROUND_ADVICE)
        position = self._outbox.next_position()
        combined = self._combined_request(waits, position)
        # Only the combined request has fields for further waits and for the type of a signal.
        needs_combined = not item.is_backoff and (len(waits) > 1 or bool(chosen.signal_type))
        if combined is not None and needs_combined:
            suspension: SuspendItem = combined
        else:
            suspension = self._recorder.suspension_for(item, chosen.note, position)
        stop = Stop(f"the task is suspended at {suspension.name!r}", suspension)

        step = await self._take_arrived_signal(driver, combined, stop)
        have_waits_changed = _open_waits(driver, chosen, item) != waits
        if step is None or have_waits_changed or self._state.has_ended:
            self._state.halt(stop)  # If a signal was taken, the next run finds its record.
        self._resume(driver, waits, step)

    def _combined_request(
        self, operations: Sequence[DurableOperation], position: int
    ) -> AnyWaitItem | None:
        """Return one request for all open waits, which the earliest of their events ends.

        Return None if none of them is for a signal, or if the nodes are too old for this request.
        The task then waits for one after the other.
        """
        waits: list[OpenWait] = []
        for operation in operations:
            if operation.wait is not None:
                note, value_type = notes.encode(operation.note), operation.signal_type
                for wait in waits_of(operation.wait):
                    waits.append(structs.replace(wait, note=note, value_type=value_type))
        if self._attempt.combines_waits and any(wait.signals for wait in waits):
            # `CancelRequested` is raised from the main wait, so prefer one that the task awaits.
            main = (self._awaited(operations) or operations)[0]
            return AnyWaitItem(self._attempt.token, main.name, position=position, waits=waits)
        are_all_joins = all(wait.tasks for wait in waits)  # Their tasks run concurrently anyway.
        if len(waits) > 1 and not are_all_joins:
            names = f"{waits[0].name}, {waits[1].name}"
            self._attempt.warn("waits_in_sequence", steps=names, advice=_SEQUENCE_ADVICE)
        return None

    def _awaited(self, waits: Sequence[DurableOperation]) -> Sequence[DurableOperation]:
        """Omit the waits in background asyncio tasks, which nothing awaits."""
        if not self._attempt.is_async:
            return waits  # A thread may be waiting for any of their asyncio tasks.
        return [wait for wait in waits if not wait.note.is_branch or _is_awaited(wait.task)]

    async def _take_arrived_signal(
        self, driver: StepDriver, request: AnyWaitItem | None, stop: Stop
    ) -> RecordedStep | None:
        """If a wait in `request` has an unread signal, record that as its step and return it."""
        if request is None:
            return None
        if not any(self._records.signal_arrivals(wait.signals) for wait in request.waits):
            return None
        with self._state.stopping_if_disturbed(stop):  # For example, if the request fails.
            if (stored := await self._recorder.end_wait(driver, request)) is None:
                return None
            step = await self._reader.decode_step(driver, stored)
        return step if step.kind is StepKind.SIGNAL else None

    def _resume(
        self, driver: StepDriver, waits: Sequence[DurableOperation], step: RecordedStep
    ) -> None:
        """Let the wait that a signal has ended return, as if the task had been woken for it."""
        self._attempt.restart_time_limit()
        winner = next(wait for wait in waits if wait.name == step.name)
        winner.new_step, winner.position = step, step.position
        if driver.turns is not None:
            driver.turns.resume_wait(winner)


def _open_waits(
    driver: StepDriver, chosen: DurableOperation, item: WaitItem
) -> list[DurableOperation]:
    """Return the waits for which the task can be suspended. A blocking task has at most one."""
    if driver.turns is not None:
        return driver.turns.open_waits()
    return [] if item.is_backoff else [chosen]


def _is_awaited(task: Any) -> bool:
    """Return whether a coroutine awaits an asyncio task.

    Awaiting it adds a done callback with a context. raftq's own callbacks have an empty one.
    """
    return any(context for _, context in done_callbacks(task))
