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

_OTHER_STEPS_MAX: Final = 10
"""A large cancelled TaskGroup must not use up the task's limit of failures."""
_WAIT_ERRORS: Final = {StepKind.TIMEOUT: WaitTimeout, StepKind.TASKS: TaskFailed}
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
        """Decide what happens to the failures that have escaped as an exception."""
        received, is_strict = self._failures.received, self._attempt.is_strict
        return verdicts.decide(error, received, self._contexts, is_strict=is_strict)

    def recorded_failures_of_subtasks(self) -> list[StepFailure]:
        """Return the recorded failures that have ended an asyncio task which the task started."""
        search = CauseSearch(self._failures.received, self._contexts)
        return search.recorded_causes_of_failed_subtasks()

    def withdraw_failures(self, verdict: Verdict) -> None:
        """Queue the steps that the next attempt runs again as "started, but without an outcome".

        These are the steps whose failures the verdict withdraws. An `@app.durable` adds the other
        steps that have no recorded outcome, such as those that a TaskGroup has cancelled.
        """
        for stored, has_dependents in verdict.withdrawals():
            self._outbox.withdraw(stored, has_dependents=has_dependents)
        if self._attempt.is_strict:
            withdrawn_names = {stored.name for stored, _ in verdict.withdrawals()}
            self._record_other_steps_as_started(except_names=withdrawn_names)

    def _record_other_steps_as_started(self, except_names: set[str]) -> None:
        """Record the start of each step whose failure is only in memory, and would now be lost.

        For example, "pay" failed in a TaskGroup, which cancelled "ship". That step may have had an
        effect, so `run.patched` must not later choose a branch without it.
        """
        latest_failure_by_step = {
            failure.stored.name: failure.stored
            for failure in self._failures.held()
            if _must_replay_call_again(failure) and failure.stored.name not in except_names
        }
        for stored in list(latest_failure_by_step.values())[-_OTHER_STEPS_MAX:]:
            self._outbox.record_as_started(stored)

    def record_step_that_raised(self, fatal_error: Exception) -> None:
        """If a step has failed with the run's fatal error, record that for operators to see."""
        for failure in self._failures.held():
            if failure.error is fatal_error:
                self._outbox.record_as_started(failure.stored)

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
        if name := verdict.first_step_name(Decision.RERUN_ONLY_HANDLER):
            return (
                f"A retry repeats the handler of step {name!r}, but not the step. To end the task "
                "at once, raise the handler's error `from` the step's."
            )
        if name := self._name_of_collected_failure(verdict):
            return (
                f"A retry does not repeat the failed step {name!r}, because other steps followed "
                "it."
            )
        return None

    def _name_of_collected_failure(self, verdict: Verdict) -> str | None:
        """Return a step that stays failed in a strict task, although its error has not escaped.

        For example, `gather(…, return_exceptions=True)` collected the failure of "pay", and the
        task then raised an error of its own. The user may expect the retry to run "pay" again.
        """
        has_step_failure_escaped = bool(verdict.decisions)
        if has_step_failure_escaped or not self._attempt.is_strict:
            return None
        failures = self.recorded_failures_of_subtasks()
        return failures[0].stored.name if failures else None

    def _repair_advice(self) -> str:
        """Return how an operator can run a recorded failure's step again, or why that cannot be."""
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
        """Return a failed step inside another step that has no record, if there is one.

        For example, the step "checkout" called "pay", whose failure is recorded, and then failed
        itself. The dry runs of `raftq task repair` stop before "checkout" begins, so they never
        reach "pay".
        """
        unrecorded_steps = {failure.operation for failure in self._failures.held()}
        for failure in self._failures.received:
            if failure.is_recorded and failure.operation.enclosing_step in unrecorded_steps:
                return failure.stored.name
        return None


def _must_replay_call_again(failure: StepFailure) -> bool:
    """Return whether a failed step may have had an effect, so that no replay may leave it out."""
    may_have_had_effect = failure.note.is_strict_step and failure.operation.has_started
    # A replay may always skip a call from inside another step, or from another thread.
    return may_have_had_effect and not failure.note.is_nested_or_threaded


def name_of_escaped_wait(last_step: RecordedStep | None, error: BaseException) -> str | None:
    """Return the name of the task's last operation, if it is a wait whose error ended the attempt.

    That error is `WaitTimeout` after a timeout, or `TaskFailed` after a join.
    """
    if last_step is None or (error_class := _WAIT_ERRORS.get(last_step.kind)) is None:
        return None
    return last_step.name if any(isinstance(leaf, error_class) for leaf in leaves(error)) else None
