"""Applies the verdict on the failures that have ended an attempt, and explains it in the error."""

from typing import Final

from raftq.app.durable.failures import verdict as verdicts
from raftq.app.durable.failures.causes import CauseSearch
from raftq.app.durable.failures.contexts import ExceptionContexts
from raftq.app.durable.failures.received import Failures, StepFailure
from raftq.app.durable.failures.verdict import Decision, Verdict
from raftq.app.durable.recording.outbox import RecordOutbox
from raftq.app.durable.run.attempt import DurableAttempt
from raftq.app.errors import TaskFailed, WaitTimeout
from raftq.app.errors.frozen import add_note
from raftq.app.errors.groups import leaves
from raftq.protocol.steps import RecordedStep, StepKind

_STARTED_STEPS_MAX: Final = 10
"""A large cancelled TaskGroup must not use up the task's limit of failures."""
_ERROR_CLASS_BY_WAIT_KIND: Final = {StepKind.TIMEOUT: WaitTimeout, StepKind.TASKS: TaskFailed}
_RETRY_ADVICE: Final = (
    "the retry runs the failed step again, although the task has run other steps since it failed; "
    "if those undo anything, the task is a saga, and a saga needs @app.durable"
)


class Escapes:
    """Handles the step failures that have *escaped*, which means that they have ended the attempt.

    A `Verdict` decides for each one whether it stays recorded, so that the retry raises it again,
    or is *withdrawn*, so that the retry runs its step again.
    """

    def __init__(
        self,
        attempt: DurableAttempt,
        failures: Failures,
        contexts: ExceptionContexts,
        outbox: RecordOutbox,
    ) -> None:
        self._attempt: Final = attempt
        self._failures: Final = failures
        self._contexts: Final = contexts
        self._outbox: Final = outbox

    def verdict_of(self, error: BaseException) -> Verdict:
        """Decide which failed steps run again, after `error` has ended the attempt."""
        received, is_strict = self._failures.received, self._attempt.is_strict
        return verdicts.decide(error, received, self._contexts, is_strict=is_strict)

    def recorded_failures_of_subtasks(self) -> list[StepFailure]:
        """Return the recorded step failures that have ended a subtask."""
        search = CauseSearch(self._failures.received, self._contexts)
        return search.recorded_causes_of_failed_subtasks()

    def withdraw_failures(self, verdict: Verdict) -> None:
        """Withdraw the failures that the verdict names, so that their steps run again."""
        for failure, may_have_been_handled in verdict.withdrawals():
            self._outbox.withdraw(failure, has_dependents=may_have_been_handled)

    def record_start_of_unrecorded_steps(self, verdict: Verdict) -> None:
        """Record the start of the steps whose failures are only in memory when the attempt fails.

        For example, "pay" failed in a TaskGroup, which cancelled "ship". "ship" may have had an
        effect, so `run.patched` must not later choose a branch without it.
        """
        # Withdrawing a failure already records that its step has started.
        withdrawn_names = {withdrawn.name for withdrawn, _ in verdict.withdrawals()}
        latest_failure_by_step = {
            failure.stored.name: failure.stored
            for failure in self._failures.held()
            if _is_started_top_level_durable_step(failure)
            and failure.stored.name not in withdrawn_names
        }
        # The cluster limits a task's failures, so only the last few of a large group are recorded.
        for stored in list(latest_failure_by_step.values())[-_STARTED_STEPS_MAX:]:
            self._outbox.record_as_started(stored)

    def record_step_that_raised(self, fatal_error: Exception) -> None:
        """If a step has failed with the run's fatal error, record that for operators to see."""
        for failure in self._failures.held():
            if failure.error is fatal_error:
                self._outbox.record_as_started(failure.stored)  # No replay may raise a fatal error.

    def warn_if_handled_step_runs_again(self, verdict: Verdict) -> None:
        """Warn if the retry runs a step again, although the task has acted on its failure.

        For example, "pay" failed, and an `@app.task` ran "refund" and raised the error again.
        """
        if name := verdict.first_step_name(Decision.RERUN_STEP_WITH_WARNING):
            self._attempt.warn("handled_failure_retried", step=name, advice=_RETRY_ADVICE)

    def explain_if_step_stays_failed(self, verdict: Verdict, error: BaseException) -> None:
        """If no retry runs a failed step again, add the reason and the remedy to the traceback."""
        if reason := self._why_step_stays_failed(verdict):
            text = (
                f"{reason} {self._repair_advice()} To keep an outage from ending a task, give the "
                "step its own retries: run.options(max_attempts=5)."
            )
            if text not in getattr(error, "__notes__", ()):
                add_note(error, text)

    def _why_step_stays_failed(self, verdict: Verdict) -> str | None:
        """Return a sentence about a failed step that no retry runs again, if there is one."""
        if name := verdict.first_step_name(Decision.END_TASK):
            return f"The task is not retried, because other steps followed the failure of {name!r}."
        if name := verdict.first_step_name(Decision.RETRY_KEEPING_STEP_FAILED):
            return (
                f"A retry repeats the handler of step {name!r}, but not the step. To end the task "
                "at once, raise the handler's error `from` the step's."
            )
        if self._attempt.is_strict and (name := self._name_of_failed_step_in_subtask(verdict)):
            return (
                f"A retry does not repeat the failed step {name!r}, because other steps followed "
                "it."
            )
        return None

    def _name_of_failed_step_in_subtask(self, verdict: Verdict) -> str | None:
        """Return the first failed step that has ended a subtask, unless a step ended the attempt.

        For example, `gather(…, return_exceptions=True)` returned the failure of "pay", and the task
        then raised an error of its own. The user may expect the retry to run "pay" again.
        """
        has_step_ended_attempt = len(verdict.decisions) > 0
        if has_step_ended_attempt:
            return None
        failures = self.recorded_failures_of_subtasks()
        return failures[0].stored.name if failures else None

    def _repair_advice(self) -> str:
        """Return how an operator can run a failed step again, or why that is impossible."""
        task_id = self._attempt.task_id
        if (name := self._name_of_unrepairable_step()) is not None:
            return (
                f"The step {name!r} is inside another step, and cannot be repaired: "
                f"`raftq task show {task_id}` lists the work that is done, so do only the rest in "
                "a new task."
            )
        condition = "" if self._attempt.is_strict else " and declared with @app.durable"
        return (
            f"Once the task is dead{condition}, `raftq task repair {task_id}` runs only its failed "
            "steps again. It lists the later steps first: do not confirm if one has undone or "
            "replaced the failed work."
        )

    def _name_of_unrepairable_step(self) -> str | None:
        """Return the name of a failed nested step that `raftq task repair` cannot reach, if any.

        For example, the step "checkout" called the step "pay". The failure of "pay" is recorded,
        but the later failure of "checkout" is not. A repair's dry runs stop before any step that
        has no record, so they never enter "checkout".
        """
        steps_with_unrecorded_failure = {failure.operation for failure in self._failures.held()}
        for failure in self._failures.received:
            enclosing_step = failure.operation.enclosing_step
            if failure.is_recorded and enclosing_step in steps_with_unrecorded_failure:
                return failure.stored.name
        return None


def _is_started_top_level_durable_step(failure: StepFailure) -> bool:
    """Return whether a failure is from a top-level step of an `@app.durable` that has started."""
    if failure.note.is_nested_or_threaded:
        return False  # A replay may skip a call from inside another step, or from another thread.
    return failure.note.is_step_of_durable_task and failure.operation.has_started


def name_of_escaped_wait(last_record: RecordedStep | None, error: BaseException) -> str | None:
    """Return the name of the task's last operation, if it is a wait whose error ended the attempt.

    Args:
        last_record: The record of the operation that returned last, if there is one.
        error: The exception that has ended the attempt.
    """
    if last_record is None or last_record.kind not in _ERROR_CLASS_BY_WAIT_KIND:
        return None
    # A wait raises `WaitTimeout` after a timeout, and `TaskFailed` after a join.
    error_class = _ERROR_CLASS_BY_WAIT_KIND[last_record.kind]
    has_escaped = any(isinstance(leaf, error_class) for leaf in leaves(error))
    return last_record.name if has_escaped else None
