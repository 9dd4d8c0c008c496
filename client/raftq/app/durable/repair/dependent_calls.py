"""Evaluates the second dry run of a repair: finds the calls that depend on the chosen failures.

A call depends on them if the task makes it when it receives the failures, and does not make it
while their steps seem to be running. A refund is such a call, so it must prevent the repair.
"""

from collections.abc import Sequence
from typing import Final

from raftq.app.durable.records.cursor import ReplayCursor
from raftq.app.durable.records.loaded import LoadedRecords
from raftq.app.durable.repair.observed_calls import ObservedCalls
from raftq.app.durable.run.state import RunState
from raftq.app.durable.run.texts import listed_names
from raftq.protocol.steps import FailedStep


class DependentCalls:
    """Looks for the calls that the task no longer makes when some failures are hidden from it.

    Args:
        hidden_failures: The failures whose steps seemed to be still running, oldest first.
        calls: What the task has called in this second dry run.
        baseline_name_digests: The digests of the names that the task called in the first dry run,
            in which it received those failures.
    """

    def __init__(
        self,
        state: RunState,
        records: LoadedRecords,
        cursor: ReplayCursor,
        *,
        hidden_failures: Sequence[FailedStep],
        calls: ObservedCalls,
        baseline_name_digests: Sequence[int],
    ) -> None:
        self._state: Final = state
        self._cursor: Final = cursor
        self._calls: Final = calls
        self._baseline_name_digests: Final = baseline_name_digests
        self._failed_step_names: Final = [failure.name for failure in hidden_failures]
        self._records_after_failures: Final = [
            record
            for record in records.call_records
            if record.position > hidden_failures[0].position
            and record.name not in self._failed_step_names
        ]

    def reason_to_reject_repair(self) -> str | None:
        """Return why a repair must not run the failed steps again, or None if it safely can.

        This dry run has replayed the task as if the failed steps were still running. A call that
        the task has now left out, such as a refund, was therefore waiting for one of the failures.
        """
        cause = f"the failure of {listed_names(self._failed_step_names)}"
        if omitted_names := self._names_of_omitted_recorded_calls():
            return f"{listed_names(omitted_names)} waited for {cause}, and may have acted on it"
        if self._has_omitted_call_of_first_dry_run() or self._is_call_after_failure_unknown():
            return f"an unrecorded step waited for {cause}, and may have acted on it"
        if self._has_taken_another_path():
            how = f" ({self._state.divergence})" if self._state.divergence else ""
            return f"it has acted on {cause}, and may have undone work{how}"
        # A task may refund after a timeout as it does after a failure, and then omits no call.
        if self._state.has_asyncio_wait_timed_out:
            return f"a timeout of asyncio.wait can hide a step that has acted on {cause}"
        return None

    def _names_of_omitted_recorded_calls(self) -> list[str]:
        """Return the operations recorded after the failures, which this dry run has not called."""
        return [
            record.name
            for record in self._records_after_failures
            if not record.is_called and not record.may_be_skipped_by_any_code
        ]

    def _has_omitted_call_of_first_dry_run(self) -> bool:
        """Return whether hiding the failures has made the task leave out one of its calls.

        The first dry run let the task receive the failures, and stored which names it called. That
        includes a call without a record, such as a refund during which the worker crashed.
        """
        digests_without_failures = set(self._calls.name_digests())
        return not digests_without_failures.issuperset(self._baseline_name_digests)

    def _is_call_after_failure_unknown(self) -> bool:
        """Return whether the operation that followed a step's failure has left no trace.

        A failure is recorded only when another operation begins, so such an operation has existed.
        If it has no record and was not about to begin in this dry run, it may have been a refund.
        """
        if self._records_after_failures:
            return False
        # A hidden failure's step is itself about to begin, so one name means no other operation.
        return len(self._calls.names_about_to_begin) == 1

    def _has_taken_another_path(self) -> bool:
        """Return whether the dry run has skipped a record, or has not reached a failed step."""
        has_skipped_record = len(self._cursor.uncalled_required) > 0
        names_about_to_begin = self._calls.names_about_to_begin
        has_reached_failed_steps = names_about_to_begin.issuperset(self._failed_step_names)
        return has_skipped_record or not has_reached_failed_steps
