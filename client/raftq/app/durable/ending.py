"""What happens to the journal when the function of a durable task returns or raises."""

import asyncio
from contextlib import suppress
from typing import Final

from raftq.app.durable import escapes, rules
from raftq.app.durable.drivers import StepDriver
from raftq.app.durable.journal import DurableRun, StepJournal, Stop, stop_for_upgrade
from raftq.app.durable.notes import Note
from raftq.app.durable.operation import DurableOperation
from raftq.app.durable.turns import POLL_SECONDS, Turn
from raftq.app.errors import CancelRequested, InvalidStep, Suspended
from raftq.app.errors.groups import leaves
from raftq.protocol.commands import CancelledItem, SuspendItem
from raftq.protocol.errors import RaftqError

_RETRY_ADVICE: Final = (
    "the retry runs the failed step again, although the task has run other steps since it failed; "
    "if those undo anything, declare the task with @app.durable, or raise DoNotRetry after them"
)


async def end_run(run: DurableRun, error: BaseException | None) -> bool:
    """Close the journal, and return whether its stop replaces the function's own outcome.

    This is called inside the hooks' contexts, so that they see a suspension as a normal exit.

    Raises:
        InvalidStep: A strict task has diverged, even if it has caught that error.
    """
    journal = run._journal
    assert journal is not None
    driver = journal.callers_driver()
    try:
        if error is None and not journal.has_ended and journal.replay.unreached:
            await _check_nothing_is_skipped(journal, driver)
        if journal.feed is not None and error is None and not journal.has_ended:
            journal.skip_records()
        await _close(journal, driver, error)
        if journal.is_cancel_requested and _is_cancel_request(error) and journal.fatal is None:
            journal.stop = journal.stop or Stop("the task is cancelled", CancelledItem(run.token))
        if error is not None and journal.fatal is None:
            journal.stop = journal.stop or stop_for_upgrade(error)
        if not (journal.is_unwanted or (journal.stop and journal.stop.is_abandoned)):
            await _record_escapes(run, journal, driver, error)
    except Suspended:
        pass  # The lease was lost meanwhile.
    finally:
        journal.close()
        run.has_new_steps = journal.has_new_steps
    if journal.stop is not None:
        if journal.stop.error is not None and not _is_interrupt(error):
            raise journal.stop.error
        return _absorbs(journal, error)
    if journal.fatal is not None and journal.fatal is not error:
        raise journal.fatal
    return False


async def _check_nothing_is_skipped(journal: StepJournal, driver: StepDriver) -> None:
    journal.check_may_continue()
    if journal.is_strict and driver.turns is not None:
        # Coroutines that the function has left behind may not have reached their records yet.
        end = DurableOperation("", Note(), journal.token, None, None, [], 0)
        driver.turns.enter(end)
        try:
            await driver.wait(end, Turn.BEGIN)
        finally:
            driver.turns.leave(end)
    with suppress(InvalidStep):  # It is in `journal.fatal`.
        rules.check_skipped(journal, "returned")


async def _close(journal: StepJournal, driver: StepDriver, error: BaseException | None) -> None:
    """Reject new calls, and let running steps be recorded, such as the siblings of a failed one."""
    journal.close()
    journal.has_failed = error is not None
    if driver.turns is None:
        return
    driver.turns.release_all()
    if _is_interrupt(error) or (journal.stop is not None and journal.stop.is_abandoned):
        return
    if journal.open_operations:
        await asyncio.sleep(0)  # That is enough for the operations that were only waiting.
    while journal.open_operations:
        await asyncio.sleep(POLL_SECONDS)


async def _record_escapes(
    run: DurableRun, journal: StepJournal, driver: StepDriver, error: BaseException | None
) -> None:
    """Record which failed steps run again, and note whether the task is dead."""
    wait = None
    if journal.stop is None and journal.fatal is None:
        if error is None:
            return
        verdict = verdict_of(journal, error)
        run._is_final = verdict.is_final or (journal.is_strict and journal.has_stepped_after_limit)
        _explain(journal, verdict, error)
        for stored, has_dependents in verdict.forgotten_records():
            journal.forget(stored, has_dependents=has_dependents)
        wait = escapes.escaped_wait(journal.last_step, error)
    try:
        await journal.record_failures(driver, [], wait)
    except RaftqError as rejection:  # It must not hide the task's own error.
        journal.warn("failure_not_recorded", error=str(rejection))


def verdict_of(journal: StepJournal, error: BaseException) -> escapes.Verdict:
    journal.failures.contexts.restore()
    return escapes.decide(journal.failures.received, error, journal.is_strict)


def _explain(journal: StepJournal, verdict: escapes.Verdict, error: BaseException) -> None:
    if verdict.handled:
        name = verdict.handled[0].stored.name
        journal.warn("handled_failure_retried", step=name, advice=_RETRY_ADVICE)
    if verdict.settled:
        name = verdict.settled[0].stored.name
        text = (
            f"The task is not retried, because it has gone on after step {name!r} failed. To run "
            "that step again, retry the task with --from-step, from that step or an earlier one."
        )
        if text not in getattr(error, "__notes__", ()):
            error.add_note(text)


def _absorbs(journal: StepJournal, error: BaseException | None) -> bool:
    """Return whether the stop is the outcome of a function that raised `error`, or returned."""
    assert journal.stop is not None
    if _is_interrupt(error):
        return False
    is_suspended = error is not None and all(isinstance(leaf, Suspended) for leaf in leaves(error))
    if isinstance(journal.stop.suspension, SuspendItem) and not is_suspended:
        journal.warn(
            "suspension_swallowed",
            step=journal.stop.suspension.name,
            ended_with="a result" if error is None else type(error).__qualname__,
            advice="let raftq.Suspended propagate; the task is suspended anyway",
        )
    return True


def _is_cancel_request(error: BaseException | None) -> bool:
    return error is not None and all(isinstance(leaf, CancelRequested) for leaf in leaves(error))


def _is_interrupt(error: BaseException | None) -> bool:
    """Return whether the worker or the user stopped the function, for example at its time limit."""
    return error is not None and not all(
        isinstance(leaf, Exception | Suspended | CancelRequested) for leaf in leaves(error)
    )
