"""The requests that read the records of a task, and that add the outcomes of this run.

A failure is *held* in memory until an operation may act on it. A *marker* is a step without a value
that records a True answer of `run.patched`. A *divergence* describes how a replay differed from the
records. `keeps_failures` is False on older nodes, which store no failures, notes or positions.
"""

import time
from collections.abc import Hashable, Sequence
from itertools import count
from typing import Final, TypeVar

from msgspec import structs

from raftq.app.codecs.step_records import StepCodec, has_encoded
from raftq.app.durable import notes
from raftq.app.durable.attempt import DurableAttempt
from raftq.app.durable.drivers import NO_CAPACITY, Request, StepDriver
from raftq.app.durable.failures import Failures, StepFailure
from raftq.app.durable.feed import RunFeed
from raftq.app.durable.notes import Note
from raftq.app.durable.operation import DurableOperation
from raftq.app.durable.replay import Replay
from raftq.app.durable.state import RunState
from raftq.app.durable.unrecorded_steps import UnrecordedSteps
from raftq.app.errors import InvalidStep
from raftq.app.tasks.drafts import in_parts
from raftq.client.async_client import AsyncClient
from raftq.client.methods.base import needing_new_nodes
from raftq.protocol import limits
from raftq.protocol.commands import AnyWaitItem, EnqueuePart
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
    def __init__(
        self, attempt: DurableAttempt, state: RunState, failures: Failures, feed: RunFeed
    ) -> None:
        self._attempt: Final = attempt
        self._state: Final = state
        self._failures: Final = failures
        self._feed: Final = feed
        codecs = attempt.app._codecs
        self.value_bytes_max: Final = codecs.step_bytes_max
        self.codec: Final = StepCodec(codecs, attempt.task_id.bytes)
        self._uses_codec: Final = codecs.is_active
        self.step_count = 0
        self.has_new_steps = False
        self.dies_after_step = False
        """For a test, simulates a worker that dies as soon as it has recorded a step."""
        self._positions = count(1)
        self._unsent: Final[list[FailedStep]] = []
        self._markers: Final[dict[str, tuple[int, DurableOperation, str]]] = {}
        """The unsent markers of patches, each with its position, next operation and `before`."""
        self._has_patches = False
        self._origins: set[Hashable] = set()
        self._reported_divergence = self.earlier_divergence = ""
        self.unrecorded: Final = UnrecordedSteps(publish=attempt.publish_tries)

    async def read(self, driver: StepDriver) -> StepList:
        """Return the decoded records of earlier runs."""
        task_id = self._attempt.task_id
        read = driver.send(lambda client: client.steps(task_id))
        recorded = await self._state.unless_lease_is_lost(read)
        if not (recorded.steps or recorded.failures or recorded.restarts):
            self._state.abandon("the task has finished since it was leased")  # That drops steps.
        if self._uses_codec or has_encoded(recorded):
            decoding = self.codec.decode(recorded, may_block=driver.turns is None)
            recorded = await self._state.unless_codecs_fail(decoding)
        self._state.restart_advice.load(recorded)
        self.step_count, self._reported_divergence = len(recorded.steps), recorded.divergence
        self.earlier_divergence = recorded.divergence
        return recorded

    async def read_last_failure_ms(self, driver: StepDriver) -> int:
        """Return when the task's latest failed attempt ended, or 0."""
        read = driver.send(lambda client: client.task(self._attempt.task_id))
        history = (await self._state.unless_lease_is_lost(read)).history
        return next((x.ended_at_ms for x in reversed(history) if x.end == "failed"), 0)

    async def decoded(self, driver: StepDriver, step: RecordedStep) -> RecordedStep:
        """Decode a signal, whose sender may have used codecs that this App lacks."""
        decoding = self.codec.decode_step(step, may_block=driver.turns is None)
        return await self._state.unless_codecs_fail(decoding)

    def continue_after(self, replay: Replay) -> None:
        self._positions, self._has_patches = count(replay.last_position + 1), bool(replay.markers)
        self._origins = {_origin(x.name, x.note) for x in replay.tries}
        self.unrecorded.note_position(replay.last_position)

    def next_position(self) -> int:
        position = next(self._positions)
        self.unrecorded.note_position(position)
        return position

    @property
    def has_unsent(self) -> bool:
        return bool(self._unsent or self._markers) or self._new_divergence is not None

    @property
    def _new_divergence(self) -> str | None:
        """The divergence to store, "" to clear the stored one, or None if that is up to date."""
        reported = self._reported_divergence
        kept = "" if reported.startswith(TEMPORARY_DIVERGENCE_PREFIX) else reported
        # A lost order does not replace a divergence, which may be its cause.
        text = self._state.divergence or kept or self._state.lost_order or ""
        return None if text == reported else text

    async def require_steps(self, driver: StepDriver) -> None:
        """Stop the run if the nodes are too old for steps. No lease shows that, so try a read."""
        try:
            with needing_new_nodes("durable steps"):
                await driver.send(lambda client: client.steps(self._attempt.task_id))
        except RequestError as error:  # Recording the step reports the other errors.
            self._state.halt_if_too_old(error)

    async def record_value(
        self, driver: StepDriver, step: DurableOperation, value: bytes
    ) -> RecordedStep:
        """Record a step with its follow-ups and earlier failures, or return its existing record."""
        ended_at = time.monotonic()
        check_size(step, value, self.value_bytes_max)
        may_block = driver.turns is None
        stored, follow_ups = value, step.follow_ups
        if self._uses_codec:
            encoding = self.codec.encode(step.name, value, follow_ups, may_block=may_block)
            stored, follow_ups = await self._state.unless_codecs_fail(encoding)

        self._failures.drop_inner(step)  # The value replaces the failures of nested steps.
        step.position = self.next_position()
        if driver.turns is not None:
            driver.turns.line_up(step)  # No later outcome may return before this one.
        children = in_parts(follow_ups) if follow_ups else ()
        reply = await self._checkpoint(driver, step, ended_at, stored, children)
        self.step_count += reply.is_new
        self._state.restart_advice.add(reply.step)
        if self.dies_after_step:
            self._state.abandon(f"the test killed the worker after step {step.name!r}")

        if not self._uses_codec:
            return reply.step
        decoding = self.codec.decode_reply(reply.step, stored, value, may_block=may_block)
        return await self._state.unless_codecs_fail(decoding)

    async def _checkpoint(
        self,
        driver: StepDriver,
        step: DurableOperation,
        ended_at: float,
        value: bytes = b"",
        children: Sequence[EnqueuePart] = (),
    ) -> Recorded:
        """Send a step or a marker, together with the held failures that preceded its call."""
        # Older nodes accept no failures, notes or positions.
        has_newer_nodes = self._attempt.keeps_failures
        held = self._failures.held_before(step) if has_newer_nodes and step.seen_failures else []
        failures = [failure.stored for failure in held]
        note = notes.encode(step.note) if has_newer_nodes else b""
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
                position=step.position if has_newer_nodes else 0,
                note=self.codec.note_for(value, note) if self._uses_codec else note,
                failures=failures,
                durations=self._durations(periods),
            ),
        )
        if held:
            self._failures.note_recorded(held)
        for failure in failures:
            self.unrecorded.remove(failure.name)
        self.unrecorded.remove(step.name)
        self.has_new_steps = True
        return reply

    async def end_wait(self, driver: StepDriver, item: AnyWaitItem) -> RecordedStep | None:
        """Ask the cluster to end a wait under the current lease, which saves a replay.

        Return the recorded outcome, or None if the task must be suspended instead.
        """

        async def request(client: AsyncClient) -> RecordedStep | None:
            try:
                return await client.end_wait(item)
            except NO_CAPACITY:
                return None  # A suspension needs no capacity, and frees the task's slot.

        if self.dies_after_step or self._attempt.is_past_limit:
            return None  # The run must not continue past a simulated crash or its time limit.
        step = await self._send(driver, f"step {item.name!r}", request)
        if step is None:
            return None
        self.step_count, self.has_new_steps = self.step_count + 1, True
        self._state.restart_advice.add(step)
        return await self.decoded(driver, step)

    async def widen_wait(self, driver: StepDriver, name: str, signals: list[str]) -> RecordedStep:
        token, what = self._attempt.token, f"step {name!r}"
        step = await self._send(driver, what, lambda x: x.widen_wait(token, name, signals))
        return await self.decoded(driver, step)

    def add_marker(self, name: str, operation: DurableOperation, before: str) -> None:
        """Let the next `record_failures` send the marker of a patch that precedes an operation."""
        self._markers[name] = self.next_position(), operation, before
        self.step_count += 1

    async def _record_marker(self, driver: StepDriver, name: str) -> None:
        """Record a marker atomically with the held failures that a replay needs to reach it."""
        position, operation, before = self._markers[name]  # That call follows `run.patched`.
        call = operation.note  # The marker copies the timing and the answers of that call.
        note = Note(call.version, is_branch=call.is_branch, after=call.after, before=before)
        note.late_ms, note.patches, note.stages = call.late_ms, call.patches, call.stages
        marker = structs.replace(operation, name=name, note=note, position=position, began_at=0.0)
        await self._checkpoint(driver, marker, ended_at=time.monotonic())
        self._markers.pop(name, None)

    def _origin_note(self, call: Note) -> Note | None:
        """Return the *origin* of a try: the version and the patches of the code that made it.

        The cluster keeps every failure with a note, so a trivial origin is omitted.
        """
        declares_change = call.version > 1 or self._has_patches or call.patches or call.formerly
        if not (declares_change or call.stages):
            return None
        note = Note(call.version, is_loose=call.is_loose, formerly=call.formerly)
        note.patches, note.stages = call.patches, call.stages
        return note

    def note_start(self, step: DurableOperation) -> None:
        """Prepare the try that a stopping worker records, unless a replay may skip the step."""
        if not step.note.is_loose:
            origin = self._origin_note(step.note)
            self.unrecorded.add(step, b"" if origin is None else notes.encode(origin))

    def forget(self, stored: FailedStep, *, has_dependents: bool, repaired_at: int = 0) -> None:
        """Let a failed step run again. The next `record_failures` sends this."""
        note = self._origin_note(notes.decode(stored.note))
        if note is None or _origin(stored.name, note) in self._origins:
            note = Note()  # Retries must not accumulate failures.
        else:
            self._origins.add(_origin(stored.name, note))
        if has_dependents:
            note.forgotten_at = self.next_position()
        note.repaired_at = repaired_at
        encoded = b"" if note == Note() else notes.encode(note)
        self._unsent.append(FailedStep(stored.name, stored.position, stored.error, False, encoded))

    def add_try(self, step: DurableOperation, text: str) -> None:
        """Note a step without an outcome, so that no patch replaces it."""
        stored = FailedStep(step.name, self.next_position(), text, False, notes.encode(step.note))
        self.forget(stored, has_dependents=False)

    def replace_note(self, stored: FailedStep, note: Note) -> None:
        """Let the next `record_failures` change the note of a recorded failure."""
        self._unsent.append(structs.replace(stored, note=notes.encode(note)))

    def add_unsent(self, stored: FailedStep) -> None:
        """Let the next `record_failures` send a record, such as a failed try of a step."""
        now = time.monotonic()  # A record without a period also needs its place in the timeline.
        self._failures.periods.setdefault(stored.position, (now, now))
        self._unsent.append(stored)

    async def record_failures(
        self, driver: StepDriver, held: Sequence[StepFailure], escaped_wait: str | None = None
    ) -> bool:
        """Send the `held` failures and everything still unsent. Return whether any was sent."""
        has_markers = bool(self._markers)
        while self._markers and not (self._state.has_failed or self._state.fatal):
            await self._record_marker(driver, next(iter(self._markers)))
        divergence = self._new_divergence
        has_failures = bool(held or self._unsent or escaped_wait)  # A wait's error counts too.
        if not has_failures and divergence is None:
            return has_markers
        if not self._attempt.keeps_failures:
            if held:
                advice = "upgrade the nodes; until then, a replay runs a failed step again"
                self._attempt.warn("failure_not_recorded", step=held[0].stored.name, advice=advice)
            return False
        unsent = list(self._unsent)
        failures = [*unsent, *[failure.stored for failure in held]]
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
        self._failures.note_recorded(held)
        for failure in failures:
            self.unrecorded.remove(failure.name)
        for failure in unsent:
            if failure in self._unsent:  # A concurrent call may have sent and removed it too.
                self._unsent.remove(failure)
        if divergence is not None:
            self._reported_divergence = divergence
        return True

    def _periods_of(self, failures: Sequence[FailedStep]) -> dict[int, tuple[float, float]]:
        periods = self._failures.periods
        return {x.position: period for x in failures if (period := periods.get(x.position))}

    def _durations(self, periods: dict[int, tuple[float, float]]) -> list[StepDuration]:
        """Return (position, duration_ms, ended_ms_ago): relative times need no common clock."""
        if not self._attempt.keeps_feeds:  # Nodes that are too old for feeds lack durations too.
            return []
        now = time.monotonic()
        return [
            (position, round(1_000 * (ended_at - began_at)), round(1_000 * (now - ended_at)))
            for position, (began_at, ended_at) in periods.items()
        ]

    async def _send(self, driver: StepDriver, what: str, request: Request[T]) -> T:
        if self._feed.writer is not None:
            await self._feed.flush(driver)  # A replay relies on the items before a record.
        try:
            return await driver.send(request)
        except LeaseLost as error:
            self._state.abandon(error.message)
        except RequestError as error:
            self._state.halt_if_too_old(error)
            if isinstance(error, Conflict):
                raise  # A child's unique key is taken, which may change.
            raise InvalidStep(f"{what} was not recorded: {error.message}") from None


def _origin(name: str, note: Note) -> Hashable:
    return name, note.version, tuple(note.patches or ()), frozenset((note.stages or {}).items())


def check_size(step: DurableOperation, value: bytes, bytes_max: int) -> None:
    if len(value) > bytes_max:
        raise InvalidStep(
            f"the value of step {step.name!r} takes {len(value)} bytes, and a task's steps "
            f"may take {bytes_max}: store it elsewhere and return a reference"
        )
    if len(step.follow_ups) > limits.FOLLOW_UPS_MAX:
        raise InvalidStep(
            f"step {step.name!r} starts {len(step.follow_ups)} tasks, and the limit is "
            f"{limits.FOLLOW_UPS_MAX}: start them in several steps"
        )
