"""The rules of a replay, which every step, spawn and wait follows.

Whatever a task has acted on is recorded, and every replay sees it again. `operate` replays the
record of a call if there is one. Otherwise it checks that the replay has not diverged, records the
failures that the task has seen, and only then lets the new operation begin. Until then, a
failure is *held* in memory. A *strict* task is one with `@app.durable`, which fails if it diverges.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable, Collection
from functools import partial
from typing import Final, NoReturn, TypeAlias, TypeVar

from msgspec import Struct, structs

from raftq.app.durable import exception_records, other_releases
from raftq.app.durable.drivers import StepDriver
from raftq.app.durable.journal import StepJournal
from raftq.app.durable.notes import Note
from raftq.app.durable.operation import DurableOperation
from raftq.app.durable.replay import StepRecord
from raftq.app.durable.state import Stop
from raftq.app.durable.turns import POLL_SECONDS, Turn
from raftq.app.errors import (
    InvalidArguments,
    InvalidStep,
    Suspended,
    TaskFailed,
    TimeLimitExceeded,
    WaitTimeout,
)
from raftq.app.errors.frozen import set_context
from raftq.app.errors.groups import leaves
from raftq.common.asyncio_internals import running_loop
from raftq.protocol import limits
from raftq.protocol.errors import Conflict, RaftqError
from raftq.protocol.steps import FailedStep, RecordedStep, StepKind

T = TypeVar("T")
Outcome: TypeAlias = RecordedStep | BaseException
Perform: TypeAlias = Callable[[DurableOperation], Awaitable[Outcome]]
Settle: TypeAlias = Callable[[DurableOperation], Awaitable[None]]
Revise: TypeAlias = Callable[[StepRecord], Awaitable[None]]
_SKIPPED_SHOWN_MAX: Final = 3


async def operate(
    journal: StepJournal,
    driver: StepDriver,
    name: str,
    kinds: Collection[StepKind],
    note: Note,
    perform: Perform,
    adopt: Callable[[], str | None] | None = None,
    settle: Settle | None = None,
    revise: Revise | None = None,
) -> Outcome:
    """Return the outcome of one call: its recorded step, or the exception to raise.

    Args:
        name: The checked name.
        kinds: The kinds of step that the operation can end in.
        perform: Carries out a new operation. It returns the failure of a step's function, and
            raises the errors of raftq's own.
        adopt: Returns the name of another record that a call without one takes instead.
        settle: Called when a new operation is interrupted. It may stop the run.
        revise: Called before a record is returned. It may replace the record's outcome.
    """
    operation = _open(journal, driver, name, kinds, note)
    outcome: Outcome | None = None
    try:
        if operation.record is None:
            operation.settle = settle
            if settle is not None:
                journal.calls.add_transaction(operation)
            while journal.calls.follows_cancelled_transaction(operation):
                await asyncio.sleep(POLL_SECONDS)
                operation.seen_failures = journal.failures.received_count
            if driver.turns is not None and not driver.turns.try_begin():
                await driver.turns.wait(operation, Turn.BEGIN)
            if adopt is not None and (other := adopt()) is not None:
                claim(journal, other)
                operation.record, _ = journal.replay.look_up(other)
                journal.feed.pass_records(operation)
            elif driver.turns is not None and journal.replay.older and journal.replay.unreached:
                # A wait that began in the same turn may have adopted a lower version's record. The
                # calls that follow it must come first, or their records would look skipped.
                await driver.turns.wait(operation, Turn.BEGIN)
        if operation.record is None:
            outcome = await _perform(journal, driver, operation, perform)
        else:
            outcome = await _replay(journal, driver, operation, operation.record, revise)
        return outcome
    except GeneratorExit:
        raise
    except BaseException as error:
        if operation.settle is not None:
            await operation.settle(operation)
        _hold_interruption(journal, operation, error)
        raise
    finally:
        journal.calls.close(operation, outcome)
        operation.settle = None  # Its transaction refers to the operation.
        if driver.turns is not None:
            driver.turns.leave(operation)
            operation.task = None  # Its exception or its context would refer to the operation.


def _open(
    journal: StepJournal, driver: StepDriver, name: str, kinds: Collection[StepKind], note: Note
) -> DurableOperation:
    """Reserve a name, and find the record of this call."""
    journal.state.check_is_open()
    outer = journal.attempt.current_step
    note.version = journal.attempt.version
    note.is_loose = outer is not None or not (driver.turns or journal.attempt.is_callers_thread)
    if note.is_loose and outer is None and journal.attempt.is_strict:
        raise InvalidStep(
            f"step {name!r} is a blocking call from a coroutine or another thread, whose order a "
            "replay cannot repeat; use the async methods, such as `await run.astep(…)`"
        )
    record, tries = journal.replay.look_up(name)
    seen_failures = journal.failures.received_count
    operation = DurableOperation(
        name, note, journal.attempt.token, outer, record, tries, seen_failures
    )
    journal.patches.note_call(operation)
    if journal.replay.older and record is None and outer is None:
        operation.older_ahead = [*filter(journal.replay.is_ahead, journal.replay.older)]
    _check_may_call(journal, operation, kinds)
    journal.calls.claim(name, operation)
    if outer is None:
        journal.feed.note_call(operation)
    if driver.turns is not None:
        driver.turns.enter(operation)
    if journal.repair is not None:
        journal.repair.note_call(operation)
    return operation


def claim(journal: StepJournal, name: str) -> None:
    """Reserve a name for a call that needs no operation."""
    journal.state.check_is_open()
    journal.calls.claim(name)


def _check_may_call(
    journal: StepJournal, operation: DurableOperation, kinds: Collection[StepKind]
) -> None:
    """Reject a call whose recorded kind is not in `kinds`, or a new call beyond the step limit."""
    stored = operation.record and operation.record.stored
    if isinstance(stored, RecordedStep) and stored.kind not in kinds:
        is_cancelled_wait = stored.is_cancel_request and StepKind.VALUE not in kinds
        if not is_cancelled_wait:  # Only waits lack VALUE, and a cancellation can end any wait.
            raise journal.state.mismatch(
                f"step {operation.name!r} was recorded as another kind of step ({stored.kind})",
                "give the new step a new name",
            )
    if stored is None and journal.recorder.step_count >= limits.STEPS_MAX:
        raise InvalidStep(
            f"step {operation.name!r} was not run, because a task can have {limits.STEPS_MAX} "
            "steps: continue with run.again"
        )


# ---------------------------------------------------------------- recorded operations


async def _replay(
    journal: StepJournal,
    driver: StepDriver,
    operation: DurableOperation,
    record: StepRecord,
    revise: Revise | None,
) -> Outcome:
    await wait_for_order(driver, operation, record.position)
    journal.state.check_may_continue()
    if record.is_cancellation:
        journal.state.check_is_open()
        why = f"the task cancelled step {record.name!r} in an earlier run, but not this time"
        _discard(journal, record, why)
    check_arguments(journal, operation, record)
    if journal.observer is not None:
        journal.observer(operation)
    if revise is not None:
        await revise(record)
    if (later := journal.replay.note_return(record)) is not None:
        how = f"{later.name!r} returned before {record.name!r}"
        if journal.patches.is_from_other_code(record):
            journal.state.diverge(how)
        journal.state.lose_order(how)
    journal.replay.finish_call(record.name)
    if isinstance(record.stored, RecordedStep):
        return record.stored
    error = exception_records.rebuild(
        record.note.exception,
        partial(_on_unstored, journal, record),
        partial(_on_missing_class, journal),
    )
    journal.failures.note_replayed(operation, error)
    return error


async def wait_for_order(driver: StepDriver, operation: DurableOperation, position: int) -> None:
    """Wait until the outcomes before `position` have returned. Older workers record 0: no order."""
    if position:
        operation.position = position
        if driver.turns is not None and not driver.turns.try_return(operation):
            await driver.turns.wait(operation, Turn.RETURN)


def check_arguments(journal: StepJournal, operation: DurableOperation, record: StepRecord) -> None:
    given, recorded = operation.note.arguments, record.note.arguments
    are_checked = given is not None and recorded is not None
    if are_checked and given != recorded and journal.replay.is_binding(record):
        how = f"step {operation.name!r} was recorded with other arguments"
        journal.state.diverge(how, from_step=record.name)


def _discard(journal: StepJournal, record: StepRecord, why: str) -> NoReturn:
    """If a failure cannot be replayed, end a strict task, or let a new run repeat the step."""
    assert isinstance(record.stored, FailedStep)
    journal.state.check_may_continue()
    if journal.attempt.is_strict:
        journal.state.note_divergence(why)
        journal.state.end_strict_task(InvalidStep(why))
    journal.attempt.warn(
        "failure_not_replayed", step=record.name, advice=f"{why}; the step runs again"
    )
    journal.recorder.forget(record.stored, has_dependents=True)
    journal.state.halt(Stop(why))


def _on_missing_class(journal: StepJournal, name: str) -> None:
    """Let the task wait for the class, unless each replay would repeat a step's effect."""
    if not (journal.state.has_ended or journal.recorder.unrecorded):
        journal.state.missing_class = name


