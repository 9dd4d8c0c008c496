"""The requests that add the outcomes of this run to the task's records.

On nodes that cannot store failures, `compat/old_nodes.py` replaces some of these requests.
"""

import time
from collections.abc import Sequence
from typing import Final, NamedTuple, TypeAlias, TypeVar

from msgspec import structs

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
from raftq.protocol.steps import (
    TEMPORARY_DIVERGENCE_PREFIX,
    FailedStep,
    Recorded,
    RecordedStep,
    StepDuration,
    StepList,
)

T = TypeVar("T")
_PeriodByPosition: TypeAlias = dict[int, tuple[float, float]]
"""When each call began and ended, by `time.monotonic`."""


class ReplayMetadata(NamedTuple):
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
        self._divergence_in_cluster = ""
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
        self.earlier_divergence = stored.divergence  # This one stays as it is for the whole run.
        self._divergence_in_cluster = stored.divergence

    @property
    def step_count(self) -> int:
        """How many steps count towards the task's limit. A patch marker is stored as a step."""
        return self._recorded_step_count + self._outbox.marker_count

    @property
    def has_unsent_records(self) -> bool:
        """Whether `flush` has something to send, apart from held failures."""
        has_records = bool(self._outbox.records or self._outbox.markers)
        return has_records or self._divergence_update() is not None

    def _divergence_update(self) -> str | None:
        """Return the divergence to send, or None if the cluster's is up to date. "" clears it."""
        divergence = self._divergence_to_show()
        return None if divergence == self._divergence_in_cluster else divergence

    def _divergence_to_show(self) -> str:
        """Return the text that shows operators how a replay differed from the records, or ""."""
        if self._state.divergence:
            return self._state.divergence
        stored = self._divergence_in_cluster
        # A worker with outdated code stores a temporary one, which the next good replay clears.
        if stored != "" and not stored.startswith(TEMPORARY_DIVERGENCE_PREFIX):
            return stored
        # A changed order of concurrent operations comes last, because a divergence may cause it.
        return self._state.changed_order_message or ""

    async def require_step_support(self, driver: StepDriver) -> None:
        """Do nothing, because these nodes support steps. `OldNodesRecorder` has to check."""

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

    async def record_value(
        self, driver: StepDriver, step: DurableOperation, value: bytes
    ) -> RecordedStep:
        """Record a step's serialized value, enqueue its follow-ups, and return the record.

        If the cluster already has a record of the step, that one is returned instead.
        """
        ended_at = time.monotonic()
        self.raise_if_too_large(step, value)
        encoded, follow_ups = value, step.follow_ups
        if self._uses_codec:  # For example, encryption.
            encoding = self._codec.encode(
                step.name, value, follow_ups, may_block=driver.is_blocking
            )
            encoded, follow_ups = await self._state.fail_attempt_on_codec_error(encoding)

        # A replay will not call this step's function, so failures inside it need no record.
        self._failures.drop_nested(step)
        self._assign_position(driver, step)
        follow_ups_by_queue = in_parts(follow_ups) if follow_ups else ()
        reply = await self._checkpoint(driver, step, ended_at, encoded, follow_ups_by_queue)
        self._remember_step(reply.step, is_new=reply.is_new)
        if self.simulates_crash_after_step:
            self._state.abandon_and_raise(f"the test killed the worker after step {step.name!r}")

        if not self._uses_codec:
            return reply.step
        decoding = self._codec.decode_reply(
            reply.step, sent=encoded, plain=value, may_block=driver.is_blocking
        )
        return await self._state.fail_attempt_on_codec_error(decoding)

    def _assign_position(self, driver: StepDriver, step: DurableOperation) -> None:
        """Give a step the next position. Concurrent steps return to the task in that order."""
        step.position = self._outbox.take_position()
        if driver.turns is not None:  # Only async operations can be concurrent.
            driver.turns.queue_for_return(step)

    def _remember_step(self, step: RecordedStep, *, is_new: bool) -> None:
        """Count a recorded step towards the task's limit, and keep its name for error messages.

        Args:
            is_new: False if the cluster already had a record of the step.
        """
        if is_new:
            self._recorded_step_count += 1
        self._restart_advice.add(step)

    async def _checkpoint(
        self,
        driver: StepDriver,
        step: DurableOperation,
        ended_at: float,
        value: bytes = b"",
        children: Sequence[EnqueuePart] = (),
    ) -> Recorded:
        """Store a step or a patch marker, and enqueue its `children`, in one request.

        The request includes the unrecorded failures that the task had caught before the call,
        because a replay must raise them again to reach it.

        Args:
            ended_at: When the step ended, by `time.monotonic`, for its recorded duration.
        """
        metadata = self._replay_metadata(step)
        stored_failures = [failure.stored for failure in metadata.caught_failures]
        periods = self._periods_of(stored_failures)
        periods[step.position] = _period_of_step(step, ended_at)
        reply = await self._send(
            driver,
            f"step {step.name!r}",
            lambda client: client.checkpoint(
                self._attempt.token,
                step.name,
                value,
                children=children,
                position=metadata.position,
                note=self._note_to_send(metadata.note, value),
                failures=stored_failures,
                durations=self._as_durations(periods),
            ),
        )
        if metadata.caught_failures:  # Most steps have none, and need not take the lock.
            self._failures.on_recorded(metadata.caught_failures)
        self._outbox.on_recorded([*(failure.name for failure in stored_failures), step.name])
        self.has_new_steps = True
        return reply

    def _replay_metadata(self, step: DurableOperation) -> ReplayMetadata:
        """Return what a replay needs besides a step's value. `OldNodesRecorder` overrides this."""
        may_follow_failure = step.failure_count_at_call > 0  # If not, the search can be skipped.
        caught_failures = self._failures.held_before(step) if may_follow_failure else []
        return ReplayMetadata(caught_failures, step.position, notes.encode(step.note))

    def _note_to_send(self, note: bytes, encoded_value: bytes) -> bytes:
        """Return a step's note, which the codec marks if it has offloaded the step's value."""
        return self._codec.note_for(encoded_value, note) if self._uses_codec else note

    # ------------------------------------------------------------ waits

    def suspension_for(self, item: WaitItem, note: Note, position: int) -> SuspendItem:
        """Return the request that suspends the task: the wait, with what its record will need.

        `WaitItem` extends `SuspendItem` with these fields, which `OldNodesRecorder` must omit.
        """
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
            self._remember_step(step, is_new=True)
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
        """Send the outbox, the `held` failures and any change of the task's divergence.

        Args:
            held: Exceptions that the task has received, and that every replay must now raise too.
            escaped_wait: The wait whose error has ended the attempt. A manual retry restarts it.

        Returns:
            Whether this may have awaited a request, during which the run's state can have changed.
        """
        has_markers = bool(self._outbox.markers)
        if has_markers:
            await self._record_markers_unless_run_failed(driver)
        divergence = self._divergence_update()
        has_more_to_send = held or self._outbox.records or escaped_wait or divergence is not None
        if has_more_to_send:
            return await self._send_failures_and_outbox(driver, held, escaped_wait, divergence)
        return has_markers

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

        `run.patched` is not an operation, so the marker is a copy of the first new operation after
        it.
        """
        pending = self._outbox.markers[name]
        marker = structs.replace(
            pending.operation,
            name=name,
            note=_note_of_marker(pending),
            position=pending.position,
            began_at=0.0,  # This means "never started", so the recorded duration is zero.
        )
        await self._checkpoint(driver, marker, ended_at=time.monotonic())

    async def _send_failures_and_outbox(
        self,
        driver: StepDriver,
        held: Sequence[StepFailure],
        escaped_wait: str | None,
        divergence: str | None,
    ) -> bool:
        """Store the outbox's records and the `held` failures in one request.

        Args:
            held: Exceptions that the task has received, and that every replay must now raise too.
            escaped_wait: The wait whose error has ended the attempt, if any.
            divergence: How the replay has differed from the records. "" clears the stored text,
                and None leaves it.

        Returns:
            Whether a request was sent. Only `OldNodesRecorder` returns False.
        """
        queued = list(self._outbox.records)  # More may be added during the request.
        failures = queued + [failure.stored for failure in held]
        await self._send(
            driver,
            "the failure of a step",
            lambda client: client.record_failures(
                self._attempt.token,
                failures,
                escaped_wait=escaped_wait,
                divergence=divergence,
                durations=self._as_durations(self._periods_of(failures)),
            ),
        )
        self._failures.on_recorded(held)  # Do not send the held ones again.
        # These steps now have a record, so a worker that stops need not add one.
        self._outbox.on_recorded([failure.name for failure in failures])
        self._outbox.remove_sent(queued)  # Do not send the queued ones again.
        if divergence is not None:
            self._divergence_in_cluster = divergence
        return True

    # ------------------------------------------------------------ all requests

    def _periods_of(self, failures: Sequence[FailedStep]) -> _PeriodByPosition:
        """Return when the failed calls began and ended, by position, as far as that is known."""
        periods = self._failures.period_by_position
        return {
            failure.position: period
            for failure in failures
            if (period := periods.get(failure.position))
        }

    def _as_durations(self, periods: _PeriodByPosition) -> list[StepDuration]:
        """Convert periods to (position, duration_ms, ended_ms_ago), which needs no common clock."""
        if not self._attempt.nodes_store_feeds:
            return []  # Nodes that are too old for feeds cannot store durations either.
        now = time.monotonic()
        return [
            (position, round(1_000 * (ended_at - began_at)), round(1_000 * (now - ended_at)))
            for position, (began_at, ended_at) in periods.items()
        ]

    async def _send(self, driver: StepDriver, what: str, request: Request[T]) -> T:
        """Send a request that writes a record. Stop the run or raise InvalidStep if it fails.

        Args:
            what: Names the record in an error message, as in "step 'charge'".
        """
        # Send emitted items first: once a step is recorded, no replay runs it to emit them again.
        await self._feed.flush(driver)
        try:
            return await driver.send(request)
        except LeaseLost as error:
            self._state.abandon_and_raise(error.message)
        except RequestError as error:
            self._state.requeue_and_raise_if_nodes_too_old(error)
            if isinstance(error, Conflict):
                raise  # A child's unique key is taken. That is not a misuse, and may change.
            raise InvalidStep(f"{what} was not recorded: {error.message}") from None


def _period_of_step(step: DurableOperation, ended_at: float) -> tuple[float, float]:
    """Return when a step began and ended. One that called no function took no time."""
    began_at = step.began_at if step.has_started else ended_at
    return began_at, ended_at


def _note_of_marker(marker: PendingMarker) -> Note:
    """Return the note of a patch marker, which shares a part of the next operation's note."""
    next_call = marker.operation.note
    return Note(
        # Which code made the call.
        version=next_call.version,
        patches=next_call.patches,
        declared_patches=next_call.declared_patches,
        # From where and when, which a replay needs to order concurrent operations.
        is_from_subtask=next_call.is_from_subtask,
        called_after_position=next_call.called_after_position,
        woken_at_run_ms=next_call.woken_at_run_ms,
        # Where code without the patch may pass the marker.
        skippable_at_step=marker.skippable_at_step,
    )
