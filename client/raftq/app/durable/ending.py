"""What happens to the journal when the function of a durable task returns or raises.

That includes `run.again`, after which the task starts a new round with other arguments.
A *stop* ends a run without finishing the function, for example to suspend the task. A failure
*escapes* if it ends the attempt, and is *forgotten* so that its step runs again. A *strict* task
(`@app.durable`) must repeat all of its recorded calls.
"""

import asyncio
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from raftq.app.durable import failures, missing_classes, other_releases, rules
from raftq.app.durable.drivers import StepDriver
from raftq.app.durable.failures import FailureState, Verdict
from raftq.app.durable.journal import DurableRun, StepJournal
from raftq.app.durable.notes import Note
from raftq.app.durable.operation import DurableOperation
from raftq.app.durable.repair import Repair
from raftq.app.durable.state import Stop, stop_for_upgrade
from raftq.app.durable.turns import POLL_SECONDS, Turn
from raftq.app.errors import CancelRequested, InvalidStep, Suspended
from raftq.app.errors.frozen import add_note
from raftq.app.errors.groups import leaves
from raftq.app.tasks.arguments import CallArguments
from raftq.app.tasks.drafts import in_parts
from raftq.app.tasks.stored_arguments import keep_unknown_fields
from raftq.app.tasks.task import Invocation
from raftq.protocol.commands import AgainItem, CancelledItem, SuspendItem
from raftq.protocol.errors import RaftqError
from raftq.protocol.versions import Since

_OTHER_TRIES_MAX: Final = 10
"""A large cancelled TaskGroup must not use up the task's limit of failures."""
_RETRY_ADVICE: Final = (
    "the retry runs the failed step again, although the task has run other steps since it failed; "
    "if those undo anything, the task is a saga, and a saga needs @app.durable"
)


async def end_run(run: DurableRun, error: BaseException | None) -> bool:
    """Close the journal, and return whether a stop, such as a suspension, replaces the outcome.

    `error` is what the function raised, if anything. A stop takes precedence over `state.fatal`,
    and both over the function's outcome. But a stop never hides an interrupt, such as a time limit.
    This is called inside the hooks' contexts, so that they see a suspension as a normal exit.

    Raises:
        Exception: The stop's own error, such as a codec's failure, or else `state.fatal`: an error
            of raftq's own that a strict task has received, even if it has caught it.
    """
    journal = run._journal
    assert journal is not None
    state, driver = journal.state, journal.callers_driver()
    repair = journal.repair
    try:
        if repair is not None:
            error = repair.without_own_cancellation(error)
        elif error is None:
            await _check_return(journal, driver)
        await _close(journal, driver, error)
        if repair is None:
            _stop_instead_of_failing(journal, error)
        else:
            await _end_dry_run(journal, repair, error)
        if journal.replay.late_names:  # Steps were inserted where a lower version had passed.
            has_returned = error is None and state.stop is None
            other_releases.warn_if_replaced(journal, has_returned=has_returned)
        # Abandoned without an error, as after a lost lease: like a crash, it sends nothing more.
        is_cut_off = state.stop and state.stop.is_abandoned and state.stop.error is None
        if not (journal.attempt.is_unwanted or is_cut_off):
            await _record_escapes(run, journal, driver, error)
    except Suspended:
        pass  # The lease was lost meanwhile.
    finally:
        state.close()
        run.has_new_steps = journal.recorder.has_new_steps
    if state.stop is not None:
        if _is_interrupt(error):
            return False
        if state.stop.error is not None:
            raise state.stop.error
        _warn_if_swallowed(journal, state.stop, error)
        return True
    if state.fatal is not None and state.fatal is not error:
        raise state.fatal from state.fatal.__cause__
    return False


async def _end_dry_run(journal: StepJournal, repair: Repair, error: BaseException | None) -> None:
    """Requeue the task for the next stage of its repair, or let it die again."""
    state = journal.state
    if journal.attempt.is_unwanted:
        state.abandon("the worker has stopped the attempt")
    if journal.attempt.is_past_limit and state.stop is None:
        repair.reject("its replay has reached the task's timeout")
        return
    if _is_interrupt(error) or not repair.is_conclusive:
        _stop_instead_of_failing(journal, error)
        if state.stop is None:
            repair.close_request()
        return
    state.lost_order = None  # A dry run acts on no order.
    if repair.is_survey:
        escaped = [] if error is None else verdict_of(journal, error).staying()
        repair.finish_survey(escaped, failures.ending_branches(journal.failures))
    else:
        repair.finish_check(journal.replay)
    # If the cluster rejects the progress, the attempt must fail, or this run would repeat forever.
    await journal.recorder.record_failures(journal.callers_driver(), [])


