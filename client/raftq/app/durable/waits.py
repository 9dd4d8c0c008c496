"""Operations that suspend the task: a sleep, and waits for signals and for other tasks.

The cluster records whatever ends a wait as a step, so the run after it finds the wait in the
journal and continues. Once all open operations are waits, `suspend` chooses among them:

1. The longest backoff of a step comes first, because it serves all of them.
2. If one of the waits is for a signal, the task waits for all of them, and the earliest event wins.
3. Otherwise it waits for the one that it called first, so that two sleeps add up.

A signal that has already arrived is received under the current lease, which saves a replay.
"""

import asyncio
import hashlib
from collections.abc import Callable, Sequence
from contextlib import nullcontext
from dataclasses import dataclass
from datetime import datetime
from functools import partial
from typing import Any, Final, Generic, TypeVar

from msgspec import structs

from raftq.app.durable import added_signals, notes, rules
from raftq.app.durable.asyncio_internals import done_callbacks
from raftq.app.durable.drivers import StepDriver
from raftq.app.durable.journal import StepJournal
from raftq.app.durable.notes import Note
from raftq.app.durable.operation import DurableOperation
from raftq.app.durable.replay import StepRecord
from raftq.app.durable.signals import SKIPPED
from raftq.app.durable.state import Stop
from raftq.app.durable.turns import Turn
from raftq.app.errors import CancelRequested, CodecError, InvalidStep, WaitTimeout
from raftq.app.jobs.job import Job
from raftq.app.serialization.stored_results import described_type, signal_type
from raftq.client.arguments.times import Duration, in_words, milliseconds, timestamp_ms
from raftq.protocol import limits
from raftq.protocol.commands import AnyWaitItem, ClosingWaitItem, SuspendItem, WaitItem, waits_of
from raftq.protocol.errors import InvalidRequest
from raftq.protocol.steps import ChildOutcome, RecordedStep, StepKind
from raftq.protocol.versions import Since

V = TypeVar("V")
_NAMES_CHARACTERS_MAX: Final = 100
"""The part of a generated step name that lists the signals. A longer list ends with its hash."""
_BACKGROUND_ADVICE: Final = (
    "a wait that nothing awaits has stopped the run, while the function is awaiting something that "
    "is not an operation; move I/O into steps, and start the listener in an asyncio.TaskGroup"
)
_SEQUENCE_ADVICE: Final = (
    "these waits happen one after the other, so their times add up; use run.first for a race, and "
    "child tasks for independent timers"
)


@dataclass(frozen=True, slots=True)
class ReceivedSignal(Generic[V]):
    """The result of `wait_signal`: the signal that arrived first, and its value."""

    __module__ = "raftq.app.tasks.durable_waits"  # Stored values contain this module name.

    name: str
    value: V


async def sleep(
    journal: StepJournal, driver: StepDriver, name: str, duration: Duration | datetime | None
) -> None:
    if duration is None:
        raise InvalidStep(f"the sleep {name!r} needs a duration or a datetime, but got None")
    item = WaitItem(journal.attempt.token, journal.attempt.checked_name(name), *_expiry(duration))
    may_race = driver.turns is not None and not journal.replay.has_record(item.name)
    with journal.calls.sleeps.watching(item, journal.state) if may_race else nullcontext():
        await _wait(journal, driver, item, (StepKind.SLEEP,))


async def for_signal(
    journal: StepJournal,
    driver: StepDriver,
    names: Sequence[str],
    step: str | None,
    timeout: Duration | datetime | None,
    annotation: Any,
    is_closing: bool,
) -> ReceivedSignal[Any]:
    signals = _checked_signals(journal, names, 1)
    if is_closing:
        if timeout is None:
            raise InvalidStep("a wait with close=True needs a timeout, at which the task closes")
        journal.state.require_nodes_since(Since.ROUNDS, "a wait with close=True")
    name = (
        _signal_step_name(journal, signals) if step is None else journal.attempt.checked_name(step)
    )
    kind = ClosingWaitItem if is_closing else WaitItem
    item = kind(journal.attempt.token, name, *_expiry(timeout), signals=signals)
    received = await _receive(journal, driver, item, annotation, is_named=step is not None)
    assert isinstance(received, ReceivedSignal)
    return received


