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

    async def suspend_or_receive_signal(
        self, driver: StepDriver, operation: DurableOperation, item: WaitItem
    ) -> RecordedStep:
        """Suspend the task once no step is running, which raises `Suspended`.

        If the wait's signal has already arrived, return the record of that signal instead.

        Args:
            operation: A new wait, or a step in its backoff.
            item: What that operation waits for.
        """
        operation.wait = item
        operation.is_running = False
        # `_suspend_unless_signal_arrived` raises, or sets `new_record` on the wait whose signal has
        # arrived. If that is the wait of another subtask, this loop repeats.
        while operation.new_record is None:
            if driver.turns is not None:  # An async task must have nothing else left to do.
                await driver.turns.wait(operation, Turn.SUSPEND)
            self._state.raise_if_ending()
            if operation.new_record is not None:  # Another subtask has taken this wait's signal.
                break
            self._raise_if_step_is_running()
            has_sent_records = await self._recorder.flush(driver, self._failures.held())
            if has_sent_records:
                continue  # Other operations may have started during that request.
            await self._suspend_unless_signal_arrived(driver, operation, item)
        return operation.new_record

    def _raise_if_step_is_running(self) -> None:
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

        If two subtasks wait for "a" and "b", one of them calls this for both. So the call for "a"
        may resume the wait for "b".

        Args:
            operation: The wait, or the step in its backoff, that makes this call.
            item: What that operation waits for.
        """
        waits = _open_waits(driver, operation, item)
        self._warn_if_all_in_background(item, waits)
        position = self._outbox.take_position()
        request_for_all = self._request_for_all_waits(waits, position)
        self._warn_if_times_add_up(waits)
        suspension = self._choose_suspension(operation, item, request_for_all, position)
        stop = Stop(f"the task is suspended at {suspension.name!r}", suspension)

        signal_record = await self._take_arrived_signal(driver, request_for_all, fallback=stop)
        # A subtask may have started or cancelled a wait during that request.
        have_waits_changed = _open_waits(driver, operation, item) != waits
        if signal_record is None or have_waits_changed or self._state.is_ending:
            # A signal that was taken is not lost, because the next run finds its record.
            self._state.stop_and_raise(stop)
        self._resume_without_suspending(driver, waits, signal_record)

    # ------------------------------------------------------------ the request

    def _choose_suspension(
        self,
        operation: DurableOperation,
        item: WaitItem,
        request_for_all: AnyWaitItem | None,
        position: int,
    ) -> SuspendItem:
        """Return the request that suspends the task: for all open waits, or for `item` alone.

        Args:
            item: What `operation` waits for.
            request_for_all: The request for all open waits, or None if they cannot be combined.
            position: The position at which the cluster will record the end of the wait.
        """
        if request_for_all is not None and not item.is_backoff:  # A backoff precedes all waits.
            has_several_waits = len(request_for_all.waits) > 1
            has_signal_type = operation.signal_type != ""
            if has_several_waits or has_signal_type:  # A single item has no fields for these.
                return request_for_all
        return self._recorder.suspension_for(item, operation.note, position)

    def _request_for_all_waits(
        self, waits: Sequence[DurableOperation], position: int
    ) -> AnyWaitItem | None:
        """Return one request for all open waits, or None if they cannot be combined.

        For example, one subtask sleeps for a day while another waits for the signal "stop". The
        earlier event wakes the task, and the cluster records it at `position`.
        """
        encoded_waits = _encode_waits(waits)
        if not self._can_combine(waits):
            return None
        # A graceful cancellation raises `CancelRequested` from the wait after which the request is
        # named. Prefer one that the task awaits, because a background one would hide the exception.
        candidates = self._foreground_waits(waits) or waits
        name = candidates[0].name
        return AnyWaitItem(self._attempt.token, name, position=position, waits=encoded_waits)

    def _can_combine(self, waits: Sequence[DurableOperation]) -> bool:
        """Return whether the task can be suspended for all of these waits at once.

        That needs a wait for a signal among them, and nodes that are new enough.
        """
        return self._attempt.nodes_combine_waits and any(item.signals for item in _items_of(waits))

    def _foreground_waits(self, waits: Sequence[DurableOperation]) -> Sequence[DurableOperation]:
        """Return the waits that something awaits, unlike a listener left to `create_task`."""
        if not self._attempt.is_async:
            return waits  # A `def` task may be blocked on any of them, which asyncio cannot show.
        return [
            wait
            for wait in waits
            if not wait.note.is_from_subtask or _is_awaited(wait.asyncio_task)
        ]

    # ------------------------------------------------------------ warnings

    def _warn_if_all_in_background(self, item: WaitItem, waits: Sequence[DurableOperation]) -> None:
        """Warn if the task is about to be suspended for waits that none of its code awaits."""
        if item.is_backoff:
            return  # The task is suspended for a step's next try, and not for these waits.
        if not self._foreground_waits(waits):
            self._attempt.warn("suspended_in_background", step=item.name, advice=_BACKGROUND_ADVICE)

    def _warn_if_times_add_up(self, waits: Sequence[DurableOperation]) -> None:
        """Warn if concurrent waits, such as two sleeps, will happen one after the other."""
        items = _items_of(waits)
        if len(items) <= 1 or self._can_combine(waits):
            return
        are_all_joins = all(item.tasks for item in items)  # Their tasks run concurrently anyway.
        if not are_all_joins:
            names = f"{items[0].name}, {items[1].name}"
            self._attempt.warn("waits_in_sequence", steps=names, advice=_SEQUENCE_ADVICE)

    # ------------------------------------------------------------ signals that have already arrived

    async def _take_arrived_signal(
        self, driver: StepDriver, request: AnyWaitItem | None, *, fallback: Stop
    ) -> RecordedStep | None:
        """Receive a signal that has already arrived, which saves a suspension and a replay.

        Return the signal's new record, or None if the task must be suspended.

        Args:
            request: The open waits, or None if the cluster cannot end them without a suspension.
            fallback: The suspension that takes effect if the request raises, or if the task calls
                another operation meanwhile.
        """
        if request is None or not self._has_signal_arrived(request):
            return None
        with self._state.suspend_on_error_or_new_call(fallback):
            encoded_record = await self._recorder.end_wait_without_suspending(driver, request)
            if encoded_record is None:  # No wait was ended, for example for lack of capacity.
                return None
            record = await self._reader.decode_step(driver, encoded_record)
        # Another event, such as a timeout, may have won. The next run then replays its record.
        return record if record.kind is StepKind.SIGNAL else None

    def _has_signal_arrived(self, request: AnyWaitItem) -> bool:
        """Return whether the task has an unread signal that would end one of these waits."""
        return any(self._records.signal_arrivals(wait.signals) for wait in request.waits)

    def _resume_without_suspending(
        self, driver: StepDriver, waits: Sequence[DurableOperation], signal_record: RecordedStep
    ) -> None:
        """Give a signal's record to the wait that it has ended, which then returns it."""
        self._attempt.restart_time_limit()  # A suspended task would wake with a full limit too.
        ended_wait = next(wait for wait in waits if wait.name == signal_record.name)
        ended_wait.new_record = signal_record  # This ends the wait's loop in `suspend`.
        ended_wait.position = signal_record.position
        if driver.turns is not None:  # In an async task, the wait's coroutine may be asleep.
            driver.turns.resume_wait(ended_wait)


