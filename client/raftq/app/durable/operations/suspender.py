"""Suspends the task at a new wait, or at the backoff of a step.

The cluster records whatever ends a wait as a step, so the next run finds that record and continues.
Once all open operations are waits, the task is suspended for one or all of them:

1. If steps are in their backoff, the task waits for the longest backoff, which covers the others.
2. If one of the waits is for a signal, the task waits for all of them, and the earliest event wins.
3. Otherwise it waits for the one that it called first, so that two sleeps add up.

A signal that has already arrived is received under the current lease, which saves a replay.
"""

from collections.abc import Sequence
from typing import Any, Final, NamedTuple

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


class _SuspensionPlan(NamedTuple):
    """How a waiting task will be suspended, unless one of its signals has already arrived."""

    open_waits: list[DurableOperation]
    """The task's open sleeps, signal waits and joins when the plan was made."""
    wait_for_any_request: AnyWaitItem | None
    """The request to wait until any of them ends, or None if they cannot be combined."""
    suspension: Stop
    """The stop that ends the run, with the request that the worker then sends."""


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
        """Suspend the task by raising `Suspended`, or return a signal that has already arrived.

        Two subtasks may be in this method at once, waiting for "a" and "b". Either may receive the
        signal "b", and stores it as the `new_record` of the wait for "b". Only that wait returns.

        Args:
            operation: A new wait, or a step in the backoff before its next try.
            item: The time, signals or tasks that `operation` waits for.
        """
        operation.wait = item
        operation.is_running = False
        while operation.new_record is None:
            is_ready_to_suspend = await self._finish_other_work(driver, operation)
            if not is_ready_to_suspend:
                continue  # Meanwhile a signal was delivered, or the task may have begun more work.
            plan = self._plan_suspension_and_warn(driver, operation, item)
            signal_record = await self._take_arrived_signal(driver, plan)
            have_waits_changed = _open_waits(driver, operation) != plan.open_waits
            if signal_record is None or have_waits_changed or self._state.is_ending:
                # If a signal was taken, it is not lost, because the next run finds its record.
                self._state.stop_and_raise(plan.suspension)
            self._deliver_signal_to_its_wait(driver, signal_record, plan.open_waits)
        return operation.new_record

    async def _finish_other_work(self, driver: StepDriver, wait: DurableOperation) -> bool:
        """Wait for other subtasks, and send unsent records. Return whether to suspend the task now.

        If this returns False, the caller must call it again, unless `wait` has received a signal.
        """
        if driver.turns is not None:  # In an async task, other subtasks may still have work to do.
            await driver.turns.wait(wait, Turn.SUSPEND)
        self._state.raise_if_ending()
        has_received_signal_meanwhile = wait.new_record is not None
        if has_received_signal_meanwhile:
            return False
        self._raise_if_step_runs_in_other_thread()
        has_sent_records = await self._recorder.flush(driver, self._failures.held())
        # While records were being sent, the task may have started other operations.
        return not has_sent_records

    def _raise_if_step_runs_in_other_thread(self) -> None:
        """Raise InvalidStep if a suspension would discard the work of a step in another thread."""
        if running_steps := self._calls.running_steps():
            raise InvalidStep(
                f"a task cannot sleep or wait while step {running_steps[0].name!r} is running; let "
                "it finish first, or use the async methods, which wait for it"
            )

    # ------------------------------------------------------------ the request

    def _plan_suspension_and_warn(
        self, driver: StepDriver, operation: DurableOperation, item: WaitItem
    ) -> _SuspensionPlan:
        """Build the request that suspends the task, and warn of likely mistakes in its waits.

        Args:
            operation: The wait or backoff that is about to suspend the task.
            item: The time, signals or tasks that `operation` waits for.
        """
        waits = _open_waits(driver, operation)
        self._warn_if_no_wait_is_awaited(item, waits)
        self._warn_if_waits_will_be_sequential(waits)

        position = self._outbox.take_position()  # The cluster records the end of the wait there.
        # `_take_arrived_signal` needs the combined request, even if the suspension does not.
        combined_request = self._request_for_all_waits(waits, position)
        request: SuspendItem
        if combined_request is not None and _needs_combined_request(operation, combined_request):
            request = combined_request
        else:  # The task is suspended for this one operation.
            request = self._recorder.suspension_for(item, operation.note, position)
        suspension = Stop(f"the task is suspended at {request.name!r}", request)
        return _SuspensionPlan(waits, combined_request, suspension)

    def _request_for_all_waits(
        self, waits: Sequence[DurableOperation], position: int
    ) -> AnyWaitItem | None:
        """Return a request to wait until any of `waits` ends, or None if they cannot be combined.

        For example, one subtask sleeps for a day while another waits for the signal "stop". The
        earlier event wakes the task, and the cluster records that event at `position`.
        """
        if not self._can_combine(waits):
            return None
        encoded_waits = [
            _encode_wait(operation) for operation in waits if operation.wait is not None
        ]
        name = self._wait_that_receives_cancellation(waits).name  # It names the whole request.
        return AnyWaitItem(self._attempt.token, name, position=position, waits=encoded_waits)

    def _wait_that_receives_cancellation(
        self, waits: Sequence[DurableOperation]
    ) -> DurableOperation:
        """Choose the open wait that raises `CancelRequested` if someone cancels the task.

        Prefer a wait that the task's code awaits. In a background subtask, the exception would go
        unnoticed.
        """
        awaited_waits = self._awaited_waits(waits)
        return awaited_waits[0] if awaited_waits else waits[0]

    def _can_combine(self, waits: Sequence[DurableOperation]) -> bool:
        """Return whether the task can be suspended for all of these waits at once.

        That needs a wait for a signal among them, and nodes that are new enough.
        """
        return self._attempt.nodes_combine_waits and any(item.signals for item in _items_of(waits))

    def _awaited_waits(self, waits: Sequence[DurableOperation]) -> Sequence[DurableOperation]:
        """Return the waits that the task's function has called, or whose subtask is being awaited.

        This excludes a background listener that was started with `create_task` and never awaited.
        """
        if not self._attempt.is_async:
            return waits  # A `def` task may be blocked on any of them, which asyncio cannot show.
        return [
            wait
            for wait in waits
            if not wait.note.is_from_subtask or _is_awaited(wait.asyncio_task)
        ]

    # ------------------------------------------------------------ warnings

    def _warn_if_no_wait_is_awaited(
        self, item: WaitItem, waits: Sequence[DurableOperation]
    ) -> None:
        """Warn if the task is about to be suspended for waits that none of its code awaits."""
        if item.is_backoff:
            return  # The task is suspended for a step's next try, and not for these waits.
        if not self._awaited_waits(waits):
            self._attempt.warn("suspended_in_background", step=item.name, advice=_BACKGROUND_ADVICE)

    def _warn_if_waits_will_be_sequential(self, waits: Sequence[DurableOperation]) -> None:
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
        self, driver: StepDriver, plan: _SuspensionPlan
    ) -> RecordedStep | None:
        """Receive a signal that has already arrived, which saves a suspension and a replay.

        Return the signal's new record, or None if the task must be suspended as planned. If the
        request fails, or the task calls another operation meanwhile, the task is suspended at once.
        """
        request = plan.wait_for_any_request
        if request is None:
            return None  # No open wait accepts a signal, or the nodes are too old for this request.
        if not any(self._records.signal_arrivals(wait.signals) for wait in request.waits):
            return None
        with self._state.suspend_on_error_or_new_call(plan.suspension):
            encoded_record = await self._recorder.end_wait_without_suspending(driver, request)
            if encoded_record is None:  # For example, the cluster is out of capacity.
                return None
            record = await self._reader.decode_step(driver, encoded_record)
        # Another event, such as a timeout, may have come first. The next run replays its record.
        return record if record.kind is StepKind.SIGNAL else None

    def _deliver_signal_to_its_wait(
        self, driver: StepDriver, signal_record: RecordedStep, waits: Sequence[DurableOperation]
    ) -> None:
        """Let the wait that an arrived signal has ended return that signal in the current run."""
        self._attempt.restart_time_limit()  # A suspended task would wake with a full limit too.
        ended_wait = next(wait for wait in waits if wait.name == signal_record.name)
        ended_wait.new_record = signal_record  # `suspend_or_receive_signal` returns this.
        ended_wait.position = signal_record.position
        if driver.turns is not None:  # In an async task, the wait's coroutine may need waking.
            driver.turns.resume_wait(ended_wait)


