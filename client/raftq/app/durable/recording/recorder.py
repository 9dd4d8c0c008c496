"""The requests that add the outcomes of this run to the task's records.

On nodes that cannot store failures, `compat/old_nodes.py` replaces some of these requests.
"""

import time
from collections.abc import Sequence
from typing import Final, TypeVar

from msgspec import structs

from raftq.app.codecs.step_records import StepCodec
from raftq.app.durable.drivers.driver import NO_CAPACITY, Request, StepDriver
from raftq.app.durable.failures.received import Failures, StepFailure
from raftq.app.durable.feeds.run_feed import RunFeed
from raftq.app.durable.recording.outbox import RecordOutbox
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
        self._step_count_without_new_markers = 0
        self._stored_divergence = ""
        self.value_bytes_max: Final = attempt.app._codecs.step_bytes_max
        self.earlier_divergence = ""
        """How the replay of an earlier run differed from the records, as that run has stored it."""
        self.has_new_steps = False
        """Whether this run has recorded a step."""
        self.simulates_crash_after_step = False
        """For a test, simulates a worker that dies as soon as it has recorded a step."""

    def load(self, stored: StepList) -> None:
        """Note what earlier runs have stored."""
        self._restart_advice.load(stored)
        self._step_count_without_new_markers = len(stored.steps)
        self._stored_divergence = self.earlier_divergence = stored.divergence

    @property
    def step_count(self) -> int:
        """How many steps count towards the task's limit. A patch marker is stored as a step."""
        return self._step_count_without_new_markers + self._outbox.marker_count

    @property
    def has_unsent_records(self) -> bool:
        """Whether `flush` has something to send, apart from held failures."""
        has_records = bool(self._outbox.records or self._outbox.markers)
        return has_records or self._changed_divergence() is not None

    def _changed_divergence(self) -> str | None:
        """Return the divergence to store, "" to clear the stored one, or None to leave it.

        A divergence is the text that shows operators how a replay has differed from the records.
        """
        stored = self._stored_divergence
        # A worker with outdated code stores a temporary one, which the next good replay clears.
        is_temporary = stored.startswith(TEMPORARY_DIVERGENCE_PREFIX)
        kept_from_earlier = "" if is_temporary else stored
        # A changed order of concurrent operations comes last, because a divergence may cause it.
        current = self._state.divergence or kept_from_earlier or self._state.lost_order or ""
        return None if current == stored else current

    async def require_step_support(self, driver: StepDriver) -> None:
        """Do nothing, because these nodes support steps. `OldNodesRecorder` has to check."""

    # ------------------------------------------------------------ values

    def check_size(self, step: DurableOperation, value: bytes) -> None:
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
        self.check_size(step, value)
        may_block = driver.is_blocking
        encoded, follow_ups = value, step.follow_ups
        if self._uses_codec:  # For example, encryption.
            encoding = self._codec.encode(step.name, value, follow_ups, may_block=may_block)
            encoded, follow_ups = await self._state.fail_attempt_on_codec_error(encoding)

        # A replay will not call this step's function, so failures inside it need no record.
        self._failures.drop_inner(step)
        step.position = self._outbox.next_position()
        if driver.turns is not None:  # Concurrent steps return in the order of their positions.
            driver.turns.queue_for_return(step)
        children = in_parts(follow_ups) if follow_ups else ()
        reply = await self._checkpoint(driver, step, ended_at, encoded, children)
        if reply.is_new:
            self._step_count_without_new_markers += 1
        self._restart_advice.add(reply.step)
        if self.simulates_crash_after_step:
            self._state.abandon_run(f"the test killed the worker after step {step.name!r}")

        if not self._uses_codec:
            return reply.step
        decoding = self._codec.decode_reply(reply.step, encoded, value, may_block=may_block)
        return await self._state.fail_attempt_on_codec_error(decoding)

    async def _checkpoint(
        self,
        driver: StepDriver,
        step: DurableOperation,
        ended_at: float,
        value: bytes = b"",
        children: Sequence[EnqueuePart] = (),
    ) -> Recorded:
        """Store a step or a patch marker, and enqueue its `children`, in one request.

        The request includes the unrecorded failures that the task had received before the call,
        because a replay must raise them again to reach it.

        Args:
            ended_at: When the step ended, by `time.monotonic`, for its recorded duration.
        """
        held, position, note = self._replay_metadata(step)
        failures = [failure.stored for failure in held]
        periods = self._periods_of(failures)
        began_at = step.began_at or ended_at  # A step that called no function took no time.
        periods[step.position] = (began_at, ended_at)
        reply = await self._send(
            driver,
            f"step {step.name!r}",
            lambda client: client.checkpoint(
                self._attempt.token,
                step.name,
                value,
                children=children,
                position=position,
                note=self._codec.note_for(value, note) if self._uses_codec else note,
                failures=failures,
                durations=self._durations(periods),
            ),
        )
        if held:
            self._failures.on_recorded(held)
        self._outbox.on_recorded([*(failure.name for failure in failures), step.name])
        self.has_new_steps = True
        return reply

    def _replay_metadata(self, step: DurableOperation) -> tuple[list[StepFailure], int, bytes]:
        """Return what is stored with a step for replays: failures, its position and its note.

        The failures are the unrecorded ones that the task had caught before it called the step.
        `OldNodesRecorder` overrides this method to store none of the three.
        """
        held = self._failures.held_before(step) if step.failure_count_at_call else []
        return held, step.position, notes.encode(step.note)

    # ------------------------------------------------------------ waits

    def suspension_for(self, item: WaitItem, note: Note, position: int) -> SuspendItem:
        """Return the request that suspends the task: the wait, with what its record will need.

        `WaitItem` extends `SuspendItem` with these fields, which `OldNodesRecorder` must omit.
        """
        return structs.replace(item, position=position, note=notes.encode(note))

    async def end_wait_without_suspending(
        self, driver: StepDriver, item: AnyWaitItem
    ) -> RecordedStep | None:
        """Ask the cluster to end a wait under the current lease, which saves a replay.

        Return the recorded outcome, not yet decoded, or None if the task must be suspended instead.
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
            self._step_count_without_new_markers += 1
            self.has_new_steps = True
            self._restart_advice.add(step)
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
        """Send the `held` failures and everything in the outbox. Return whether any was sent.

        Args:
            held: Exceptions that the task has received, and that every replay must now raise too.
            escaped_wait: The wait whose error has ended the attempt. A manual retry restarts it.
        """
        markers = self._outbox.markers
        had_markers = bool(markers)
        while markers and not self._has_run_failed:
            oldest_name = next(iter(markers))
            await self._record_marker(driver, oldest_name)  # This removes it from `markers`.
        divergence = self._changed_divergence()
        needs_request = held or self._outbox.records or escaped_wait or divergence is not None
        if not needs_request:
            return had_markers
        await self._send_failures(driver, held, escaped_wait, divergence)
        return (
            self._attempt.nodes_store_failures
        )  # Nothing is sent to nodes that are too old for it.

    @property
    def _has_run_failed(self) -> bool:
        """Whether the run has failed, and so must not bind the task to a patch's new branch."""
        return bool(self._state.has_function_raised or self._state.fatal_error)

    async def _record_marker(self, driver: StepDriver, name: str) -> None:
        """Record that `run.patched` has returned True, as a step `name` without a value.

        `run.patched` is not an operation, so the marker is a copy of the first new operation after
        it. Of that one's note, it keeps what also applies to the marker: which code made the call,
        and when. It omits the rest, such as the digest of the arguments.
        """
        pending = self._outbox.markers[name]
        source = pending.operation.note
        note = Note(
            # Which code made the call.
            version=source.version,
            patches=source.patches,
            declared_patches=source.declared_patches,
            # From where and when, which a replay needs to order concurrent operations.
            is_from_subtask=source.is_from_subtask,
            called_after_position=source.called_after_position,
            woken_after_ms=source.woken_after_ms,
            # Where code without the patch may pass the marker.
            implied_by_step=pending.implied_by_step,
        )
        marker = structs.replace(
            pending.operation,
            name=name,
            note=note,
            position=pending.position,
            began_at=0.0,  # This means "never ran", so the recorded duration is zero.
        )
        await self._checkpoint(driver, marker, ended_at=time.monotonic())
        self._outbox.markers.pop(name, None)

    async def _send_failures(
        self,
        driver: StepDriver,
        held: Sequence[StepFailure],
        escaped_wait: str | None,
        divergence: str | None,
    ) -> None:
        """Store failures in one request, and then remove them from the lists of unsent ones.

        Args:
            held: Exceptions that the task has received. They follow the records that are queued in
                the outbox, such as the failed tries of a step with retries.
            escaped_wait: The wait whose error has ended the attempt, if any.
            divergence: How the replay has differed from the records. "" clears the stored text,
                and None leaves it.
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
                durations=self._durations(self._periods_of(failures)),
            ),
        )
        self._failures.on_recorded(held)  # Do not send the held ones again.
        # These steps now have a record, so a worker that stops need not add one.
        self._outbox.on_recorded([failure.name for failure in failures])
        self._outbox.remove_sent(queued)  # Do not send the queued ones again.
        if divergence is not None:
            self._stored_divergence = divergence

    # ------------------------------------------------------------ all requests

    def _periods_of(self, failures: Sequence[FailedStep]) -> dict[int, tuple[float, float]]:
        """Return when the failed calls began and ended, by position, as far as that is known."""
        periods = self._failures.periods
        return {
            failure.position: period
            for failure in failures
            if (period := periods.get(failure.position))
        }

    def _durations(self, periods: dict[int, tuple[float, float]]) -> list[StepDuration]:
        """Convert periods to (position, duration_ms, ended_ms_ago), which needs no common clock."""
        if (
            not self._attempt.nodes_store_feeds
        ):  # Nodes that are too old for feeds lack durations too.
            return []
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
            self._state.abandon_run(error.message)
        except RequestError as error:
            self._state.requeue_if_nodes_too_old(error)
            if isinstance(error, Conflict):
                raise  # A child's unique key is taken. That is not a misuse, and may change.
            raise InvalidStep(f"{what} was not recorded: {error.message}") from None
