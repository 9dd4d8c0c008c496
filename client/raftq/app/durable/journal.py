"""The state of one run of a durable task, and the requests that record it.

A task runs from the top after every suspension, failure or crash. A wait that has no record *stops*
the run: `Suspended` unwinds the function, and the worker then settles the lease according to
`stop`. Stopping is permanent, so code that swallows the exception can neither run another step nor
complete the task.
"""

import asyncio
import logging
import re
import threading
import time
from collections.abc import Awaitable, Sequence
from dataclasses import dataclass
from itertools import count
from typing import Final, NoReturn, Protocol, TypeAlias, TypeVar
from uuid import UUID, uuid5

from raftq.app.codecs.step_records import StepCodec, has_encoded
from raftq.app.durable import notes
from raftq.app.durable.drivers import AsyncDriver, BlockingDriver, Request, StepDriver
from raftq.app.durable.failures import Failures, StepFailure, shortened
from raftq.app.durable.feed_writer import FeedWriter
from raftq.app.durable.notes import Note
from raftq.app.durable.operation import DurableOperation, running_step
from raftq.app.durable.replay import Replay, StepRecord
from raftq.app.durable.turns import Turns
from raftq.app.errors import CodecError, InvalidStep, Suspended
from raftq.app.errors.groups import leaves
from raftq.app.jobs.run_control import RunControl
from raftq.app.serialization.secrets import SecretMask
from raftq.app.tasks.drafts import Producer, in_parts
from raftq.client.methods.base import needing_new_nodes
from raftq.protocol import limits
from raftq.protocol.commands import AgainItem, CancelledItem, RecordStep, SuspendItem
from raftq.protocol.errors import Conflict, LeaseLost, RequestError, UnknownTask
from raftq.protocol.feeds import Emit
from raftq.protocol.fields import TASK_NAME_PATTERN
from raftq.protocol.operations import LOGGED
from raftq.protocol.options import NewTask
from raftq.protocol.steps import FailedStep, RecordedStep, StepDuration, StepList
from raftq.protocol.upgrades import needs_newer_nodes, nodes_too_old
from raftq.protocol.versions import ENTRY_VERSION_8, ENTRY_VERSION_10

T = TypeVar("T")
_log: Final = logging.getLogger(__name__)
_NAME: Final = re.compile(TASK_NAME_PATTERN)
UPGRADE_POLL_SECONDS: Final = 10.0
_opening_feed: Final = threading.Lock()
Suspension: TypeAlias = SuspendItem | AgainItem | CancelledItem


class DurableRun(Protocol):
    """The part of a `Run` that steps need."""

    task_id: bytes
    token: int
    follow_ups: list[tuple[str, NewTask]]
    has_steps: bool
    has_new_steps: bool
    _keeps_failures: bool
    _keeps_feeds: bool
    _feed_position: int
    _is_check: bool
    _is_final: bool
    _caller: object
    _journal: "StepJournal | None"


@dataclass(frozen=True, slots=True)
class Stop:
    """Why a run must not continue. Without a suspension, the task is requeued."""

    reason: str
    suspension: Suspension | None = None
    """How the lease ends: with a wait, a new round, or the task's cancellation."""
    delay_seconds: float = 0.0
    is_abandoned: bool = False
    """Whether the run must record nothing more, for example because it has lost its lease."""
    error: Exception | None = None
    """The error with which the attempt fails instead. The task's handlers never receive it."""


def stop_for_upgrade(error: BaseException) -> Stop | None:
    """Return how a run stops if an exception means nothing but that the nodes are too old."""
    errors = leaves(error)
    if not all(map(needs_newer_nodes, errors)):
        return None
    return Stop(str(errors[0]), delay_seconds=UPGRADE_POLL_SECONDS)


