"""Checks an operator's request to run only the failed steps of a dead task again.

A failure is withdrawn only if the task makes all of its calls without it. Two dry runs show that.
Each one stops before any new operation begins, and requeues the task:

1. The *survey* replays the records as they are. It collects the task's calls, including those that
   a crash has left without a record, and chooses the failures to withdraw.
2. The *check* replays them as if those steps were still running. A call that is now missing, such
   as a refund, depended on a failure, so the repair is rejected. It hides the concurrent failures
   together, because any one of them may be enough to cause that call.

After a successful check, the task is in the state of one whose worker died in these steps.
"""

import asyncio
from collections.abc import Iterable, Sequence
from typing import Any, Final, NoReturn
from zlib import crc32

from msgspec import structs

from raftq.app.durable.failures.received import StepFailure
from raftq.app.durable.recording.outbox import RecordOutbox
from raftq.app.durable.records import notes
from raftq.app.durable.records.cursor import ReplayCursor
from raftq.app.durable.records.loaded import LoadedRecords
from raftq.app.durable.records.notes import RepairProgress
from raftq.app.durable.records.record import StepRecord
from raftq.app.durable.repair.request import progress_record
from raftq.app.durable.run.attempt import DurableAttempt
from raftq.app.durable.run.operation import DurableOperation
from raftq.app.durable.run.state import RunState
from raftq.app.durable.run.stops import Stop
from raftq.app.durable.run.texts import listed_names
from raftq.app.errors import InvalidStep, Suspended
from raftq.protocol.repairs import NOT_REPAIRED
from raftq.protocol.steps import FailedStep, StepList

_DRY_RUN: Final = Stop("the task was replayed to check its repair")
_UNWIND_SECONDS: Final = 1.0
"""After this time, a function that has not noticed the end of its dry run is cancelled."""