def _open_waits(driver: StepDriver, operation: DurableOperation) -> list[DurableOperation]:
    """Return the task's open sleeps, signal waits and joins, but not the backoffs of its steps.

    Args:
        operation: The wait or backoff that is about to suspend the task.
    """
    if driver.turns is None:  # The call is blocking, so `operation` is the only candidate.
        return [] if _is_in_backoff(operation) else [operation]
    return driver.turns.open_waits_except_backoffs()


def _is_in_backoff(operation: DurableOperation) -> bool:
    """Return whether an operation is a failed step that is waiting for its next try."""
    return operation.wait is not None and operation.wait.is_backoff


def _needs_combined_request(operation: DurableOperation, combined_request: AnyWaitItem) -> bool:
    """Return whether to suspend the task for all open waits, instead of `operation` alone.

    The simpler request for a single wait is used whenever it is sufficient.
    """
    if _is_in_backoff(operation):
        return False  # A failed step gets its next try before the task waits for anything else.
    has_several_waits = len(combined_request.waits) > 1
    has_signal_type = operation.signal_type != ""  # Only the combined request has a field for it.
    return has_several_waits or has_signal_type


def _items_of(waits: Sequence[DurableOperation]) -> list[WaitItem]:
    """Return what each of these operations waits for."""
    return [operation.wait for operation in waits if operation.wait is not None]


def _encode_wait(operation: DurableOperation) -> OpenWait:
    """Return a waiting operation in the protocol's form, with its note and its signal's type."""
    assert operation.wait is not None
    (encoded,) = waits_of(operation.wait)  # A `WaitItem` describes exactly one wait.
    note = notes.encode(operation.note)
    return structs.replace(encoded, note=note, value_type=operation.signal_type)


def _is_awaited(asyncio_task: Any) -> bool:
    """Return whether a coroutine awaits an asyncio task.

    Awaiting the task adds a done callback with a non-empty `contextvars` context. raftq's own
    callbacks have an empty context.
    """
    return any(context for _callback, context in done_callbacks(asyncio_task))
