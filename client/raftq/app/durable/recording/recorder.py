"""The requests that add the outcomes of this run to the task's records.

On nodes that cannot store failures, `compat/old_nodes.py` replaces some of these requests.
"""

import time
from collections.abc import Awaitable, Sequence
from typing import Final, TypeAlias, TypeVar

from msgspec import Struct, structs

from raftq.app.codecs.step_records import StepCodec
from raftq.app.durable.drivers.driver import NO_CAPACITY, Request, StepDriver
from raftq.app.durable.failures.received import Failures, StepFailure
from raftq.app.durable.feeds.run_feed import RunFeed
from raftq.app.durable.recording.outbox import PendingMarker, RecordOutbox
from raftq.app.durable.records import notes
from raftq.app.durable.records.notes import Note
from raftq.app.durable.run.attempt import DurableAttempt
from raftq.app.durable.run.operation import DurableOperation
from raftq.app.durable.run.restart_advice import RestartAdvice
from raftq.app.durable.run.state import RunState
from raftq.app.errors import InvalidStep
from raftq.app.tasks.drafts import in_parts
from raftq.client.async_client import AsyncClient
from raftq.protocol import limits
from raftq.protocol.commands import AnyWaitItem, EnqueuePart, SuspendItem, WaitItem
from raftq.protocol.errors import Conflict, LeaseLost, RequestError
from raftq.protocol.options import NewTask
from raftq.protocol.steps import (
    TEMPORARY_DIVERGENCE_PREFIX,
    FailedStep,
    Recorded,
    RecordedStep,
    StepDuration,
    StepList,
)

T = TypeVar("T")
_TimesByPosition: TypeAlias = dict[int, tuple[float, float]]
"""When each call began and ended, by `time.monotonic`."""


class ReplayMetadata(Struct, frozen=True):
    """What is stored with a step's value for later replays."""

    caught_failures: Sequence[StepFailure]
    """The unrecorded failures that the task had received before it called the step."""
    position: int
    note: bytes