class Repair:
    """One dry run of a repair. It does nothing unless `start` is called.

    The first dry run, the *survey*, chooses failures. The second one, the *check*, *hides* them:
    it replays the task as if their steps were still running. If the task makes the same calls, some
    or all of them are then *withdrawn* in the cluster, so that their steps run again.
    """

    def __init__(self, attempt: DurableAttempt, state: RunState, outbox: RecordOutbox) -> None:
        self._attempt: Final = attempt
        self._state: Final = state
        self._outbox: Final = outbox
        self.is_dry_run = False
        self._last_call_of_name: Final[dict[str, DurableOperation]] = {}
        self._last_call_of_branch: Final[dict[asyncio.Task[Any] | None, DurableOperation]] = {}
        """The latest operation that each asyncio task has called."""
        self._new_at_end: set[str] = set()
        """The names of the new operations that were about to begin when the dry run ended."""
        self._cancelled_function: asyncio.Task[Any] | None = None
        """The asyncio task of the function, if this class had to cancel it to end the dry run."""

    def start(self, progress: RepairProgress, stored: StepList) -> None:
        """Make this run the next dry run of a pending repair."""
        self.is_dry_run = True
        self.is_survey = not progress.hidden  # The survey is what chooses the failures to hide.
        self._progress = progress
        self._stored = stored
        self._hidden_positions = set(progress.hidden)
        self._hidden = [
            failure for failure in stored.failures if failure.position in self._hidden_positions
        ]
        """The failures that the check replays as if their steps were still running."""
        self._last_position = LoadedRecords(stored, self._attempt.version).last_position

    def postpone(self) -> None:
        """Make this an ordinary run again, and leave the request pending for another worker."""
        self.is_dry_run = False

    def records_to_replay(self) -> StepList:
        """Return the task's records, in which the hidden failures look like unfinished steps."""
        failures = [
            self._hide(failure) if failure.position in self._hidden_positions else failure
            for failure in self._stored.failures
        ]
        return structs.replace(self._stored, failures=failures)

    def _hide(self, failure: FailedStep) -> FailedStep:
        """Return a failure as it would be stored after the repair has withdrawn it."""
        note = structs.replace(notes.decode(failure.note), repair_position=self._last_position)
        return structs.replace(failure, is_replayed=False, note=notes.encode(note))

    def require_strict_task(self) -> None:
        """Reject the repair of an `@app.task`, whose effects outside steps a dry run repeats."""
        if not self._attempt.is_strict:
            advice = "declare it with @app.durable, deploy that, and repair it again"
            self._state.raise_fatal(InvalidStep(f"{NOT_REPAIRED}: {advice}"))

    # ------------------------------------------------------------ while the function runs

    def on_call(self, operation: DurableOperation) -> None:
        """Remember an operation as the latest call of its name and of its asyncio task."""
        self._last_call_of_name[operation.name] = operation
        self._last_call_of_branch[operation.asyncio_task] = operation

    def halt(self, open_operations: Iterable[DurableOperation]) -> NoReturn:
        """End the dry run, because no record is left to return, and a new operation would begin."""
        self._new_at_end = {call.name for call in open_operations if call.loaded_record is None}
        if self._attempt.is_async:  # `Suspended` unwinds only the asyncio task that is calling.
            function: Any = self._attempt.function_thread_or_task
            asyncio.get_running_loop().call_later(_UNWIND_SECONDS, self._cancel, function)
        self._state.stop_and_unwind(_DRY_RUN)

    def _cancel(self, function: asyncio.Task[Any]) -> None:
        """Cancel a function that `Suspended` has not reached, such as one that awaits a queue."""
        if not self._state.has_function_ended and function.cancel():
            self._cancelled_function = function

    def without_own_cancellation(self, error: BaseException | None) -> BaseException | None:
        """Return what the function has raised, or `Suspended` if this class has cancelled it."""
        # `uncancel` withdraws this class's request, and returns how many other requests remain.
        if self._cancelled_function and self._cancelled_function.uncancel() == 0:
            return Suspended(_DRY_RUN.reason)
        return error

    # ------------------------------------------------------------ the end of the survey

    @property
    def is_conclusive(self) -> bool:
        """Whether the dry run has ended as planned. Otherwise it ends like any other run."""
        # A fatal error in the check is a result: the task diverges without the hidden failures.
        is_survey_broken = self.is_survey and self._state.fatal_error is not None
        return self._state.stop in (None, _DRY_RUN) and not is_survey_broken

    def finish_survey(
        self, escaped: Sequence[StepFailure], in_branches: Sequence[StepFailure]
    ) -> None:
        """Choose the failures to withdraw and requeue the task for the check, or reject the repair.

        Args:
            escaped: The recorded failures that have ended the task.
            in_branches: The failures that have ended an asyncio task that the function started.
        """
        fatal = [failure for failure in escaped if self._may_withdraw(failure)]
        concurrent = self._concurrent_failures(in_branches, fatal)
        hidden, withdrawn = _choose_failures(fatal, concurrent)
        # If new operations were about to begin, a rejection advises an ordinary retry instead.
        can_continue = bool(self._new_at_end)
        if not withdrawn:
            self.reject("no recorded failure has ended it", can_continue=can_continue)
            return
        progress = RepairProgress(
            self._progress.request,
            hidden=_positions_with_retries(hidden),
            withdrawn=_positions_with_retries(withdrawn),
            can_continue=can_continue,
            calls=self._call_digests(),
        )
        self._store(progress)
        self._state.stop_unless_stopped(_DRY_RUN)

    def _concurrent_failures(
        self, in_branches: Sequence[StepFailure], fatal: Sequence[StepFailure]
    ) -> list[StepFailure]:
        """Return the other failures that a repair may withdraw, such as siblings in a `gather`.

        A failure counts only if it was the last call of its asyncio task. Any later call, such as a
        refund, may have acted on it.

        Args:
            in_branches: The failures that have ended an asyncio task that the function started.
            fatal: The failures that have ended the whole task, which are left out.
        """
        concurrent: list[StepFailure] = []
        for failure in dict.fromkeys(in_branches):  # Without duplicates, in order.
            is_candidate = self._may_withdraw(failure) and failure not in fatal
            if (
                is_candidate
                and failure.operation is self._last_call_of_branch[failure.asyncio_task]
            ):
                concurrent.append(failure)
        return concurrent

    def _may_withdraw(self, failure: StepFailure) -> bool:
        """Return whether a failure is replayed, and the task has not called its step again."""
        call = failure.operation
        return call.loaded_record is not None and call is self._last_call_of_name[call.name]

    def _call_digests(self) -> list[int]:
        """Return the digests of the names that this dry run has called."""
        return [crc32(name.encode()) for name in self._last_call_of_name]

    # ------------------------------------------------------------ the end of the check

    def finish_check(self, records: LoadedRecords, cursor: ReplayCursor) -> None:
        """End the second dry run, which has replayed the task as if some steps had not failed yet.

        If the task has still made all of its calls, none depends on those failures, so the steps
        may run again. Otherwise the repair is rejected.
        """
        objection = self._objection(records, cursor)
        # This run has replayed altered records, so its fatal error or divergence is no fault of the
        # task. Neither may be stored, or end the task.
        self._state.fatal_error = None
        self._state.divergence = None
        if objection is None:
            self._withdraw_chosen_failures()
        else:
            self.reject(objection, can_continue=self._progress.can_continue)

    def _withdraw_chosen_failures(self) -> None:
        """Carry out the repair: withdraw the failures that the first dry run has chosen.

        The second dry run has left out these failures and possibly others, which stay recorded.
        """
        chosen_positions = set(self._progress.withdrawn)
        for failure in self._hidden:
            if failure.position in chosen_positions:
                self._outbox.withdraw(
                    failure, has_dependents=False, repair_position=self._last_position
                )

    def _objection(self, records: LoadedRecords, cursor: ReplayCursor) -> str | None:
        """Return why the hidden failures must stay, or None if no call depends on them.

        A call depends on them if the task makes it with the failures, and not in this dry run.
        """
        hidden_names = [failure.name for failure in self._hidden]
        cause = f"the failure of {listed_names(hidden_names)}"
        later_calls = [
            record
            for record in records.of_all_calls
            if record.position > self._hidden[0].position and record.name not in hidden_names
        ]
        # A recorded call, such as a refund, is missing.
        if missing := [record.name for record in later_calls if _is_missing(record)]:
            return f"{listed_names(missing)} waited for {cause}, and may have acted on it"

        # A call without a record is missing, such as a refund during which the worker crashed.
        # A failure is recorded only when another operation begins, so there must have been one. It
        # is missing if no later call is recorded, and just one step, the hidden one, was to begin.
        has_no_other_call = not later_calls and len(self._new_at_end) == 1
        has_all_surveyed_calls = set(self._call_digests()).issuperset(self._progress.calls)
        if has_no_other_call or not has_all_surveyed_calls:
            return f"an unrecorded step waited for {cause}, and may have acted on it"

        # The dry run should have replayed all records, and stopped just before the hidden steps.
        has_reached_hidden_steps = self._new_at_end.issuperset(hidden_names)
        if cursor.uncalled_required or not has_reached_hidden_steps:
            how = f" ({self._state.divergence})" if self._state.divergence else ""
            return f"it has acted on {cause}, and may have undone work{how}"

        if self._state.has_asyncio_wait_timed_out:  # The task may treat that like a failure.
            return f"a timeout of asyncio.wait can hide a step that has acted on {cause}"
        return None

    # ------------------------------------------------------------ the end of either

    def reject(self, reason: str, *, can_continue: bool = False) -> None:
        """Let the task die again, with an error that explains why it was not repaired.

        Args:
            can_continue: Whether an ordinary retry would begin a step, and so is worth advising.
        """
        task_id = self._attempt.task_id
        advice = (
            f"`raftq task show {task_id}` lists the work that is done, so do only the rest in a "
            "new task"
        )
        if can_continue:
            advice = f"`raftq task retry {task_id}` continues it with its unfinished steps"
        self._state.stop = None  # The stop of a dry run would requeue the task.
        self._state.fatal_error = InvalidStep(f"{NOT_REPAIRED}: {reason}. {advice}")
        self.close_request()

    def close_request(self) -> None:
        """Mark the operator's request as finished, so that no later retry continues the repair.

        A stored progress that lists no hidden failures has that meaning.
        """
        self._store(RepairProgress(self._progress.request))

    def _store(self, progress: RepairProgress) -> None:
        """Save the progress for the next run, in the note of a recorded failure."""
        record = progress_record(self._stored)
        assert record is not None
        self._outbox.replace_note(
            record, structs.replace(notes.decode(record.note), repair=progress)
        )

    def release(self) -> None:
        """Drop the references to the operations and asyncio tasks of a run that has ended."""
        self.is_dry_run = False
        self._last_call_of_name.clear()
        self._last_call_of_branch.clear()
        self._cancelled_function = None