def _stop_instead_of_failing(journal: StepJournal, error: BaseException | None) -> None:
    """Request a stop if the task needs another replay or newer nodes, or has been cancelled."""
    state = journal.state
    if journal.attempt.is_strict and state.stop is None and not _is_interrupt(error):
        missing_classes.note_stand_in(journal, error)
        if not missing_classes.missing_since(journal):  # Otherwise no patch explains it.
            other_releases.stop_if_unreproduced(journal, error)
        missing_classes.stop_if_missing(journal)
    if error is not None and state.fatal is None:
        if state.has_cancel_request and _is_cancel_request(error):
            state.request_stop(Stop("the task is cancelled", CancelledItem(journal.attempt.token)))
        elif stop := stop_for_upgrade(error):
            state.request_stop(stop)


async def _check_return(journal: StepJournal, driver: StepDriver) -> None:
    """End the replay of a function that has returned. Each check may stop the run."""
    if journal.replay.unreached and not journal.state.has_ended:
        await _check_nothing_is_skipped(journal, driver)
    if journal.replay.tries and not journal.state.has_ended:
        with suppress(InvalidStep, Suspended):  # Both are also kept in `journal.state`.
            other_releases.check_tries(journal, "returned")
    if journal.feed.writer is not None and not journal.state.has_ended:
        journal.feed.skip_records(journal.calls.open)  # Emit the items that the replay held back.


async def _check_nothing_is_skipped(journal: StepJournal, driver: StepDriver) -> None:
    """Report a divergence if the function has returned without repeating a recorded call."""
    journal.state.check_may_continue()
    if journal.attempt.is_strict and driver.turns is not None:
        # Coroutines that the function has left behind may not have reached their records yet.
        # A placeholder operation waits for them, because it can begin only after the replay.
        placeholder = DurableOperation(
            "", Note(), journal.attempt.token, outer=None, record=None, tries=[], seen_failures=0
        )
        driver.turns.enter(placeholder)
        try:
            if not driver.turns.try_begin():
                await driver.turns.wait(placeholder, Turn.BEGIN)
        finally:
            driver.turns.leave(placeholder)
    with suppress(InvalidStep):  # It is in `journal.state.fatal`.
        rules.check_skipped(journal, "returned")


async def _close(journal: StepJournal, driver: StepDriver, error: BaseException | None) -> None:
    """Reject new calls, and let running steps be recorded, such as the siblings of a failed one."""
    journal.state.close(has_failed=error is not None)
    if driver.turns is None:
        return
    driver.turns.release_all()
    if _is_interrupt(error) or (journal.state.stop is not None and journal.state.stop.is_abandoned):
        return
    if journal.calls.open:
        await asyncio.sleep(0)  # That is enough for the operations that were only waiting.
    while journal.calls.open:
        await asyncio.sleep(POLL_SECONDS)


async def _record_escapes(
    run: DurableRun, journal: StepJournal, driver: StepDriver, error: BaseException | None
) -> None:
    """Decide which failed steps run again after `error`, and send that with any unsent records."""
    escaped_wait = None  # The wait whose error ends the attempt. A manual retry restarts it.
    if journal.state.stop is not None or journal.state.fatal is not None:  # It replaces `error`.
        for failure in journal.failures.held():
            if failure.error is journal.state.fatal:  # Store it, so operators see the step.
                journal.recorder.forget(failure.stored, has_dependents=False)
    elif error is None:
        return  # The task has succeeded.
    else:
        verdict = verdict_of(journal, error)
        has_handled_time_limit = journal.attempt.is_strict and journal.state.has_stepped_after_limit
        run._is_final = verdict.is_final or has_handled_time_limit  # If so, it is not retried.
        _explain_retry_decision(journal, verdict, error)
        for stored, has_dependents in verdict.forgotten_records():
            journal.recorder.forget(stored, has_dependents=has_dependents)
        if journal.attempt.is_strict:
            _record_other_tries(journal, verdict)
        escaped_wait = failures.escaped_wait(journal.calls.last_step, error)
        journal.signals.advise_and_mark_escaped(
            journal.calls.last_step, journal.state.restart_advice
        )
    try:
        await journal.recorder.record_failures(driver, [], escaped_wait)
    except RaftqError as rejection:  # It must not hide the task's own error.
        journal.attempt.warn("failure_not_recorded", error=str(rejection))


def _record_other_tries(journal: StepJournal, verdict: Verdict) -> None:
    """Record that the latest cancelled or caught steps were tried, although they did not escape.

    They may have had an effect, so `run.patched` must not choose a branch that replaces them. Only
    steps that have begun, and that every replay must call, are included.
    """
    recorded = {stored.name for stored, _ in verdict.forgotten_records()}
    tried = {
        failure.stored.name: failure.stored
        for failure in journal.failures.held()
        if failure.operation.began_at and failure.note.function and not failure.note.is_loose
        if failure.stored.name not in recorded
    }
    for stored in list(tried.values())[-_OTHER_TRIES_MAX:]:
        journal.recorder.forget(stored, has_dependents=False)


def verdict_of(journal: StepJournal, error: BaseException) -> Verdict:
    return failures.decide(journal.failures, error, journal.attempt.is_strict)