async def join(
    journal: StepJournal,
    driver: StepDriver,
    name: str,
    jobs: Sequence[Job[Any]],
    timeout: Duration | datetime | None,
) -> list[Any]:
    """Wait for the jobs that this run has not joined yet, and return the results of all."""
    if not jobs:
        return []
    name = journal.attempt.checked_name(name)
    ids = journal.children.awaited_ids(name, jobs)
    awaited = [id_ for id_ in ids if id_ not in journal.children.joined]
    item = WaitItem(journal.attempt.token, name, *_expiry(timeout), tasks=awaited)
    if awaited or journal.replay.has_record(name):
        await _wait(journal, driver, item, (StepKind.TASKS, StepKind.TIMEOUT))
    else:
        _check_may_wait(journal)
        rules.claim(journal, name)
    journal.children.fill_outcomes(name, jobs)
    try:
        return [
            job._decode(copy.result)
            if isinstance(copy := job._finished, ChildOutcome)
            else await driver.result(job)
            for job in jobs
        ]
    except CodecError as error:  # A result that the cluster has not copied is read only now.
        journal.state.fail(error)


async def first(
    journal: StepJournal,
    driver: StepDriver,
    name: str,
    names: Sequence[str],
    jobs: Sequence[Job[Any]],
    timeout: Duration | datetime | None,
    annotation: Any,
) -> ReceivedSignal[Any] | Job[Any]:
    name, signals = journal.attempt.checked_name(name), _checked_signals(journal, names, 0)
    if not (signals or jobs):
        raise InvalidStep(f"step {name!r} needs a signal's name or a job to wait for")
    ids = journal.children.awaited_ids(name, jobs)
    item = WaitItem(journal.attempt.token, name, *_expiry(timeout), signals, ids, is_first=True)
    journal.state.require_nodes_since(Since.STEP_FAILURES, "run.first")
    ended = await _receive(journal, driver, item, annotation, is_named=True)
    if isinstance(ended, ReceivedSignal):
        return ended
    winner = next((job for job in jobs if job.id.bytes == ended.value), None)
    if winner is None:
        raise journal.state.mismatch(
            f"step {name!r} was recorded for other tasks",
            "start them with `spawn`, which does that once",
        )
    journal.children.fill_outcomes(name, [winner])
    return winner


async def _receive(
    journal: StepJournal, driver: StepDriver, item: WaitItem, annotation: Any, *, is_named: bool
) -> ReceivedSignal[Any] | RecordedStep:
    """Like `_wait`, but decode a signal. After one that is skipped, wait again as "NAME (2)"."""
    kinds = [StepKind.SIGNAL, StepKind.TIMEOUT]
    if item.is_first:
        kinds.append(StepKind.TASKS)
    adopt = None if is_named else partial(added_signals.find_substitute, journal, item.signals)
    ended = await _wait(journal, driver, item, kinds, annotation, adopt)
    name, number = ended.name, 1
    while ended.kind is StepKind.SIGNAL:
        added_signals.diverge_if_other_signal(journal, ended, item.signals)
        kind = signal_type(journal.attempt.app.serializer, annotation)
        value = await journal.signals.value_of(driver, ended, item.signals, kind, number > 1)
        if value is not SKIPPED:
            return ReceivedSignal(ended.signal, value)
        number += 1
        item = structs.replace(item, name=f"{_abbreviated(name)} ({number})")
        ended = await _wait(journal, driver, item, kinds, annotation)
    return ended


