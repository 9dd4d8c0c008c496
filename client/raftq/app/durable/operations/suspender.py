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
from raftq.app.durable.recording.outbox import RecordOutbox
from raftq.app.durable.recording.reader import StepReader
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
        outbox: RecordOutbox,
        reader: StepReader,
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

        If the wait's signal has already arrived, return its record instead.
        """
        operation.wait = item
        operation.is_running = False
        # It is set once an arrived signal has ended the wait.
        while operation.new_record is None:
            if driver.turns is not None:  # An async task must have nothing else left to do.
                await driver.turns.wait(operation, Turn.SUSPEND)
            self._state.raise_if_ending()
            if operation.new_record is not None:  # A concurrent wait has found this one's signal.
                break
            self._check_no_step_is_running()
            has_sent_records = await self._recorder.flush(driver, self._failures.held())
            # Other operations may have started while records were sent, so the loop repeats.
            if not has_sent_records:
                await self._suspend_unless_signal_arrived(driver, operation, item)
        return operation.new_record

    def _check_no_step_is_running(self) -> None:
        """Raise InvalidStep if a suspension would discard the work of a step in another thread."""
        if running := self._calls.running_steps():
            raise InvalidStep(
                f"a task cannot sleep or wait while step {running[0].name!r} is running; let it "
                "finish first, or use the async methods, which wait for it"
            )

    async def _suspend_unless_signal_arrived(
        self, driver: StepDriver, operation: DurableOperation, item: WaitItem
    ) -> None:
        """Raise `Suspended` or, if a signal has already arrived, resume the wait that it ends.

        If two branches wait for "a" and "b", one of them calls this for both. So the call for "a"
        may resume the wait for "b".

        Args:
            operation: The wait, or the step in its backoff, that makes this call.
            item: What that operation waits for.
        """
        waits = _open_waits(driver, operation, item)
        are_all_in_background = not item.is_backoff and not self._foreground_waits(waits)
        if are_all_in_background:
            self._attempt.warn("suspended_in_background", step=item.name, advice=_BACKGROUND_ADVICE)
        position = self._outbox.next_position()
        combined = self._combined_request(waits, position)
        # Only the combined request has fields for further waits and for the type of a signal.
        needs_combined = not item.is_backoff and (len(waits) > 1 or bool(operation.signal_type))
        if combined is not None and needs_combined:
            suspension: SuspendItem = combined
        else:
            suspension = self._recorder.suspension_for(item, operation.note, position)
        stop = Stop(f"the task is suspended at {suspension.name!r}", suspension)

        step = await self._take_arrived_signal(driver, combined, stop)
        # A branch may have started or cancelled a wait during that request.
        have_waits_changed = _open_waits(driver, operation, item) != waits
        if step is None or have_waits_changed or self._state.is_ending:
            self._state.stop_and_unwind(
                stop
            )  # If a signal was taken, the next run finds its record.
        self._resume(driver, waits, step)

    def _combined_request(
        self, operations: Sequence[DurableOperation], position: int
    ) -> AnyWaitItem | None:
        """Return one request for all open waits, which the earliest of their events ends.

        For example, one branch sleeps for a day while another waits for "stop". If no wait is for a
        signal, or the nodes are too old, return None. The waits then happen one after the other,
        which causes a warning if their times add up.
        """
        waits: list[OpenWait] = []
        for operation in operations:
            if operation.wait is not None:
                note, value_type = notes.encode(operation.note), operation.signal_type
                for wait in waits_of(operation.wait):
                    waits.append(structs.replace(wait, note=note, value_type=value_type))
        if self._attempt.nodes_combine_waits and any(wait.signals for wait in waits):
            # A graceful cancellation raises `CancelRequested` from the wait after which the request
            # is named. Prefer one that the task awaits, because a background one would hide it.
            main = (self._foreground_waits(operations) or operations)[0]
            return AnyWaitItem(self._attempt.token, main.name, position=position, waits=waits)
        are_all_joins = all(wait.tasks for wait in waits)  # Their tasks run concurrently anyway.
        if len(waits) > 1 and not are_all_joins:
            names = f"{waits[0].name}, {waits[1].name}"
            self._attempt.warn("waits_in_sequence", steps=names, advice=_SEQUENCE_ADVICE)
        return None

    def _foreground_waits(self, waits: Sequence[DurableOperation]) -> Sequence[DurableOperation]:
        """Return the waits that something awaits, unlike a listener left to `create_task`."""
        if not self._attempt.is_async:
            return waits  # A `def` task may be blocked on any of them, which asyncio cannot show.
        return [
            wait
            for wait in waits
            if not wait.note.is_from_subtask or _is_awaited(wait.asyncio_task)
        ]

    async def _take_arrived_signal(
        self, driver: StepDriver, request: AnyWaitItem | None, stop: Stop
    ) -> RecordedStep | None:
        """If a signal for `request` has already arrived, end its wait and return the new record.

        Args:
            stop: Suspends the task after all if this fails, or if the task calls another
                operation meanwhile.
        """
        if request is None:
            return None
        if not any(self._records.signal_arrivals(wait.signals) for wait in request.waits):
            return None
        with self._state.suspend_on_error_or_new_call(stop):
            if (
                stored := await self._recorder.end_wait_without_suspending(driver, request)
            ) is None:
                return None
            step = await self._reader.decode_step(driver, stored)
        return step if step.kind is StepKind.SIGNAL else None

    def _resume(
        self, driver: StepDriver, waits: Sequence[DurableOperation], step: RecordedStep
    ) -> None:
        """Let the wait that a signal has ended return, as if the task had been woken for it."""
        self._attempt.restart_time_limit()
        winner = next(wait for wait in waits if wait.name == step.name)
        winner.new_record, winner.position = step, step.position
        if driver.turns is not None:
            driver.turns.resume_wait(winner)


def _open_waits(
    driver: StepDriver, operation: DurableOperation, item: WaitItem
) -> list[DurableOperation]:
    """Return the waits for which the task can be suspended. A blocking task has at most one."""
    if driver.turns is not None:
        return driver.turns.open_waits()
    return [] if item.is_backoff else [operation]


def _is_awaited(task: Any) -> bool:
    """Return whether a coroutine awaits an asyncio task.

    Awaiting it adds a done callback with a context. raftq's own callbacks have an empty one.
    """
    return any(context for _, context in done_callbacks(task))