def _explain_retry_decision(journal: StepJournal, verdict: Verdict, error: BaseException) -> None:
    """If the task continued after a step failed, warn of the retry or explain why there is none."""
    if name := verdict.first_step(FailureState.HANDLED):
        journal.attempt.warn("handled_failure_retried", step=name, advice=_RETRY_ADVICE)
    if name := verdict.first_step(FailureState.SETTLED):
        text = f"The task is not retried, because other steps followed the failure of {name!r}."
    elif name := verdict.first_step(FailureState.KEPT):
        text = (
            f"A retry repeats the handler of step {name!r}, but not the step. To end the task at "
            "once, raise the handler's error `from` the step's."
        )
    elif not verdict.states and (name := _collected_failure(journal)):
        text = f"A retry does not repeat the failed step {name!r}, because other steps followed it."
    else:
        return
    text += (
        f" {_repair_advice(journal)} To keep an outage from ending a task, give the step its "
        "own retries: run.options(max_attempts=5)."
    )
    if text not in getattr(error, "__notes__", ()):
        add_note(error, text)


def _repair_advice(journal: StepJournal) -> str:
    task_id, unrecorded = journal.attempt.task_id, {x.operation for x in journal.failures.held()}
    for failure in journal.failures.received:
        # Every retry calls the outer step and replays this failure, and no dry run reaches it.
        if failure.state is FailureState.RECORDED and failure.operation.outer in unrecorded:
            return (
                f"The step {failure.stored.name!r} is inside another step, and cannot be repaired: "
                f"`raftq task show {task_id}` lists the work that is done, so do only the rest in "
                "a new task."
            )
    condition = "" if journal.attempt.is_strict else " and declared with @app.durable"
    return (
        f"Once the task is dead{condition}, `raftq task repair {task_id}` runs only its failed "
        "steps again. It lists the later steps first: do not confirm if one has undone or replaced "
        "the failed work."
    )


def _collected_failure(journal: StepJournal) -> str | None:
    """Return a concurrent step whose recorded failure the task may report with its own error."""
    collected = failures.ending_branches(journal.failures) if journal.attempt.is_strict else []
    return collected[0].stored.name if collected else None


def _warn_if_swallowed(journal: StepJournal, stop: Stop, error: BaseException | None) -> None:
    """Warn if the function caught `Suspended`, and then returned or raised something else."""
    if journal.state.is_left_to_newer_code:
        return  # This stop was requested after the function ended, so nothing swallowed it.
    is_suspended = error is not None and all(isinstance(leaf, Suspended) for leaf in leaves(error))
    is_swallowed = journal.state.has_unwound_caller and not is_suspended
    if isinstance(stop.suspension, SuspendItem) and is_swallowed:
        journal.attempt.warn(
            "suspension_swallowed",
            step=stop.suspension.name,
            ended_with="a result" if error is None else type(error).__qualname__,
            advice="let raftq.Suspended propagate; the task is suspended anyway",
        )


def _is_cancel_request(error: BaseException) -> bool:
    return all(isinstance(leaf, CancelRequested) for leaf in leaves(error))


def _is_interrupt(error: BaseException | None) -> bool:
    """Return whether the worker or the user stopped the function, for example at its time limit."""
    return error is not None and not all(
        isinstance(leaf, Exception | Suspended | CancelRequested) for leaf in leaves(error)
    )


@dataclass(frozen=True, slots=True, repr=False)
class NextRound:
    """What `run.again` returns, for the task's function to return."""

    args: tuple[object, ...]
    kwargs: Mapping[str, object]


def again(
    journal: StepJournal, args: tuple[object, ...], kwargs: Mapping[str, object]
) -> NextRound:
    """Implement `run.again`: return the value that the task returns to start a new round."""
    if (step := journal.attempt.current_step) is not None:
        raise InvalidStep(
            f"run.again cannot be used inside step {step.name!r}; return it from the task itself"
        )
    journal.state.require_nodes_since(Since.ROUNDS, "run.again")
    journal.state.has_called_again = True
    return NextRound(args, kwargs)


def start_round(run: DurableRun, invocation: Invocation, result: object) -> None:
    """Stop a run whose function has called `again` and then returned `result`.

    Raises:
        InvalidStep: The function has dropped the call.
        InvalidArguments: The arguments do not match the function.
    """
    journal = run._journal
    assert journal is not None
    if journal.state.stop is not None:
        return
    if not isinstance(result, NextRound):
        raise InvalidStep(
            "the task called run.again but returned something else; write `return run.again(…)`"
        )
    payload = invocation.task._payload(
        result.args,
        result.kwargs,
        invocation.headers,
        invocation.own_timeout_ms,
        has_backoff=invocation.has_backoff,
        inherited_secrets=invocation.secret_places,
    )
    payload = keep_unknown_fields(invocation, CallArguments(result.args, result.kwargs), payload)
    item = AgainItem(run.token, payload, in_parts(run.follow_ups))
    journal.state.request_stop(Stop("the task starts a new round", item))