async def _wait(
    journal: StepJournal,
    driver: StepDriver,
    item: WaitItem,
    kinds: Sequence[StepKind],
    annotation: Any = Any,
    adopt: Callable[[], str | None] | None = None,
) -> RecordedStep:
    """Return what ended a wait, or raise its error. If it has not ended, suspend the task."""

    async def perform(operation: DurableOperation) -> RecordedStep:
        operation.signal_type = described_type(annotation)
        added_signals.note_wait(journal, operation.note, item)
        return await suspend(journal, driver, operation, item)

    async def revise(record: StepRecord) -> None:
        added_signals.check_timeout(journal, item, record)
        await added_signals.prefer_older_signal(journal, driver, item.signals, record)

    _check_may_wait(journal)
    journal.signals.expected[item.name] = item, annotation
    call = rules.operate(journal, driver, item.name, kinds, Note(), perform, adopt, revise=revise)
    ended = rules.unwrap(await call)
    may_raise = ended.kind is StepKind.TIMEOUT or ended.kind is StepKind.TASKS
    may_raise_in_branch = may_raise and driver.turns and not journal.attempt.is_caller
    if may_raise_in_branch and (task := asyncio.current_task()):
        journal.failures.contexts.watch(task)  # Its handler must not be taken for an outer one.
    if ended.kind is StepKind.TIMEOUT:
        if ended.is_cancel_request:
            journal.state.has_cancel_request = True
            if driver.turns is not None:
                # `gather` leaves the other branches running, and they must not block the handler.
                driver.turns.postpone_open_waits()
            raise CancelRequested(f"the task was cancelled at step {item.name!r}")
        raise WaitTimeout(f"{_missing_event(item)} before the timeout of step {item.name!r}")
    return ended


def _missing_event(item: WaitItem) -> str:
    events = [f"no signal {' or '.join(map(repr, item.signals))} arrived"] if item.signals else []
    if item.tasks or not events:
        events.append("no task finished" if item.is_first else "the tasks did not finish")
    return " and ".join(events)


def _check_may_wait(journal: StepJournal) -> None:
    if (step := journal.attempt.current_step) is not None:
        raise InvalidStep(
            f"a task cannot sleep or wait inside step {step.name!r}, whose function would run "
            "again; wait between two steps"
        )


def _checked_signals(journal: StepJournal, names: Sequence[str], count_min: int) -> list[str]:
    signals = sorted({journal.attempt.checked_name(name, "signal") for name in names})
    if not count_min <= len(signals) <= limits.SIGNALS_PER_WAIT_MAX:
        raise InvalidStep(
            f"a wait names {len(signals)} signals; expected {count_min} to "
            f"{limits.SIGNALS_PER_WAIT_MAX}"
        )
    return signals


def _signal_step_name(journal: StepJournal, signals: Sequence[str]) -> str:
    """Name a wait after its signals, as in "signal:yes|no", and number its repeats in one run."""
    listed = _abbreviated(journal.attempt.secrets.text("|".join(signals)))
    name = journal.calls.numbered_name(f"signal:{listed}")
    return added_signals.recorded_name(journal, name, signals)


def _abbreviated(text: str) -> str:
    if len(text) <= _NAMES_CHARACTERS_MAX:
        return text
    digest = hashlib.sha256(text.encode(errors="replace")).hexdigest()[:12]
    return f"{text[:_NAMES_CHARACTERS_MAX]}~{digest}"


def _expiry(limit: Duration | datetime | None) -> tuple[int | None, int]:
    """Return the `timeout_ms` and `until_ms` of a wait."""
    if limit is None:
        return None, 0
    try:
        if isinstance(limit, datetime):
            return None, timestamp_ms(limit)
        timeout_ms = milliseconds(limit)
    except InvalidRequest as error:
        raise InvalidStep(error.message) from None
    if timeout_ms > limits.DELAY_MS_MAX:
        raise InvalidStep(f"a task can wait for {in_words(limits.DELAY_MS_MAX)}, not for {limit!r}")
    return timeout_ms, 0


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
            await _suspend_unless_signal_arrived(journal, driver, operation, item)
    return operation.new_step