def _on_unstored(journal: StepJournal, record: StepRecord, attribute: str) -> NoReturn:
    """Discard a replayed failure, because the task uses an attribute that its record lacks."""
    if journal.state.is_closed:  # The function has ended, so there is no run to stop.
        raise AttributeError(f"the attribute {attribute!r} was not recorded with the exception")
    _discard(
        journal,
        record,
        f"the exception of step {record.name!r} cannot be replayed, because `{attribute}` is "
        "missing. If that is a class, import it or keep an alias under its old name; otherwise "
        "catch the exception inside the step and return what the task needs",
    )


# ---------------------------------------------------------------- new operations


async def _perform(
    journal: StepJournal, driver: StepDriver, operation: DurableOperation, perform: Perform
) -> Outcome:
    """Check that a new operation may begin, run it, and return its outcome in its turn."""
    if not (journal.attempt.keeps_failures or journal.recorder.step_count):
        await journal.recorder.require_steps(driver)
    _check_may_begin(journal)
    if journal.repair is not None:
        if journal.repair.is_survey:  # A divergence here is not the repair's doing.
            check_skipped(journal, f"reached the new step {operation.name!r}")
        journal.repair.halt(journal.calls.open)
    if not operation.note.is_loose:
        if journal.replay.unreached:
            check_skipped(journal, f"reached the new step {operation.name!r}")
        check_other_code(journal, operation)
    if journal.observer is not None:
        journal.observer(operation)
    if journal.feed.is_replaying and operation.outer is None:
        journal.feed.skip_records(journal.calls.open)
    if operation.seen_failures or journal.recorder.has_unsent:
        await record_seen_failures(journal, driver, operation)
    journal.calls.begin(operation)
    try:
        outcome = await perform(operation)
        own_error = None if isinstance(outcome, RecordedStep) else _invalid_step_in(outcome)
    except Exception as error:
        is_key_taken = isinstance(error, Conflict) and operation.note.children is not None
        outcome, own_error = error, None if is_key_taken else error
    operation.ended_at = time.monotonic()
    operation.is_running = False
    if isinstance(outcome, RecordedStep):
        operation.new_step = outcome
    else:
        journal.state.check_may_continue()  # The worker's interruption may have caused the failure.
        journal.state.halt_if_too_old(outcome)
        if own_error is not None:
            journal.state.reject(own_error)
        if driver.turns is not None:
            await asyncio.sleep(0)  # Leave a `throw`, which hides handlers; see `failures.py`.
    await wait_for_order(driver, operation, operation.position or journal.recorder.next_position())
    if not isinstance(outcome, RecordedStep):
        journal.failures.hold(operation, outcome, operation.note)
    journal.replay.note_received(operation.position, operation.note)
    journal.replay.finish_call(operation.name)
    return outcome