class StepJournal:
    """The threads of a task may share it: it changes only by single dict operations."""

    def __init__(
        self,
        attempt: DurableRun,
        app: Producer,
        control: RunControl,
        name: str,
        secrets: SecretMask,
    ) -> None:
        self.app: Final = app
        self.control: Final = control
        self.task_name: Final = name
        self.secrets: Final = secrets
        self.task_id: Final = UUID(bytes=attempt.task_id)
        self.token: Final = attempt.token
        self.keeps_failures: Final = attempt._keeps_failures
        self.value_bytes_max: Final = app._codecs.step_bytes_max
        self.codec = StepCodec(app._codecs, attempt.task_id) if app._codecs.is_active else None
        self._caller = attempt._caller
        self._started_at = time.monotonic()
        self.version = 0
        self.blocking: Final = BlockingDriver(app._access, control)
        self._async_drivers: dict[asyncio.AbstractEventLoop, AsyncDriver] = {}
        self._fill(StepList(attempt.task_id))
        self.feed: FeedWriter | None = None
        """Present once the task has emitted an item, in this run or an earlier one."""
        self._keeps_feeds: Final = attempt._keeps_feeds

        self.claims: Final[dict[str, object]] = {}
        """The names of the operations that are open, or have returned a value."""
        self.open_operations: Final[dict[DurableOperation, None]] = {}
        self.transactions: Final[dict[DurableOperation, int]] = {}
        """The open async operations that have `settle`, with the count of their asyncio task's
        cancellations at the call."""
        self.last_step: RecordedStep | None = None
        """The step that the task received last, unless another operation has begun since."""
        self.spawned: Final[set[UUID]] = set()
        """The ids of the children that `spawn` has returned in this run."""
        self.joined: Final[set[bytes]] = set()
        """The ids of the tasks whose outcomes a wait of this run has read."""
        self.wait_numbers: Final[dict[str, int]] = {}
        """By the names of some signals, the number of this run's latest wait for them."""
        self.is_cancel_requested = False
        """Whether a wait of this run has raised `CancelRequested`."""
        self.has_called_again = False
        self.has_new_steps = False
        self.has_stepped_after_limit = False
        """Whether it has recorded a step that began after the attempt's time limit."""
        self.stops_after_step = False
        """Set by a test, to simulate a worker that dies as soon as it has recorded a step."""

        self.stop: Stop | None = None
        self.fatal: InvalidStep | None = None
        """The error that ends a strict task, even if the task catches it."""
        self.is_closed = False
        """Whether the task's function has ended. Only code that outlives it can still call."""
        self.has_failed = False
        self._unsent: list[FailedStep] = []
        self._divergence: str | None = None
        """The first divergence of this run."""
        self._warnings: set[str] = set()

    def _fill(self, recorded: StepList) -> None:
        self.replay = Replay(recorded, self.version)
        self.failures = Failures(recorded.failures, self.secrets)
        self.children = {child.id: child for child in recorded.children}
        self.step_count = len(recorded.steps)
        self.calls = self.replay.last_call
        """The number of the latest call of an operation; see `Note.call`."""
        self._restarts = recorded.restarts
        self._positions = count(self.replay.last_position + 1)
        self._reported_divergence = recorded.divergence

    async def start(self, run: DurableRun, version: int) -> None:
        """Read what earlier runs have recorded. `version` is 0 unless the task is strict."""
        self.version, self._caller = version, run._caller
        if version:
            self.require_nodes_with(RecordStep, "@app.durable")
        if run.has_steps:
            await self._read_steps()
        if run._feed_position:
            await self._read_feed(run._feed_position)
        if run.has_steps or run._feed_position:
            self._async_drivers.clear()  # Their turns are for an empty journal.
            self._started_at = time.monotonic()

    async def _read_steps(self) -> None:
        try:
            recorded = await self.callers_driver().send(lambda client: client.steps(self.task_id))
        except (LeaseLost, UnknownTask) as error:
            self.abandon(error.message)
        if not (recorded.steps or recorded.failures or recorded.restarts):
            self.abandon("the task has finished since it was leased")  # Its steps are dropped.
        if self.codec is not None or has_encoded(recorded):
            self.codec = self.codec or StepCodec(self.app._codecs, self.task_id.bytes)
            may_block = self.callers_driver().turns is None
            recorded = await self.unless_codecs_fail(
                self.codec.decode(recorded, may_block=may_block)
            )
        self._fill(recorded)

    def callers_driver(self) -> StepDriver:
        return self.async_driver() if isinstance(self._caller, asyncio.Task) else self.blocking

    def async_driver(self) -> AsyncDriver:
        loop = asyncio.get_running_loop()
        if (driver := self._async_drivers.get(loop)) is None:
            turns = Turns(loop, self, self._caller)
            driver = self._async_drivers[loop] = AsyncDriver(self.app._access, self.control, turns)
        return driver

    def close(self) -> None:
        """Reject further calls. The drivers refer to this journal, so they are dropped."""
        self.is_closed = True
        self._async_drivers.clear()

    # ------------------------------------------------------------ the feed

    async def _read_feed(self, position: int) -> None:
        """Continue the feed of earlier runs, and mark the items that this run may emit again."""
        try:
            head = await self.callers_driver().send(
                lambda client: client.feed_head(self.task_id, "")
            )
        except (LeaseLost, UnknownTask) as error:
            self.abandon(error.message)
        self.feed = FeedWriter(self.control, self.token, position, head.latest_bytes, head.notes)
        self.feed.discard_unrecorded(self.replay.ended_steps(), self.replay.last_call)

    def open_feed(self) -> FeedWriter:
        """Start the feed of a task that has never emitted."""
        self.require_nodes_with(Emit, "emit")
        with _opening_feed:  # The task's threads may emit their first items together.
            self.feed = self.feed or FeedWriter(self.control, self.token, 0, {}, {})
        return self.feed

    def pass_records(self, records: Sequence[StepRecord]) -> None:
        """Drop the items before a call that has records, because an earlier run has sent them."""
        if records and self.feed is not None:
            self.feed.drop_held()
        if self.replay.last_called in records:
            self.replay.last_called = None

    def skip_records(self) -> None:
        """End a replay that has not reached its last record. Its latest items are new."""
        self.replay.last_called, stretch = None, self.calls
        for operation in list(self.open_operations):
            if operation.record is None and operation.outer is None and not operation.note.call:
                self.calls = operation.note.call = self.calls + 1
        if self.feed is not None:
            self.feed.release_held(stretch)

    async def flush_feed(self, driver: StepDriver) -> None:
        """Wait until the cluster has the items so far."""
        assert self.feed is not None
        if self.feed.buffer.entries or self.feed.buffer.error is not None:
            try:
                await driver.send(self.feed.buffer.flush)
            except LeaseLost as error:
                self.abandon(error.message)
            except RequestError as error:
                self.halt(Stop(error.message, is_abandoned=True, error=error))

    # ------------------------------------------------------------ the state of the run

    @property
    def is_strict(self) -> bool:
        return self.version > 0

    @property
    def has_ended(self) -> bool:
        return self.is_closed or self.stop is not None or self.fatal is not None

    @property
    def is_unwanted(self) -> bool:
        return self.control.is_lost or self.control.is_unwanted

    @property
    def has_unsent(self) -> bool:
        return bool(self._unsent) or self._divergence is not None

    @property
    def is_past_limit(self) -> bool:
        deadline = self.control.deadline
        return deadline is not None and deadline <= time.monotonic()

    @property
    def is_interrupted(self) -> bool:
        return self.is_unwanted or self.is_past_limit

    @property
    def is_callers_thread(self) -> bool:
        """Whether this is the thread of a `def` task."""
        return self._caller == threading.get_ident()

    @property
    def is_caller(self) -> bool:
        """Whether this is the thread or the asyncio task that calls the task's function."""
        if asyncio._get_running_loop() is None:
            return self.is_callers_thread
        return asyncio.current_task() is self._caller

    @property
    def elapsed_ms(self) -> int:
        return int((time.monotonic() - self._started_at) * 1_000)

    @property
    def current_step(self) -> DurableOperation | None:
        """The step of this run inside whose function the calling code is."""
        step = running_step.get()
        return step if step is not None and step.token == self.token else None

    def running_step_name(self) -> str | None:
        return next((step.name for step in list(self.open_operations) if step.is_running), None)

    def next_position(self) -> int:
        return next(self._positions)

    def idempotency_key(self, step: DurableOperation) -> str:
        return str(uuid5(self.task_id, f"{self._restarts}:{step.name}"))

    def checked_name(self, name: object, what: str = "step") -> str:
        if not isinstance(name, str) or not _NAME.match(name):
            raise InvalidStep(
                f"invalid {what} name {name!r}: expected a string of 1 to 128 characters without "
                "control characters"
            )
        return self.secrets.text(name) if what == "step" else name

    def warn(self, event: str, **fields: object) -> None:
        """Log a warning about this task, once in a run."""
        if event not in self._warnings:
            self._warnings.add(event)
            task = {"task_name": self.task_name, "task_id": str(self.task_id)}
            _log.warning(event, extra={**task, **fields})

    # ------------------------------------------------------------ stopping

    def check_may_continue(self) -> None:
        """Raise unless the task may act on what it has seen."""
        if self.stop is not None:
            raise Suspended(self.stop.reason) from None
        if self.control.is_unwanted or self.control.is_lost:
            self.abandon("the worker is stopping the attempt, or has lost its lease")
        if self.fatal is not None:
            raise self.fatal

    def halt(self, stop: Stop) -> NoReturn:
        self.stop = self.stop or stop
        raise Suspended(self.stop.reason) from None

    def abandon(self, reason: str) -> NoReturn:
        self.halt(Stop(reason, is_abandoned=True))

    def fail(self, error: CodecError) -> NoReturn:
        """Fail the attempt as a crash would end it, so that the task cannot act on the error."""
        self.halt(Stop(error.message, is_abandoned=True, error=error))

    async def unless_codecs_fail(self, work: Awaitable[T]) -> T:
        try:
            return await work
        except CodecError as error:
            self.fail(error)

    def require_nodes_with(self, command: type, feature: str) -> None:
        """Wait for an upgrade unless the lease shows that the gates of a command are open."""
        version = ENTRY_VERSION_8 if self.keeps_failures else 0
        version = ENTRY_VERSION_10 if self._keeps_feeds else version
        if any(gate.version > version for gate in LOGGED[command].gates):
            if self.is_closed:  # The caller is a hook, and nothing would catch `Suspended`.
                raise nodes_too_old(feature)
            self.halt_if_too_old(nodes_too_old(feature))

    async def require_steps(self, driver: StepDriver) -> None:
        """Find out before a step runs whether old nodes have steps, which no lease shows."""
        try:
            with needing_new_nodes("durable steps"):
                await driver.send(lambda client: client.steps(self.task_id))
        except RequestError as error:  # Recording the step reports the other errors.
            self.halt_if_too_old(error)

    def halt_if_too_old(self, error: BaseException) -> None:
        """Wait for an upgrade, instead of recording a failure that every replay would repeat."""
        if stop := stop_for_upgrade(error):
            self.halt(stop)

    def diverge(self, how: str) -> None:
        """Report that the replay differs from the recorded run. A strict task ends here."""
        self._divergence = self._divergence or shortened(how)
        if self.is_strict:
            self.fatal = self.fatal or InvalidStep(
                f"the replay diverged: {how}. Code outside of steps must do the same in every run, "
                "so move what varies into a step. If you have changed the code on purpose, raise "
                "`version` in @app.durable; if you have edited the arguments, use --from-step"
            )
            raise self.fatal
        self.warn("replay_diverged", divergence=how)

    def discard(self, record: StepRecord, why: str) -> NoReturn:
        """Discard a failure that cannot be replayed: end a strict task, or run the step again."""
        assert isinstance(record.stored, FailedStep)
        self.check_may_continue()
        if self.is_strict:
            self._divergence = shortened(why)
            self.fatal = InvalidStep(why)
            raise self.fatal
        self.warn("failure_not_replayed", step=record.name, advice=f"{why}; the step runs again")
        self.forget(record.stored, has_dependents=True)
        self.halt(Stop(why))

    # ------------------------------------------------------------ recording

    async def record_value(
        self, driver: StepDriver, step: DurableOperation, value: bytes
    ) -> RecordedStep:
        """Record a step with its follow-ups and its earlier failures. The first value is kept."""
        ended_at = time.monotonic()
        _check_size(step, value, self.value_bytes_max)
        codec, stored, follow_ups = self.codec, value, step.follow_ups
        if codec is not None:
            encoding = codec.encode(step.name, value, follow_ups, may_block=driver.turns is None)
            stored, follow_ups = await self.unless_codecs_fail(encoding)
        children = in_parts(follow_ups) if follow_ups else ()
        if self.failures.received:
            self.failures.drop_inner(step)
        step.position = self.next_position()
        if driver.turns is not None:
            driver.turns.line_up(step)
        held = self.failures.held_before(step) if step.seen_failures and self.keeps_failures else []
        note = notes.encode(step.note) if self.keeps_failures else b""
        periods = self._periods_of([failure.stored for failure in held]) if held else {}
        periods[step.position] = step.began_at or ended_at, ended_at
        reply = await self._send(
            driver,
            f"step {step.name!r}",
            lambda client: client.checkpoint(
                self.token,
                step.name,
                stored,
                children=children,
                position=step.position if self.keeps_failures else 0,
                note=note if codec is None else codec.note_for(stored, note),
                failures=[failure.stored for failure in held] if held else (),
                durations=self._durations(periods),
            ),
        )
        if held:
            self.failures.note_recorded(held)
        self.step_count += reply.is_new
        self.has_new_steps = True
        if self.stops_after_step:
            self.abandon(f"the test killed the worker after step {step.name!r}")
        if codec is None:
            return reply.step
        decoding = codec.decode_reply(reply.step, stored, value, may_block=driver.turns is None)
        return await self.unless_codecs_fail(decoding)

    def forget(self, stored: FailedStep, *, has_dependents: bool) -> None:
        """Let a failed step run again. The next `record_failures` sends this."""
        note = notes.encode(Note(forgotten_at=self.next_position())) if has_dependents else b""
        self._unsent.append(FailedStep(stored.name, stored.position, stored.error, False, note))

    def add_try(self, stored: FailedStep) -> None:
        """Count a failed try of a step. The next `record_failures` sends it."""
        self._unsent.append(stored)

    async def record_failures(
        self, driver: StepDriver, held: Sequence[StepFailure], escaped_wait: str | None = None
    ) -> bool:
        """Record held failures with everything unsent, and return whether there was anything."""
        divergence = self._divergence if self._divergence != self._reported_divergence else None
        if not (held or self._unsent or escaped_wait or divergence):
            return False
        if not self.keeps_failures:
            if held:
                advice = "upgrade the nodes; until then, a replay runs a failed step again"
                self.warn("failure_not_recorded", step=held[0].stored.name, advice=advice)
            return False
        unsent = list(self._unsent)
        failures = [*unsent, *[failure.stored for failure in held]]
        await self._send(
            driver,
            "the failure of a step",
            lambda client: client.record_failures(
                self.token,
                failures,
                escaped_wait=escaped_wait,
                divergence=divergence,
                durations=self._durations(self._periods_of(failures)),
            ),
        )
        self.failures.note_recorded(held)
        for failure in unsent:
            if failure in self._unsent:
                self._unsent.remove(failure)
        self._reported_divergence = divergence or self._reported_divergence
        return True

    def _periods_of(self, failures: Sequence[FailedStep]) -> dict[int, tuple[float, float]]:
        periods = self.failures.periods
        return {x.position: period for x in failures if (period := periods.get(x.position))}

    def _durations(self, periods: dict[int, tuple[float, float]]) -> list[StepDuration]:
        """Return times that are relative to now, because the cluster has another clock."""
        if not self._keeps_feeds:  # Durations came with the same entry version.
            return []
        now = time.monotonic()
        return [
            (position, round(1_000 * (ended_at - began_at)), round(1_000 * (now - ended_at)))
            for position, (began_at, ended_at) in periods.items()
        ]

    async def _send(self, driver: StepDriver, what: str, request: Request[T]) -> T:
        if self.feed is not None:  # A replay relies on the items before a record being written.
            await self.flush_feed(driver)
        try:
            return await driver.send(request)
        except LeaseLost as error:
            self.abandon(error.message)
        except RequestError as error:
            self.halt_if_too_old(error)
            if isinstance(error, Conflict):
                raise  # A child's unique key is taken, which may change.
            raise InvalidStep(f"{what} was not recorded: {error.message}") from None


def _check_size(step: DurableOperation, value: bytes, bytes_max: int) -> None:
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