async def _suspend_unless_signal_arrived(
    journal: StepJournal, driver: StepDriver, chosen: DurableOperation, item: WaitItem
) -> None:
    """Raise `Suspended`, unless a signal has already arrived. Then resume the wait that it ends.

    `chosen` has the turn to suspend the task, and `item` is its request. In an async task, the
    signal may end the wait of another branch instead.
    """
    turns = driver.turns
    own_waits = [] if item.is_backoff else [chosen]
    waits = own_waits if turns is None else turns.open_waits()
    if not item.is_backoff and not _awaited(journal, waits):
        journal.attempt.warn("suspended_in_background", step=item.name, advice=_BACKGROUND_ADVICE)
    position = journal.recorder.next_position()
    combined = _combined_request(journal, waits, position)
    # Only the combined request has fields for further waits and for the type of a signal.
    if combined is not None and not item.is_backoff and (len(waits) > 1 or chosen.signal_type):
        suspension: SuspendItem = combined
    else:
        suspension = _single_request(journal, item, chosen.note, position)
    stop = Stop(f"the task is suspended at {suspension.name!r}", suspension)

    step = await _take_arrived_signal(journal, driver, combined, stop)
    have_waits_changed = turns is not None and turns.open_waits() != waits
    if step is None or have_waits_changed or journal.state.has_ended:
        journal.state.halt(stop)  # If a signal was taken, the next run finds its record.

    journal.attempt.restart_time_limit()
    winner = next(operation for operation in waits if operation.name == step.name)
    winner.new_step, winner.position = step, step.position
    if turns is not None:
        turns.resume_wait(winner)


async def _take_arrived_signal(
    journal: StepJournal, driver: StepDriver, request: AnyWaitItem | None, stop: Stop
) -> RecordedStep | None:
    """If a wait in `request` has an unread signal, record that as its step and return the step."""
    if request is None or not any(journal.signals.arrivals(x.signals) for x in request.waits):
        return None
    with journal.state.stopping_if_disturbed(stop):  # For example, if the request fails.
        step = await journal.recorder.end_wait(driver, request)
    return step if step is not None and step.kind is StepKind.SIGNAL else None


def _single_request(journal: StepJournal, item: WaitItem, note: Note, position: int) -> SuspendItem:
    """Return the request for one wait. Older nodes accept only the fields of `SuspendItem`."""
    if journal.attempt.keeps_failures:
        return structs.replace(item, position=position, note=notes.encode(note))
    field_count = len(SuspendItem.__struct_fields__)
    return SuspendItem(*structs.astuple(item)[:field_count])


def _combined_request(
    journal: StepJournal, operations: Sequence[DurableOperation], position: int
) -> AnyWaitItem | None:
    """Return one request that the earliest event ends, or None to wait for each one in turn."""
    waits = [
        structs.replace(wait, note=notes.encode(operation.note), value_type=operation.signal_type)
        for operation in operations
        if operation.wait is not None
        for wait in waits_of(operation.wait)
    ]
    if journal.attempt.combines_waits and any(wait.signals for wait in waits):
        # `CancelRequested` is raised from the main wait, so prefer one that the task awaits.
        main = (_awaited(journal, operations) or operations)[0]
        return AnyWaitItem(journal.attempt.token, main.name, position=position, waits=waits)
    if len(waits) > 1 and not all(wait.tasks for wait in waits):  # Awaited tasks run concurrently.
        names = f"{waits[0].name}, {waits[1].name}"
        journal.attempt.warn("waits_in_sequence", steps=names, advice=_SEQUENCE_ADVICE)
    return None


def _awaited(journal: StepJournal, waits: Sequence[DurableOperation]) -> Sequence[DurableOperation]:
    """Omit the waits in background asyncio tasks, which nothing awaits."""

    def is_awaited(task: Any) -> bool:
        """Awaiting a task adds a callback with a context. raftq's own have an empty one."""
        return any(context for _, context in done_callbacks(task))

    if not isinstance(journal.attempt.caller, asyncio.Task):
        return waits  # A thread may be waiting for any of their asyncio tasks.
    return [wait for wait in waits if not wait.note.is_branch or is_awaited(wait.task)]