def check_other_code(journal: StepJournal, operation: DurableOperation) -> None:
    """Keep a new operation from repeating what another release has recorded or tried."""
    if journal.replay.older or journal.replay.tries:
        other_releases.check_tries(journal, f"reached the new step {operation.name!r}")
        other_releases.check_new(journal, operation)


def _invalid_step_in(error: BaseException) -> Exception | None:
    return next((leaf for leaf in leaves(error) if isinstance(leaf, InvalidStep)), None)


def _check_may_begin(journal: StepJournal) -> None:
    """A call that the function made before it returned still begins, unless it has failed."""
    journal.state.check_may_continue()
    if journal.state.has_failed:
        journal.state.check_is_open()


def check_skipped(journal: StepJournal, event: str) -> None:
    """Report the records that the replay has passed without calling their operations."""
    if names := journal.replay.take_skipped():
        shown = ", ".join(map(repr, names[:_SKIPPED_SHOWN_MAX]))
        more = len(names) - _SKIPPED_SHOWN_MAX
        shown += f" and {more} more" if more > 0 else ""
        journal.state.diverge(f"the task {event} without calling the recorded {shown}")


async def record_seen_failures(
    journal: StepJournal, driver: StepDriver, operation: DurableOperation
) -> None:
    """Record the failures that the task has seen, before a new operation can act on them."""
    held = journal.failures.held_before(operation)
    if all(failure.stored.name == operation.name for failure in held):
        held = []  # The operation's own failures are recorded with its value.
    if await journal.recorder.record_failures(driver, held):
        _check_may_begin(journal)  # The run may have stopped during the request.