class StepRecorder:
    """Sends the values, failures and patch markers of a run to the cluster.

    Failures wait in two places. *Held* ones are exceptions that the task has received, and that are
    recorded only if it continues. *Queued* ones are in the outbox, and are sent in any case.
    """

    def __init__(
        self,
        attempt: DurableAttempt,
        state: RunState,
        failures: Failures,
        outbox: RecordOutbox,
        feed: RunFeed,
        codec: StepCodec,
        restart_advice: RestartAdvice,
    ) -> None:
        self._attempt: Final = attempt
        self._state: Final = state
        self._failures: Final = failures
        self._outbox: Final = outbox
        self._feed: Final = feed
        self._codec: Final = codec
        self._restart_advice: Final = restart_advice
        self._uses_codec: Final = attempt.app._codecs.is_active
        self._recorded_step_count = 0
        """It excludes the patch markers of this run, which the outbox counts."""
        self._stored_divergence_text = ""
        """The divergence that the cluster has now. This run may replace or clear it."""
        self.value_bytes_max: Final = attempt.app._codecs.step_bytes_max
        self.earlier_divergence = ""
        """How the replay of an earlier run differed from the records, as that run has stored it."""
        self.has_new_steps = False
        """Whether this run has recorded a step."""
        self.simulates_crash_after_step = False
        """For a test, simulates a worker that dies as soon as it has recorded a step."""

    def load(self, stored: StepList) -> None:
        """Start from the steps and the divergence that earlier runs have stored."""
        self._restart_advice.load(stored)
        self._recorded_step_count = len(stored.steps)
        self.earlier_divergence = stored.divergence  # It stays the same for the whole run.
        self._stored_divergence_text = stored.divergence  # `flush` updates it.

    @property
    def step_count(self) -> int:
        """How many steps count towards the task's limit. A patch marker is stored as a step."""
        return self._recorded_step_count + self._outbox.marker_count

    @property
    def has_unsent_records(self) -> bool:
        """Whether `flush` has something to send, apart from held failures."""
        if self._outbox.queued_failures or self._outbox.markers:
            return True
        state = self._state
        if state.divergence or state.changed_order_message or self._stored_divergence_text:
            return self._unsent_divergence_text() is not None
        return False

    def _unsent_divergence_text(self) -> str | None:
        """Return the text that must replace the task's divergence in the cluster, or else None.

        The text is "" if the stored divergence must be cleared.
        """
        current_text = self._current_divergence_text()
        return None if current_text == self._stored_divergence_text else current_text

    def _current_divergence_text(self) -> str:
        """Return the text that shows operators how a replay differed from the records, or "".

        This run's divergence comes first, then a permanent one that is already stored. A changed
        order of concurrent operations comes last, because a divergence may be its cause.
        """
        if self._state.divergence:
            return self._state.divergence
        if _is_permanent_divergence(self._stored_divergence_text):
            return self._stored_divergence_text
        return self._state.changed_order_message or ""

    async def require_step_support(self, driver: StepDriver) -> None:
        """Do nothing, because nodes that store failures also support steps. A subclass checks."""

    # ------------------------------------------------------------ values

    def raise_if_too_large(self, step: DurableOperation, value: bytes) -> None:
        """Raise InvalidStep if a step's value or its number of follow-ups exceeds the limit."""
        if len(value) > self.value_bytes_max:
            raise InvalidStep(
                f"the value of step {step.name!r} takes {len(value)} bytes, and a task's steps "
                f"may take {self.value_bytes_max}: store it elsewhere and return a reference"
            )
        if len(step.follow_ups) > limits.FOLLOW_UPS_MAX:
            raise InvalidStep(
                f"step {step.name!r} starts {len(step.follow_ups)} tasks, and the limit is "
                f"{limits.FOLLOW_UPS_MAX}: start them in several steps"
            )

    def record_value(
        self, driver: StepDriver, step: DurableOperation, value: bytes
    ) -> Awaitable[RecordedStep]:
        """Record a step's serialized value, and return the record.

        The same request enqueues the tasks that the step has started, its `follow_ups`. If the
        cluster already has a record of the step, that record is returned instead.
        """
        ended_at = time.monotonic()
        self.raise_if_too_large(step, value)
        if self._uses_codec:
            return self._store_value_with_codec(driver, step, value, ended_at)
        return self._store_value(driver, step, value, step.follow_ups, ended_at)

    async def _store_value_with_codec(
        self, driver: StepDriver, step: DurableOperation, value: bytes, ended_at: float
    ) -> RecordedStep:
        """Encode the request with the App's codec, such as encryption, and decode the reply."""
        may_block = driver.is_blocking
        encoded_value, encoded_follow_ups = await self._state.fail_attempt_on_codec_error(
            self._codec.encode(step.name, value, step.follow_ups, may_block=may_block)
        )
        record = await self._store_value(driver, step, encoded_value, encoded_follow_ups, ended_at)
        return await self._state.fail_attempt_on_codec_error(
            self._codec.decode_reply(record, sent=encoded_value, plain=value, may_block=may_block)
        )

    async def _store_value(
        self,
        driver: StepDriver,
        step: DurableOperation,
        value: bytes,
        tasks_to_enqueue: Sequence[tuple[str, NewTask]],
        ended_at: float,
    ) -> RecordedStep:
        """Store a step's value at the next position, enqueue its tasks, and return the record."""
        # A replay will not call this step's function, so failures inside it need no record.
        self._failures.drop_nested(step)
        step.position = self._outbox.take_position()
        if driver.turns is not None:  # Concurrent steps return in the order of their positions.
            driver.turns.queue_for_return(step)
        tasks_by_queue = in_parts(tasks_to_enqueue) if tasks_to_enqueue else ()
        reply = await self._send_step_record(driver, step, ended_at, value, tasks_by_queue)
        self._count_and_remember_step(reply.step, is_new=reply.is_new)
        if self.simulates_crash_after_step:
            self._state.abandon_and_raise(f"the test killed the worker after step {step.name!r}")
        return reply.step

    def _count_and_remember_step(self, step: RecordedStep, *, is_new: bool) -> None:
        """Count a recorded step towards the task's limit, and keep its name for error messages.

        Args:
            is_new: False if the cluster already had a record of the step.
        """
        if is_new:
            self._recorded_step_count += 1
        self._restart_advice.remember_completed_step(step)

    async def _send_step_record(
        self,
        driver: StepDriver,
        step: DurableOperation,
        ended_at: float,
        value: bytes = b"",
        tasks_by_queue: Sequence[EnqueuePart] = (),
    ) -> Recorded:
        """Store a step or a patch marker, and enqueue the tasks that it has started, atomically.

        The request includes the unrecorded failures that the task had caught before the call,
        because a replay must raise them again to reach the call.

        Args:
            ended_at: When the step ended, by `time.monotonic`, for its recorded duration.
        """
        metadata = self._replay_metadata(step)
        # A worker of an older release cannot read a value that a codec has stored elsewhere. It
        # fails on the marked note before it calls the task's function, which might catch the error.
        note = self._codec.note_for(value, metadata.note) if self._uses_codec else metadata.note
        stored_failures = [failure.stored for failure in metadata.caught_failures]
        times = self._start_and_end_times_of_failures(stored_failures) if stored_failures else {}
        # A step that has called no function has no `began_at`, and has taken no time.
        times[step.position] = (step.began_at or ended_at, ended_at)
        reply = await self._send(
            driver,
            f"step {step.name!r}",
            lambda client: client.checkpoint(
                self._attempt.token,
                step.name,
                value,
                children=tasks_by_queue,
                position=metadata.position,
                note=note,
                failures=stored_failures,
                durations=self._durations_as_of_now(times),
            ),
        )
        # The cluster now has these records, so nothing must send them again.
        if metadata.caught_failures:  # Most steps have none, and need not take the lock.
            self._failures.on_recorded(metadata.caught_failures)
            self._outbox.mark_steps_recorded([failure.name for failure in stored_failures])
        self._outbox.mark_steps_recorded([step.name])
        self.has_new_steps = True
        return reply

    def _replay_metadata(self, step: DurableOperation) -> ReplayMetadata:
        """Return what a replay needs besides a step's value. `OldNodesRecorder` overrides this."""
        has_any_earlier_call_failed = step.failure_count_at_call > 0
        caught_failures = self._failures.held_before(step) if has_any_earlier_call_failed else []
        return ReplayMetadata(caught_failures, step.position, notes.encode(step.note))

    # ------------------------------------------------------------ waits

    def suspension_for(self, item: WaitItem, note: Note, position: int) -> SuspendItem:
        """Return the request that suspends the task: the wait, with its position and its note."""
        return structs.replace(item, position=position, note=notes.encode(note))

    async def end_wait_without_suspending(
        self, driver: StepDriver, item: AnyWaitItem
    ) -> RecordedStep | None:
        """Try to get a wait's outcome at once, for example because its signal has already arrived.

        That saves a suspension and a replay. Return the recorded outcome, not yet decoded, or None
        if the task must be suspended after all.
        """

        async def request(client: AsyncClient) -> RecordedStep | None:
            try:
                return await client.end_wait(item)
            except NO_CAPACITY:
                return None  # A suspension needs no capacity, and frees the task's slot.

        if self.simulates_crash_after_step or self._attempt.is_past_time_limit:
            return None  # The run must not continue past a simulated crash or its time limit.
        step = await self._send(driver, f"step {item.name!r}", request)
        if step is not None:
            self.has_new_steps = True
            self._count_and_remember_step(step, is_new=True)
        return step

    async def rerecord_with_earliest_signal(
        self, driver: StepDriver, name: str, signals: list[str]
    ) -> RecordedStep:
        """End the recorded wait `name` again as if it had also accepted `signals`, and return it.

        For example, "approve" ended the wait, and new code also accepts "reject". If a "reject"
        had arrived first, it becomes the outcome.
        """
        token = self._attempt.token
        return await self._send(
            driver, f"step {name!r}", lambda client: client.widen_wait(token, name, signals)
        )

    # ------------------------------------------------------------ failures and the outbox

    async def flush(
        self, driver: StepDriver, held: Sequence[StepFailure], escaped_wait: str | None = None
    ) -> bool:
        """Send the patch markers, then the queued and `held` failures and a changed divergence.

        Args:
            held: Exceptions that the task has received, and that every replay must now raise too.
            escaped_wait: The wait whose error has ended the attempt. A manual retry restarts it.

        Returns:
            Whether the caller must check the run's state again, as a request may have been awaited.
        """
        has_markers = bool(self._outbox.markers)
        if has_markers:
            await self._record_markers_unless_run_failed(driver)
        divergence = self._unsent_divergence_text()
        has_failures = held or self._outbox.queued_failures or escaped_wait
        if not has_failures and divergence is None:
            return has_markers
        await self._send_failures(driver, held, escaped_wait, divergence)
        return self._attempt.nodes_store_failures  # For older nodes, that call sends no request.

    async def _record_markers_unless_run_failed(self, driver: StepDriver) -> None:
        """Record the queued patch markers, oldest first.

        A marker binds the task to the new branch of its patch, which a failed run must not do.
        """
        markers = self._outbox.markers
        while markers and not self._has_run_failed:
            oldest_name = next(iter(markers))
            await self._record_marker(driver, oldest_name)
            markers.pop(oldest_name, None)  # A concurrent call may have recorded it too.

    @property
    def _has_run_failed(self) -> bool:
        return bool(self._state.has_function_raised or self._state.fatal_error)

    async def _record_marker(self, driver: StepDriver, name: str) -> None:
        """Record that `run.patched` has returned True, as a step `name` without a value.

        Storing a step requires an operation, and `run.patched` has none. So this copies the first
        new operation after `run.patched`, and gives the copy the marker's name and position.
        """
        pending = self._outbox.markers[name]
        marker = structs.replace(
            pending.next_operation,
            name=name,
            note=_note_of_marker(pending),
            position=pending.position,
            began_at=0.0,  # This means "never started", so the recorded duration is zero.
        )
        await self._send_step_record(driver, marker, ended_at=time.monotonic())

    async def _send_failures(
        self,
        driver: StepDriver,
        held: Sequence[StepFailure],
        escaped_wait: str | None,
        divergence: str | None,
    ) -> None:
        """Store the outbox's queued failures and the `held` failures in one request.

        Args:
            held: Exceptions that the task has received, and that every replay must now raise too.
            escaped_wait: The wait whose error has ended the attempt, or None.
            divergence: How the replay has differed from the records. "" clears the stored text,
                and None leaves it.
        """
        queued = list(self._outbox.queued_failures)  # More may be added during the request.
        failures = queued + [failure.stored for failure in held]
        await self._send(
            driver,
            "the failure of a step",
            lambda client: client.record_failures(
                self._attempt.token,
                failures,
                escaped_wait=escaped_wait,
                divergence=divergence,
                durations=self._durations_as_of_now(
                    self._start_and_end_times_of_failures(failures)
                ),
            ),
        )
        # Do not send these failures again, nor a record that only shows that their steps started.
        self._failures.on_recorded(held)
        self._outbox.mark_steps_recorded([failure.name for failure in failures])
        self._outbox.remove_sent(queued)
        if divergence is not None:
            self._stored_divergence_text = divergence

    # ------------------------------------------------------------ all requests

    def _start_and_end_times_of_failures(self, failures: Sequence[FailedStep]) -> _TimesByPosition:
        """Return when the failed calls began and ended, by position, as far as that is known."""
        known_times = self._failures.start_and_end_by_position
        return {
            failure.position: start_and_end
            for failure in failures
            if (start_and_end := known_times.get(failure.position))
        }

    def _durations_as_of_now(self, times: _TimesByPosition) -> list[StepDuration]:
        """Convert start and end times to (position, duration_ms, ended_ms_ago), for a request.

        The result is relative to now, because the cluster does not share this worker's clock. So
        each try of a request must call this again.
        """
        if not self._attempt.nodes_store_feeds:
            return []  # Nodes that are too old for feeds cannot store durations either.
        now = time.monotonic()
        return [
            (position, round(1_000 * (ended_at - began_at)), round(1_000 * (now - ended_at)))
            for position, (began_at, ended_at) in times.items()
        ]

    async def _send(self, driver: StepDriver, what: str, request: Request[T]) -> T:
        """Send the feed's buffered items, and then a request that writes a record.

        The run stops if its lease is lost, or if the nodes are too old for the request.

        Args:
            what: Names the record in an error message, as in "step 'charge'".

        Raises:
            Conflict: The record enqueues a task whose unique key is in use.
            InvalidStep: The cluster has rejected the record for any other reason.
        """
        # Send emitted items first: once a step is recorded, no replay runs it to emit them again.
        if self._feed.writer is not None:
            await self._feed.flush(driver)
        try:
            return await driver.send(request)
        except LeaseLost as error:
            self._state.abandon_and_raise(error.message)
        except RequestError as error:
            self._state.requeue_and_raise_if_nodes_too_old(error)
            if isinstance(error, Conflict):
                raise  # This is no mistake in the step, and the key may become free.
            raise InvalidStep(f"{what} was not recorded: {error.message}") from None


def _is_permanent_divergence(text: str) -> bool:
    """Return whether a stored text is a divergence that stays even if a later replay matches.

    A worker with outdated code stores a temporary divergence, which a matching replay clears.
    """
    return text != "" and not text.startswith(TEMPORARY_DIVERGENCE_PREFIX)


def _note_of_marker(marker: PendingMarker) -> Note:
    """Return the note of a patch marker, which records that `run.patched` has returned True.

    `run.patched` has no note of its own, so most fields come from the operation that follows it.
    """
    next_call = marker.next_operation.note
    return Note(
        # Which code made the call.
        version=next_call.version,
        patches=next_call.patches,
        declared_patches=next_call.declared_patches,
        # From where and when, which a replay needs to order concurrent operations.
        is_from_subtask=next_call.is_from_subtask,
        called_after_position=next_call.called_after_position,
        woken_at_run_ms=next_call.woken_at_run_ms,
        # A replay that calls this step may omit `run.patched`, so that the `if` can be deleted.
        skippable_at_step=marker.skippable_at_step,
    )