def _open_waits(
    driver: StepDriver, operation: DurableOperation, item: WaitItem
) -> list[DurableOperation]:
    """Return the sleeps, signal waits and joins that the task is in. A backoff is none of these.

    Args:
        operation: The wait, or the step in its backoff, that is about to suspend the task.
        item: What that operation waits for.
    """
    if driver.turns is not None:  # An async task can be in several. These exclude backoffs too.
        return driver.turns.open_waits()
    # A blocking task is only in this one operation.
    return [] if item.is_backoff else [operation]


def _items_of(waits: Sequence[DurableOperation]) -> list[WaitItem]:
    """Return what each of these operations waits for."""
    return [operation.wait for operation in waits if operation.wait is not None]


def _encode_waits(waits: Sequence[DurableOperation]) -> list[OpenWait]:
    """Convert waits to the protocol's form, each with its note and the type of its signal."""
    return [
        structs.replace(
            encoded, note=notes.encode(operation.note), value_type=operation.signal_type
        )
        for operation in waits
        if operation.wait is not None
        for encoded in waits_of(operation.wait)
    ]


def _is_awaited(asyncio_task: Any) -> bool:
    """Return whether a coroutine awaits an asyncio task.

    Awaiting it adds a done callback with a non-empty `contextvars` context. raftq's own callbacks
    have an empty one.
    """
    return any(context for _callback, context in done_callbacks(asyncio_task))