def _choose_failures(
    fatal: list[StepFailure], concurrent: list[StepFailure]
) -> tuple[list[StepFailure], list[StepFailure]]:
    """Return the failures to hide in the check, and the failures whose steps then run again.

    Both lists have the `fatal` failures, which ended the task. Suppose that "ship" is one. A
    `concurrent` failure is hidden if it happened after "ship" was called. But its step runs again
    only if it was called together with "ship" or later. The task has continued without an earlier
    step, and may have replaced it, as in a race between two couriers.
    """
    decisive = fatal or concurrent[-1:]  # Without a fatal failure, the last other one stands in.
    # When "ship" was called, measured as the position of the last outcome received by then.
    fatal_called_at = min([failure.note.called_after_position for failure in decisive], default=0)
    hidden = [failure for failure in concurrent if failure.stored.position > fatal_called_at]
    withdrawn = [
        failure for failure in concurrent if failure.note.called_after_position >= fatal_called_at
    ]
    return fatal + hidden, fatal + withdrawn


def _positions_with_retries(failures: Sequence[StepFailure]) -> list[int]:
    """Return the positions of failures, and of the earlier tries of their steps.

    Withdrawing those tries too lets a step with `max_attempts` start again from its first try.
    """
    retries = [record.position for failure in failures for record in failure.operation.failed_tries]
    return retries + [failure.stored.position for failure in failures]


def _is_missing(record: StepRecord) -> bool:
    """Return whether the check has not repeated a call that no replay may skip."""
    return not (record.is_called or record.is_optional or record.note.is_nested_or_threaded)