def _hold_interruption(
    journal: StepJournal, operation: DurableOperation, error: BaseException
) -> None:
    """Stop the run if an interrupted operation requires it, or else hold the error as a failure."""
    if journal.attempt.is_unwanted:
        journal.state.request_stop(Stop("the worker has stopped the attempt", is_abandoned=True))
    if operation.wait is not None and operation.new_step is not None:
        journal.state.request_stop(Stop("a wait was interrupted after it had taken a signal"))
    cause = journal.state.fatal or (journal.state.stop and journal.state.stop.error)
    # Only the steps of a strict (`@app.durable`) task have a digest of their function.
    is_started_strict_step = operation.began_at and operation.note.function
    if cause and is_started_strict_step and operation.new_step is None:
        # The step may have had an effect, so a later `run.patched` must not replace it.
        journal.recorder.add_try(operation, f"interrupted by {type(cause).__qualname__}")
    if journal.state.has_ended or any(isinstance(leaf, Suspended) for leaf in leaves(error)):
        return
    _hold_as_failure(journal, operation, error)


def _hold_as_failure(
    journal: StepJournal, operation: DurableOperation, error: BaseException
) -> None:
    """Keep a cancellation or a time limit as a failure to record, because the task may catch it."""
    task, record, note = operation.task, operation.record, operation.note
    is_cancelled = (
        isinstance(error, asyncio.CancelledError)
        and not isinstance(error, TimeLimitExceeded)
        and task is not None
        and task.cancelling() > 0
    )
    if record is None or record.is_cancellation:  # Any other record is left for the next call.
        journal.replay.finish_call(operation.name)
    if operation.new_step is not None:  # Its value was recorded before the interruption.
        journal.replay.keep_for_next_call(operation.new_step)
    if is_cancelled and record is not None and record.is_cancellation:
        journal.failures.note_replayed(operation, error)
        return  # This repeats a recorded cancellation, so there is nothing new to record.
    if is_cancelled:  # A replay needs to know when to expect the cancellation.
        turns = journal.async_driver().turns
        assert turns is not None
        after = turns.moment  # The highest position received, and the event-loop iteration.
        note = structs.replace(note, cancelled_ms=journal.attempt.elapsed_ms, cancelled_after=after)
    operation.position = journal.recorder.next_position()
    journal.failures.hold(operation, error, note)


def unwrap(outcome: T | BaseException) -> T:
    """Return a value, or raise an exception with the context in which it was first raised."""
    if not isinstance(outcome, BaseException):
        return outcome
    context = outcome.__context__
    try:
        raise outcome
    finally:
        set_context(outcome, context or outcome.__context__)


class Boundary(Struct):
    """Surrounds each call of an operation, and separates raftq's own errors from its outcomes.

    A handler may act on an *outcome*, because every replay repeats it: the exception of a step's
    function, a child's invalid arguments or taken unique key, a timeout, a failed child or a
    malformed signal. Any other error, such as a limit, does not show whether the step has had its
    effect.
    """

    _journal: StepJournal

    def __enter__(self) -> None:
        pass

    def __exit__(self, _kind: object, error: BaseException | None, _traceback: object) -> None:
        if error is None:
            return
        if isinstance(error, RaftqError) and not self._is_outcome(error):
            self._journal.state.reject(error)
        if self._journal.state.has_ended:
            task = asyncio.current_task() if running_loop() else None
            if task is None or task is self._journal.attempt.caller:
                self._journal.state.has_unwound_caller = True
            else:  # Otherwise asyncio logs that nothing has retrieved the exception.
                task.add_done_callback(lambda task: task.cancelled() or task.exception())

    def _is_outcome(self, error: RaftqError) -> bool:
        """Return whether every replay raises this error too, so that a handler may act on it.

        A step's failure may be raftq's own error, but `_perform` has then called `state.reject`.
        """
        return (
            isinstance(error, WaitTimeout | TaskFailed | InvalidArguments)
            or error in self._journal.signals.raised.values()  # A signal was malformed.
            or any(failure.error is error for failure in reversed(self._journal.failures.received))
        )
