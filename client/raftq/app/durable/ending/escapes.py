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
from raftq.protocol.steps import FailedStep, RecordedStep, StepKind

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
        """Return the recorded failures that have ended one of the run's asyncio tasks."""
        search = CauseSearch(self._failures.received, self._contexts)
        return search.recorded_causes_of_failed_subtasks()

    # ------------------------------------------------------------ the records

    def withdraw(self, verdict: Verdict) -> None:
        """Queue the steps that the next attempt runs again as "started, but without an outcome".

        These are the steps whose failures the verdict withdraws. An `@app.durable` adds the other
        steps that have no recorded outcome, such as those that a TaskGroup has cancelled.
        """
        for stored, has_dependents in verdict.withdrawals():
            self._outbox.withdraw(stored, has_dependents=has_dependents)
        if self._attempt.is_strict:
            self._record_other_unfinished_steps(verdict)

    def _record_other_unfinished_steps(self, verdict: Verdict) -> None:
        """Record that steps have started whose own failures did not end the attempt.

        For example, "pay" failed in a TaskGroup, which cancelled "ship". That step may have had an
        effect, so `run.patched` must not later choose a branch without it.
        """
        withdrawn_names = {stored.name for stored, _ in verdict.withdrawals()}
        latest_by_step: dict[str, FailedStep] = {}
        for failure in self._failures.held():
            if _is_begun_ordered_step(failure) and failure.stored.name not in withdrawn_names:
                latest_by_step[failure.stored.name] = failure.stored
        for stored in list(latest_by_step.values())[-_OTHER_STEPS_MAX:]:
            # A withdrawn failure is never replayed. It only shows that its step has started.
            self._outbox.withdraw(stored, has_dependents=False)

    def record_fatal(self, fatal: Exception | None) -> None:
        """Record a step that has failed with the run's fatal error, so that operators see it."""
        for failure in self._failures.held():
            if failure.error is fatal:  # A withdrawn failure is stored, but never replayed.
                self._outbox.withdraw(failure.stored, has_dependents=False)

    # ------------------------------------------------------------ the explanation

    def explain(self, verdict: Verdict, error: BaseException) -> None:
        """Explain a retry that may surprise the user, in a warning or in a note on the error.

        Suppose that "pay" failed, and the task ran "refund" and raised. The warning is for a retry
        that runs "pay" again despite the refund, and the note for a "pay" that stays failed.
        """
        if name := verdict.first_step_name(Decision.RERUN_STEP_WITH_WARNING):
            self._attempt.warn("handled_failure_retried", step=name, advice=_RETRY_ADVICE)
        if reason := self._why_step_is_not_retried(verdict):
            text = (
                f"{reason} {self._repair_advice()} To keep an outage from ending a task, give the "
                "step its own retries: run.options(max_attempts=5)."
            )
            if text not in getattr(error, "__notes__", ()):
                add_note(error, text)

    def _why_step_is_not_retried(self, verdict: Verdict) -> str | None:
        """Return a sentence about a failed step that no retry runs again, if there is one."""
        # "pay" failed, and the `except` block ran "refund" and, for example, raised it again.
        if name := verdict.first_step_name(Decision.END_TASK):
            return f"The task is not retried, because other steps followed the failure of {name!r}."
        # The same, but the `except` block raised an unrelated error.
        if name := verdict.first_step_name(Decision.RERUN_ONLY_HANDLER):
            return (
                f"A retry repeats the handler of step {name!r}, but not the step. To end the task "
                "at once, raise the handler's error `from` the step's."
            )
        # `gather(…, return_exceptions=True)` collected the failure of "pay", and the task raised
        # its own error. A failure is recorded only if another step follows, and is then replayed.
        is_own_error = not verdict.decisions  # No step's failure has led to it.
        if (
            is_own_error
            and self._attempt.is_strict
            and (recorded := self.recorded_failures_of_subtasks())
        ):
            name = recorded[0].stored.name
            return (
                f"A retry does not repeat the failed step {name!r}, because other steps followed "
                "it."
            )
        return None

    def _repair_advice(self) -> str:
        """Return how an operator can run a recorded failure's step again, or why that cannot be."""
        task_id = self._attempt.task_id
        if (name := self._unrepairable_step()) is not None:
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

    def _unrepairable_step(self) -> str | None:
        """Return a failed inner step that `raftq task repair` cannot run again, if there is one.

        For example, the step "checkout" called "pay", whose failure is recorded, and then failed
        without a record of its own. Every retry runs "checkout" and replays the failure of "pay".
        A repair's dry run stops before "checkout" begins, so it never reaches "pay".
        """
        failed_without_record = {failure.operation for failure in self._failures.held()}
        for failure in self._failures.received:
            if failure.is_recorded and failure.operation.enclosing_step in failed_without_record:
                return failure.stored.name
        return None


def _is_begun_ordered_step(failure: StepFailure) -> bool:
    """Return whether a failure is that of a started step that no replay may skip."""
    return (
        failure.note.is_strict_step
        and failure.operation.began_at != 0
        and not failure.note.is_nested_or_threaded
    )


def escaped_wait(last_step: RecordedStep | None, error: BaseException) -> str | None:
    """Return the name of the task's last operation, if it is a wait whose error has escaped."""
    if last_step is None or (error_class := _WAIT_ERRORS.get(last_step.kind)) is None:
        return None
    return last_step.name if any(isinstance(leaf, error_class) for leaf in leaves(error)) else None
